//! File locks: two workers never hold conflicting ones.

use super::call::{Call, Descriptor, Lock, LockKind};
use super::worker::{Skipped, Step, Worker};
use super::{FILES, LOCK_FILE};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HeldLock {
    node: usize,
    worker: usize,
    /// The node has `locks=local`.
    is_local: bool,
    path: &'static str,
    lock: Lock,
}

impl HeldLock {
    fn conflicts(&self, other: &Self) -> bool {
        let (one, another) = (self.lock, other.lock);
        let overlaps = match (one.kind, another.kind) {
            (LockKind::Flock, LockKind::Flock) => true,
            (LockKind::Flock, _) | (_, LockKind::Flock) => false,
            _ => one.offset < another.offset + another.len && another.offset < one.offset + one.len,
        };
        let is_visible = self.node == other.node || !self.is_local && !other.is_local;
        self.path == other.path && overlaps && is_visible && (one.is_exclusive || another.is_exclusive)
    }
}

impl Worker {
    pub(super) fn lock(&mut self, file: usize) -> Step {
        // A process has one set of these locks, and loses it when any thread closes the file.
        let kind = *self.rng.pick(&[LockKind::Flock, LockKind::OpenFile, LockKind::Process]);
        let path = if kind == LockKind::Process { LOCK_FILE } else { FILES[file].path };
        if if kind == LockKind::Process { self.index != 0 } else { !FILES[file].is_locked } {
            return Err(Skipped::Unsuited);
        }
        let is_writable = self.options.is_writable();
        let is_exclusive = self.rng.chance(60) && (is_writable || kind == LockKind::Flock);
        let lock = Lock { kind, is_exclusive, offset: self.rng.index(4), len: 1 + self.rng.index(4) };
        // `O_NOCTTY` keeps the descriptor apart from those of other operations.
        let flags = libc::O_NOCTTY | if is_writable { libc::O_RDWR } else { libc::O_RDONLY };
        let opened = Descriptor { path: path.into(), flags };
        let held =
            HeldLock { node: self.node, worker: self.index, is_local: self.options.has("locks=local"), path, lock };
        let step = self.hold(&opened, &held);
        if step.is_ok() && self.rng.chance(50) {
            return self
                .expect(&Call::Unlock { file: opened, lock }, &[], &[])
                .inspect_err(|_| self.close(path, flags));
        }
        self.close(path, flags);
        step
    }

    /// Also during a crash, because another worker may wait for the lock.
    fn close(&self, path: &str, flags: i32) {
        self.send(&Call::Close(Descriptor { path: path.into(), flags }), &[]);
    }

    fn hold(&mut self, opened: &Descriptor, held: &HeldLock) -> Step {
        let waits = self.rng.chance(70);
        let call = Call::Lock { file: opened.clone(), lock: held.lock, waits };
        self.try_call(&call, &[], if waits { &[] } else { &[libc::EAGAIN] })?.map_err(|_| Skipped::Unsuited)?;
        let mut locks = self.model.locks.lock();
        if let Some(other) = locks.iter().find(|other| other.conflicts(held)) {
            self.fail(&format!("{held:?} is granted beside {other:?}"));
        }
        locks.push(held.clone());
        drop(locks);
        self.nested_steps();
        self.model.locks.lock().retain(|other| other != held);
        Ok(())
    }
}

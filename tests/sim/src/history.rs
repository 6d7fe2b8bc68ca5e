//! Records the operations of a run, for each object that they read or change.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::executor::{Executor, Micros, Pid};
use super::linearize::{self, Action, Operation};

/// The unit that is checked for linearizability.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    Sector {
        file: usize,
        index: usize,
    },
    Owner {
        file: usize,
    },
    Mode {
        file: usize,
    },
    Size {
        file: usize,
    },
    Xattr {
        file: usize,
    },
    MappedPage(usize),
    Directory(usize),
    /// The data of the file that was created with this stamp.
    Content(u32),
}

pub(super) struct History {
    executor: Arc<Executor>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Counts invocations and returns, which orders them more finely than time.
    sequence: u64,
    stamps: u32,
    objects: BTreeMap<Object, Vec<Operation>>,
    /// See [`linearize::check`].
    loses_after: BTreeMap<Pid, u64>,
    running: Vec<Weak<Entries>>,
    is_lossless: bool,
}

/// An operation that was invoked.
pub(super) struct Call {
    pub(super) pid: Pid,
    /// See [`Operation::program`].
    pub(super) program: u32,
    start: u64,
    at: Micros,
    /// Its entries that have no result yet.
    entries: Arc<Entries>,
}

type Entries = Mutex<Vec<(Object, usize)>>;

impl History {
    pub(super) fn new(executor: Arc<Executor>) -> Self {
        Self { executor, state: Mutex::default() }
    }

    pub(super) fn new_process(&self) -> Pid {
        let mut state = self.state.lock();
        let pid = state.loses_after.len() as Pid + 1;
        state.loses_after.insert(pid, 0);
        pid
    }

    /// A *stamp*: a value that no other operation writes.
    pub(super) fn new_stamp(&self) -> u32 {
        let mut state = self.state.lock();
        state.stamps += 1;
        state.stamps
    }

    pub(super) fn note_clean_unmount(&self, pid: Pid) {
        self.state.lock().loses_after.insert(pid, u64::MAX);
    }

    /// No daemon or disk fails in this run, so it may lose nothing but stores to mappings.
    pub(super) fn forbid_losses(&self) {
        self.state.lock().is_lossless = true;
    }

    /// `changes` may take effect even if the operation fails or never returns.
    pub(super) fn invoke(&self, pid: Pid, changes: &[(Object, Action)]) -> Call {
        let mut state = self.state.lock();
        state.sequence += 1;
        let call = Call { pid, program: 0, start: state.sequence, at: self.executor.now(), entries: Arc::default() };
        state.running.retain(|call| call.strong_count() > 0);
        state.running.push(Arc::downgrade(&call.entries));
        for (object, action) in changes {
            let operations = state.objects.entry(*object).or_default();
            call.entries.lock().push((*object, operations.len()));
            operations.push(Operation { pid, program: 0, start: call.start, end: None, at: call.at, action: *action });
        }
        call
    }

    /// The daemon `next` may execute the running calls of `previous`.
    pub(super) fn inherit(&self, previous: Pid, next: Pid) {
        let State { objects, running, .. } = &mut *self.state.lock();
        for call in running.iter().filter_map(Weak::upgrade) {
            let mut entries = call.lock();
            for (object, index) in entries.clone() {
                let operations = objects.entry(object).or_default();
                if operations[index].pid == previous {
                    entries.push((object, operations.len()));
                    operations.push(Operation { pid: next, ..operations[index] });
                }
            }
        }
    }

    /// The operation has failed, and must not take effect.
    pub(super) fn cancel(&self, call: &Call) {
        let mut state = self.state.lock();
        for (object, index) in call.entries.lock().drain(..) {
            state.objects.entry(object).or_default()[index].action = Action::Nothing;
        }
    }

    /// The operation has returned. `actions` replace the changes that it announced.
    pub(super) fn complete(&self, call: Call, actions: &[(Object, Action)]) {
        self.cancel(&call);
        let Call { pid, program, start, at, .. } = call;
        tracing::debug!(invoked_us = at, "{actions:?}");
        self.executor.trace(crc32c::crc32c(format!("{actions:?}").as_bytes()).into());
        let state = &mut *self.state.lock();
        state.sequence += 1;
        for (object, action) in actions {
            let operation = Operation { pid, program, start, end: Some(state.sequence), at, action: *action };
            state.objects.entry(*object).or_default().push(operation);
        }
        state.loses_after.entry(pid).and_modify(|after| *after = start.max(*after));
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let state = self.state.lock();
        let never = state.loses_after.keys().map(|pid| (*pid, u64::MAX)).collect();
        state.objects.iter().try_for_each(|(object, operations)| {
            let is_kept = state.is_lossless && !matches!(object, Object::MappedPage(_));
            linearize::check(operations, if is_kept { &never } else { &state.loses_after })
                .map_err(|why| format!("{object:?}: {why}"))
        })
    }
}

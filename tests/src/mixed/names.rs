//! The model of two directories with a fixed set of possible names, and the operations on them. The content of an
//! entry never changes.

use std::collections::VecDeque;
use std::sync::Arc;

use super::NODES_MAX;
use super::call::{Call, Descriptor, EntryKind, Interface};
use super::worker::{Skipped, Step, Worker};

pub(super) const DIRECTORIES: [&str; 2] = ["names/a", "names/b"];
const NAMES: usize = 40;
const HISTORY_MAX: usize = 60;
const CONTENT_MAX: usize = 20_000;

/// Hard links share one.
#[derive(Debug)]
struct Inode {
    kind: EntryKind,
    content: Vec<u8>,
}

#[derive(Default)]
struct Slot {
    inode: Option<Arc<Inode>>,
    readers: usize,
    is_changing: bool,
    /// For each node, when its last unsynced change of this name ended.
    unsynced: [Option<u64>; NODES_MAX],
}

pub(super) struct Names {
    slots: Vec<Slot>,
    clock: u64,
    history: VecDeque<String>,
}

/// Every third name is long, so that the directories outgrow their dinodes.
fn name(slot: usize) -> String {
    format!("{slot}{}", "_".repeat(if slot.is_multiple_of(3) { 250 } else { 0 }))
}

fn path(slot: usize) -> String {
    format!("{}/{}", DIRECTORIES[slot % 2], name(slot))
}

impl Names {
    pub(super) fn new() -> Self {
        Self { slots: (0..NAMES).map(|_| Slot::default()).collect(), clock: 0, history: VecDeque::new() }
    }

    pub(super) const fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// A sync of `node` that began at `began` has succeeded.
    pub(super) fn note_sync(&mut self, node: usize, began: u64) {
        for slot in &mut self.slots {
            slot.unsynced[node].take_if(|ended| *ended < began);
        }
    }

    /// Whether `call` looks up an entry that is a directory.
    pub(super) fn meets_directory(&self, call: &Call) -> bool {
        let is_directory = |name: &str| {
            (0..NAMES).any(|slot| path(slot) == name && is_kind(self.slots[slot].inode.as_ref(), EntryKind::Directory))
        };
        match call {
            Call::Create(path, _) | Call::CreateUnnamed(path) | Call::Inspect(path) | Call::Remove(path) => {
                is_directory(path)
            }
            Call::Link(from, to) | Call::Rename { from, to, .. } => is_directory(from) || is_directory(to),
            _ => false,
        }
    }

    pub(super) fn record(&mut self, line: String) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(line.replace(&"_".repeat(250), "_"));
    }

    pub(super) fn history(&self) -> String {
        Vec::from_iter(self.history.iter().map(String::as_str)).join("\n")
    }
}

type Entries<const N: usize> = [Option<Arc<Inode>>; N];

fn is_kind(inode: Option<&Arc<Inode>>, kind: EntryKind) -> bool {
    inode.is_some_and(|inode| inode.kind == kind)
}

impl Worker {
    /// Claims `N` different names for `change`, which updates their entries.
    fn change<const N: usize>(&mut self, change: impl FnOnce(&mut Self, [String; N], &mut Entries<N>) -> Step) -> Step {
        let slots = [(); N].map(|()| self.rng.index(NAMES));
        let mut names = self.model.names.lock();
        let is_busy = |slot: &usize| names.slots[*slot].is_changing || names.slots[*slot].readers > 0;
        if slots.iter().any(is_busy) || slots[1..].contains(&slots[0]) {
            return Err(Skipped::Unsuited);
        }
        let mut entries = slots.map(|slot| {
            names.slots[slot].is_changing = true;
            names.slots[slot].inode.clone()
        });
        drop(names);
        let step = change(self, slots.map(path), &mut entries);
        let mut names = self.model.names.lock();
        let now = names.tick();
        for (slot, inode) in slots.into_iter().zip(entries) {
            let slot = &mut names.slots[slot];
            slot.inode = inode;
            slot.is_changing = false;
            if !matches!(step, Err(Skipped::Unsuited)) {
                slot.unsynced[self.node] = Some(now);
            }
        }
        step
    }

    /// Claims for reading each of `slots` that no worker is changing, while `read` runs.
    fn with_read_claims<T>(&self, slots: &[usize], read: impl FnOnce(&[(usize, Option<Arc<Inode>>)]) -> T) -> T {
        let mut names = self.model.names.lock();
        let mut claimed = Vec::new();
        for slot in slots {
            if !names.slots[*slot].is_changing {
                names.slots[*slot].readers += 1;
                claimed.push((*slot, names.slots[*slot].inode.clone()));
            }
        }
        drop(names);
        let result = read(&claimed);
        for (slot, _) in claimed {
            self.model.names.lock().slots[slot].readers -= 1;
        }
        result
    }

    /// Makes a call that has to fail with `errno`.
    fn expect_error(&self, call: &Call, payload: &[u8], errno: i32) -> Step {
        if self.try_call(call, payload, &[errno])?.is_ok() {
            self.fail(&format!("{call:?} succeeds, expected {}", std::io::Error::from_raw_os_error(errno)));
        }
        Ok(())
    }

    /// Documented limit: links and moves of directories fail with EXDEV while a directory quota is being counted.
    fn expect_move(&self, call: &Call) -> Step {
        self.try_call(call, &[], &[libc::EXDEV])?.map(drop).map_err(|_| Skipped::Unsuited)
    }

    pub(super) fn create(&mut self) -> Step {
        self.change(|worker, [path], [entry]| {
            let kind = *worker.rng.pick(&[EntryKind::File, EntryKind::File, EntryKind::Symlink, EntryKind::Directory]);
            let len = *worker.rng.pick(&[0, 100, 4000, CONTENT_MAX]);
            let content = match kind {
                EntryKind::Symlink => worker.rng.next_u64().to_string().into_bytes(),
                _ => worker.model.content.draw(&mut worker.rng, 0, len, worker.profile.metadata_percent),
            };
            let is_unnamed = kind == EntryKind::File && worker.rng.one_in(3);
            let call = if is_unnamed { Call::CreateUnnamed(path) } else { Call::Create(path, kind) };
            if entry.is_some() {
                return worker.expect_error(&call, &content, libc::EEXIST);
            }
            let errors: &[i32] = if is_unnamed { &[libc::EXDEV] } else { &[] };
            worker.try_call(&call, &content, errors)?.map_err(|_| Skipped::Unsuited)?;
            *entry = Some(Arc::new(Inode { kind, content }));
            Ok(())
        })
    }

    pub(super) fn link(&mut self) -> Step {
        self.change(|worker, [from, to], [source, target]| {
            if source.is_none() || is_kind(source.as_ref(), EntryKind::Directory) || target.is_some() {
                return Err(Skipped::Unsuited);
            }
            worker.expect_move(&Call::Link(from, to))?;
            target.clone_from(source);
            Ok(())
        })
    }

    pub(super) fn rename(&mut self) -> Step {
        self.change(|worker, [from, to], [source, target]| {
            let flags = *worker.rng.pick(&[0, 0, libc::RENAME_NOREPLACE, libc::RENAME_EXCHANGE]);
            let call = Call::Rename { from, to, flags };
            let has_directory = [&*source, &*target].iter().any(|it| is_kind(it.as_ref(), EntryKind::Directory));
            match (&*source, &*target, flags) {
                (None, ..) | (_, None, libc::RENAME_EXCHANGE) => return worker.expect_error(&call, &[], libc::ENOENT),
                (_, Some(_), libc::RENAME_NOREPLACE) => return worker.expect_error(&call, &[], libc::EEXIST),
                (_, Some(_), 0) if has_directory => return Err(Skipped::Unsuited),
                (Some(one), Some(other), _) if Arc::ptr_eq(one, other) => return worker.expect_move(&call),
                _ => worker.expect_move(&call)?,
            }
            std::mem::swap(source, target);
            if flags != libc::RENAME_EXCHANGE {
                *source = None;
            }
            Ok(())
        })
    }

    pub(super) fn remove(&mut self) -> Step {
        self.change(|worker, [path], [entry]| match entry.take() {
            Some(_) => worker.expect(&Call::Remove(path), &[], &[]),
            None => worker.expect_error(&Call::Remove(path), &[], libc::ENOENT),
        })
    }

    fn check_entries(&self, claimed: &[(usize, Option<Arc<Inode>>)]) -> Step {
        for (slot, inode) in claimed {
            let call = Call::Inspect(path(*slot));
            match inode {
                Some(inode) => self.expect(&call, &[], &[&[inode.kind as u8], &inode.content[..]].concat())?,
                None => self.expect_error(&call, &[], libc::ENOENT)?,
            }
        }
        Ok(())
    }

    pub(super) fn inspect(&mut self) -> Step {
        let slots = [(); 3].map(|()| self.rng.index(NAMES));
        self.with_read_claims(&slots, |claimed| self.check_entries(claimed))
    }

    /// Checks that an open file keeps its content, even if it is renamed or unlinked.
    pub(super) fn hold_open(&mut self) -> Step {
        let slots = [(); 6].map(|()| self.rng.index(NAMES));
        let (file, inode) = self.with_read_claims(&slots, |claimed| {
            let found = claimed.iter().find(|(_, inode)| is_kind(inode.as_ref(), EntryKind::File));
            let (slot, inode) = found.ok_or(Skipped::Unsuited)?;
            let file = Descriptor { path: path(*slot), flags: libc::O_RDONLY };
            self.expect(&Call::Open(file.clone()), &[], &[])?;
            Ok((file, inode.clone().unwrap()))
        })?;
        self.nested_steps();
        let read = Call::Read { file: file.clone(), offset: 0, len: CONTENT_MAX + 1, via: Interface::Plain };
        self.expect(&read, &[], &inode.content)?;
        self.expect(&Call::Close(file), &[], &[])
    }

    fn check_listing(&self, directory: usize, slots: &[usize], stats: bool) -> Step {
        self.with_read_claims(slots, |claimed| {
            let call = Call::List { path: DIRECTORIES[directory].into(), stats };
            let listing = String::from_utf8(self.call(&call, &[])?).unwrap();
            let found: Vec<&str> = listing.split_terminator('/').collect();
            let possible: Vec<String> = (directory..NAMES).step_by(2).map(name).collect();
            if let Some(unknown) = found.iter().find(|found| !possible.iter().any(|name| name == *found)) {
                self.fail(&format!("{call:?} returns the unknown name {unknown}"));
            }
            for (slot, inode) in claimed {
                let count = found.iter().filter(|found| **found == name(*slot)).count();
                if count != usize::from(inode.is_some()) {
                    self.fail(&format!("{call:?} returns the unchanged name {slot} {count} times"));
                }
            }
            Ok(())
        })
    }

    /// Half of the names may change during the scan.
    pub(super) fn scan(&mut self) -> Step {
        let directory = self.rng.index(2);
        let slots: Vec<usize> = (directory..NAMES).step_by(2).filter(|_| self.rng.chance(50)).collect();
        let stats = self.rng.chance(50);
        self.check_listing(directory, &slots, stats)?;
        self.call(&Call::List { path: super::DATA_DIRECTORY.into(), stats }, &[]).map(drop)
    }

    /// Compares all names with the model, while no other worker runs.
    pub(super) fn verify_names(&mut self) -> Step {
        self.subject = None;
        for directory in 0..DIRECTORIES.len() {
            let slots: Vec<usize> = (directory..NAMES).step_by(2).collect();
            self.check_listing(directory, &slots, false)?;
            self.with_read_claims(&slots, |claimed| self.check_entries(claimed))?;
        }
        Ok(())
    }

    /// Removes the names that `node` had changed and not synced before its crash.
    pub(super) fn remove_unsynced_names(&mut self, node: usize) -> Step {
        self.subject = None;
        for slot in 0..NAMES {
            if self.model.names.lock().slots[slot].unsynced[node].take().is_some() {
                self.try_call(&Call::Remove(path(slot)), &[], &[libc::ENOENT])?.ok();
                let mut names = self.model.names.lock();
                names.slots[slot].unsynced[self.node] = Some(names.tick());
                names.slots[slot].inode = None;
            }
        }
        Ok(())
    }
}

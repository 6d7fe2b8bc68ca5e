//! The programs that have lost something.
//!
//! Their *members* are the processes that have lost it, the others of the program that were using the mount then, and
//! all descendants of those. A program is refused until its members have exited.
//!
//! No lock is held while `/proc` is read, because that can wait for a request of this mount.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use control::loss::{Loss, Process};
use parking_lot::Mutex;

use super::processes::{Device, Processes, Running};
use super::{Author, INIT, KERNEL, Program, UNSEEN, ancestry, descends_from_daemon, program};

/// Keeps the members for the next daemon.
pub(crate) trait Store: std::fmt::Debug {
    type Key: std::fmt::Debug;

    /// Each with its PID and a time at which it was running.
    fn load(&self) -> Vec<(Self::Key, u32, u64)>;
    /// `None`: the refusal has ended.
    fn insert(&self, pid: u32, running_at: u64) -> Option<Self::Key>;
    fn remove(&self, key: Self::Key);
}

#[derive(Debug)]
struct Member<K> {
    key: K,
    running_at: u64,
    /// These two are known once the process has been inspected.
    name: String,
    program: Option<Program>,
}

/// The inodes that the members use.
#[derive(Debug, Default)]
pub(crate) struct Files {
    /// Open for reading and writing, so they can still be mapped.
    pub(crate) writable: HashSet<u64>,
    /// Shared and writable.
    pub(crate) mapped: HashSet<u64>,
}

#[derive(Debug)]
pub(crate) struct Refused<S: Store> {
    store: S,
    processes: Arc<dyn Processes>,
    members: Mutex<BTreeMap<u32, Member<S::Key>>>,
    /// The processes whose descent has been checked.
    seen: Mutex<HashSet<u32>>,
}

impl<S: Store> Refused<S> {
    pub(crate) fn load(store: S, processes: Arc<dyn Processes>) -> Self {
        let refused = Self { store, processes, members: Mutex::default(), seen: Mutex::default() };
        let mut stored = refused.store.load();
        stored.sort_by_key(|(.., running_at)| *running_at);
        stored.into_iter().for_each(|(key, pid, at)| refused.insert(pid, at, || Some(key)));
        refused
    }

    fn insert(&self, pid: u32, running_at: u64, key: impl FnOnce() -> Option<S::Key>) {
        let mut members = self.members.lock();
        let old =
            key().and_then(|key| members.insert(pid, Member { key, running_at, name: String::new(), program: None }));
        old.into_iter().for_each(|old| self.store.remove(old.key));
    }

    pub(crate) fn add(&self, pid: u32, running_at: u64) {
        self.insert(pid, running_at, || self.store.insert(pid, running_at));
    }

    /// Adds the author of a lost change, or its stand-in. Returns whether there is one. Blocks.
    pub(crate) fn add_author(&self, author: Author) -> bool {
        let is_running = |pid| self.processes.running(pid).is_some_and(|it| it.started <= author.running_at);
        author.survivor(is_running).inspect(|it| self.add(it.pid, it.running_at)).is_some()
    }

    /// Finds the other members among the processes that use `device`. Blocks.
    pub(crate) fn search(&self, device: Device, is_lost: impl Fn(u64) -> bool) -> Files {
        let mut users = Vec::new();
        for pid in self.processes.all().into_iter().filter(|pid| *pid != std::process::id()) {
            let (open, mapped) = (self.processes.open_files(pid, device), self.processes.mappings(pid, device));
            let mut used = open.iter().chain(&mapped).peekable();
            if let Some(user) = self.processes.running(pid).filter(|_| used.peek().is_some()) {
                used.any(|(inode, _)| is_lost(*inode)).then(|| self.add(pid, user.started));
                users.push((user, open, mapped));
            }
        }
        self.seen.lock().clear();
        self.refresh();
        let mut files = Files::default();
        for (user, open, mapped) in users.into_iter().filter(|(user, ..)| self.covers(user.pid)) {
            self.add(user.pid, user.started);
            files.writable.extend(open.into_iter().filter_map(|(inode, can_map)| can_map.then_some(inode)));
            files.mapped.extend(mapped.into_iter().filter_map(|(inode, is_shared)| is_shared.then_some(inode)));
        }
        self.seen.lock().clear();
        self.refresh();
        files
    }

    /// Removes the members that have exited, and adds new descendants. Blocks.
    pub(crate) fn refresh(&self) {
        self.pids(|_| true).into_iter().for_each(|pid| _ = self.inspect(pid));
        let all: HashSet<u32> = self.processes.all().into_iter().collect();
        let unseen: Vec<u32> = all.difference(&self.seen.lock()).copied().collect();
        let mut new: Vec<Running> = unseen.into_iter().filter_map(|pid| self.processes.running(pid)).collect();
        let is_child = |it: &mut Running| it.parent != INIT && it.pid != std::process::id() && self.contains(it.parent);
        while let children = new.extract_if(.., is_child).collect::<Vec<_>>()
            && !children.is_empty()
        {
            for child in children {
                self.add(child.pid, child.started);
                self.inspect(child.pid);
            }
        }
        *self.seen.lock() = all;
    }

    /// In ascending order.
    pub(crate) fn members(&self) -> Vec<u32> {
        self.pids(|_| true)
    }

    /// Without the stand-ins.
    fn pids(&self, is_meant: impl Fn(&Member<S::Key>) -> bool) -> Vec<u32> {
        let members = self.members.lock();
        members
            .iter()
            .filter(|(pid, it)| !matches!(**pid, KERNEL | UNSEEN) && is_meant(it))
            .map(|(pid, _)| *pid)
            .collect()
    }

    /// Whether a member is running. Removes it otherwise. Blocks.
    fn inspect(&self, pid: u32) -> bool {
        let known = self.members.lock().get(&pid).and_then(|member| member.program);
        let program = known.or_else(|| program(&*self.processes, &ancestry(pid, |it| self.processes.family(it))));
        let (found, mut members) = (self.processes.running(pid), self.members.lock());
        let Some(member) = members.get_mut(&pid) else { return false };
        if let Some(process) = found.filter(|process| process.started <= member.running_at) {
            (member.name, member.program) = (process.name, program);
            return true;
        }
        members.remove(&pid).into_iter().for_each(|member| self.store.remove(member.key));
        false
    }

    fn contains(&self, pid: u32) -> bool {
        self.members.lock().contains_key(&pid)
    }

    /// Blocks.
    pub(crate) fn has_running_member(&self) -> bool {
        self.pids(|_| true).into_iter().any(|pid| self.inspect(pid))
    }

    /// Whether a process that the daemon cannot see has lost a change.
    pub(crate) fn has_unseen_member(&self) -> bool {
        self.contains(UNSEEN)
    }

    /// Whether a thread is refused. One that the daemon cannot see is. Blocks.
    pub(crate) fn covers(&self, thread: u32) -> bool {
        let line = ancestry(thread, |pid| self.processes.family(pid));
        let Some(first) = line.first() else { return true };
        if first.is_kernel || descends_from_daemon(&line) {
            return first.is_kernel && self.contains(KERNEL);
        }
        self.pids(|member| member.program.is_none()).into_iter().for_each(|pid| _ = self.inspect(pid));
        let program = program(&*self.processes, &line);
        let ancestors = line.iter().map(|it| it.process).filter(|pid| *pid != INIT && self.contains(*pid));
        ancestors.chain(self.pids(|member| member.program == program)).any(|pid| self.inspect(pid))
    }

    /// The first members, and the number of all.
    pub(crate) fn report(&self) -> (Vec<Process>, usize) {
        let (pids, members) = (self.pids(|_| true), self.members.lock());
        let all = pids.iter().filter_map(|pid| Some(Process { pid: *pid, name: members.get(pid)?.name.clone() }));
        (all.take(Loss::LISTED_MAX).collect(), pids.len())
    }

    pub(crate) fn clear(&self) {
        std::mem::take(&mut *self.members.lock()).into_values().for_each(|member| self.store.remove(member.key));
    }
}

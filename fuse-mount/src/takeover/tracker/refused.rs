//! Maintains the set of refused programs. Their *members* are their processes and the descendants of those.
//!
//! No lock is held while `/proc` is read, because that can wait for a request of this mount.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use control::loss::Process;
use parking_lot::Mutex;

use super::authors::{self, REFUSED};
use crate::programs::processes::{DeviceNumber, ProcessInfo, ProcessTable};
use crate::programs::{Ancestry, ProgramId};
use crate::takeover::ledger::{HeaderField, Ledger, LedgerRecord, LedgerTable};

/// The maximum number of scans of `/proc` for one snapshot.
const SCANS_MAX: usize = 32;

/// The inodes that the refused processes use.
#[derive(Debug, Default)]
pub(super) struct RefusedFiles {
    /// Those that are open for reading and writing, and so can still be mapped.
    pub(super) writable: HashSet<u64>,
    /// Those that are mapped shared and writable.
    pub(super) mapped: HashSet<u64>,
}

#[derive(Debug)]
pub(super) struct RefusedPrograms {
    ledger: Arc<Ledger>,
    processes: Arc<dyn ProcessTable>,
    ids: Mutex<BTreeMap<ProgramId, LedgerRecord>>,
    /// The number of IDs that have been added.
    version: AtomicU64,
    /// Advances with each process that [`RefusedPrograms::search`] has inspected.
    search_steps: AtomicU64,
    /// The members as of the last refresh, in the order of their PIDs.
    members: Mutex<Vec<Process>>,
}

impl RefusedPrograms {
    pub(super) fn load(ledger: Arc<Ledger>, processes: Arc<dyn ProcessTable>) -> Self {
        let records = authors::with_role(&ledger, REFUSED);
        let ids = records.filter_map(|(_, it)| Some((*authors::read(it).program.first()?, it))).collect();
        let (version, search_steps) = Default::default();
        Self { ledger, processes, ids: Mutex::new(ids), version, search_steps, members: Mutex::default() }
    }

    /// Refuses the IDs of a program. Does nothing if the refusal has ended.
    pub(super) fn add(&self, program: &[ProgramId]) {
        let mut ids = self.ids.lock();
        for id in program.iter().filter(|_| self.ledger.get(HeaderField::Refusal) != 0) {
            ids.entry(*id).or_insert_with(|| {
                self.version.fetch_add(1, Ordering::Release);
                authors::record(&self.ledger, *id, false, REFUSED, 0)
            });
        }
    }

    /// A thread that is not refused stays so until this changes.
    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(super) fn search_steps(&self) -> u64 {
        self.search_steps.load(Ordering::Relaxed)
    }

    pub(super) fn contains(&self, id: &ProgramId) -> bool {
        self.ids.lock().contains_key(id)
    }

    /// Whether a process of a refused program may still be running.
    pub(super) fn has_members(&self) -> bool {
        self.ids.lock().keys().any(|id| !id.is_placeholder())
    }

    pub(super) fn members(&self) -> Vec<Process> {
        self.members.lock().clone()
    }

    /// Whether a thread is refused, which includes any thread that the daemon cannot see. Blocks.
    pub(super) fn covers(&self, thread: u32) -> bool {
        let ancestry = Ancestry::of(thread, |pid| self.processes.process_info(pid));
        ancestry.processes.is_empty() || self.contains(&ProgramId::ALL) || ancestry.has(|id| self.contains(id))
    }

    /// Adds the programs that use a lost file of `device`. Returns the files of the refused processes, or of `all`
    /// processes. Blocks.
    pub(super) fn search(&self, device: DeviceNumber, is_lost: impl Fn(u64) -> bool, all: bool) -> RefusedFiles {
        let note_step = |_| _ = self.search_steps.fetch_add(1, Ordering::Relaxed);
        let mut users = Vec::new();
        self.snapshot(|pid| {
            note_step(pid);
            let ancestry = std::cell::LazyCell::new(|| Ancestry::of(pid, |it| self.processes.process_info(it)));
            let open = self.processes.open_files(pid, device);
            let mapped = self.processes.mappings(pid, device);
            let mut used = open.iter().map(|(inode, _)| *inode).chain(mapped.iter().map(|it| it.inode));
            if used.any(&is_lost) && !ancestry.processes.is_empty() {
                self.add(&ancestry.program());
            }
            users.push((pid, open, mapped));
        });
        self.refresh(note_step);
        let mut files = RefusedFiles::default();
        for (pid, open, mapped) in users {
            note_step(pid);
            if !(open.is_empty() && mapped.is_empty()) && (all || self.covers(pid)) {
                files.writable.extend(open.into_iter().filter_map(|(inode, can_map)| can_map.then_some(inode)));
                files.mapped.extend(mapped.into_iter().filter_map(|it| it.can_store.then_some(it.inode)));
            }
        }
        files
    }

    /// Adds the IDs of all members, and removes the IDs that no member has. Calls `visit` for each process. Blocks.
    pub(super) fn refresh(&self, visit: impl FnMut(u32)) {
        let mut unused: BTreeSet<ProgramId> = self.ids.lock().keys().copied().collect();
        let (infos, is_complete) = self.snapshot(visit);
        let running = infos.values().filter(|it| !it.has_exited && !it.is_kernel);
        let mut unmatched: Vec<_> =
            running.map(|it| (it, Ancestry::of(it.process, |pid| infos.get(&pid).cloned()))).collect();
        let mut members = Vec::new();
        // Repeat, because a member's IDs may belong to further processes, as the session of an orphan does.
        while let found = Vec::from_iter(unmatched.extract_if(.., |(_, ancestry)| ancestry.has(|id| self.contains(id))))
            && !found.is_empty()
        {
            for (process, ancestry) in found {
                let program = ancestry.program();
                self.add(&program);
                for id in &program {
                    unused.remove(id);
                }
                members.push(Process { pid: process.process, name: process.name.clone() });
            }
        }
        members.sort_unstable_by_key(|it| it.pid);
        let mut ids = self.ids.lock();
        let ended = ids.extract_if(.., |id, _| is_complete && !id.is_placeholder() && unused.contains(id));
        self.ledger.free_all(LedgerTable::Processes, ended.map(|(_, record)| record));
        members.retain(|it| ids.contains_key(&ProgramId::Process(it.pid)));
        *self.members.lock() = members;
    }

    /// All processes, and whether none can be missing. Calls `visit` for each except lunfs's own. A process can fork
    /// and exit after a scan, so the scan is repeated until it shows no new process.
    fn snapshot(&self, mut visit: impl FnMut(u32)) -> (BTreeMap<u32, ProcessInfo>, bool) {
        let mut seen = HashSet::new();
        let mut infos = BTreeMap::new();
        for _ in 0..SCANS_MAX {
            let listed = self.processes.all();
            let new: Vec<u32> = listed.iter().copied().filter(|pid| seen.insert(*pid)).collect();
            if new.is_empty() {
                // A read of `/proc` can also fail for lack of memory or descriptors.
                let is_complete = !listed.is_empty() && listed.iter().all(|pid| infos.contains_key(pid));
                return (infos, is_complete);
            }
            for pid in new {
                infos.extend(self.processes.process_info(pid).map(|it| (pid, it)));
                if pid != std::process::id() && Some(pid) != fuse::proxy::keeper() {
                    visit(pid);
                }
            }
        }
        (infos, false)
    }

    pub(super) fn clear(&self) {
        self.ledger.free_all(LedgerTable::Processes, std::mem::take(&mut *self.ids.lock()).into_values());
        self.members.lock().clear();
    }
}

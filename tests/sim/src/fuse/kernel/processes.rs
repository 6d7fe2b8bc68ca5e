//! A model of `/proc`. A machine runs one program at a time, with several threads.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use daemon::simulation::{DeviceNumber, Mapped, ProcessInfo, ProcessTable};

use super::Kernel;

/// Bits in the IDs of a program's threads and of the daemon's. No real process has such an ID.
pub(super) const OF_PROGRAM: u32 = 1 << 23;
pub(super) const OF_DAEMON: u32 = 1 << 24;
const INIT: u32 = 1;

#[derive(Debug)]
pub(in super::super) struct Proc(pub(in super::super) Weak<Kernel>);

impl Kernel {
    /// Ends the previous program, whose threads have closed their files.
    pub(in super::super) fn start_program(&self) {
        self.program.store(OF_PROGRAM | self.sim().history.new_stamp(), Ordering::Relaxed);
    }

    pub(in super::super) fn program(&self) -> u32 {
        self.program.load(Ordering::Relaxed)
    }
}

impl ProcessTable for Proc {
    fn all(&self) -> Vec<u32> {
        Vec::from_iter(self.0.upgrade().map(|kernel| kernel.program()))
    }

    fn process_info(&self, thread: u32) -> Option<ProcessInfo> {
        self.all().pop().filter(|_| thread & OF_PROGRAM != 0).map(|process| ProcessInfo {
            process,
            parent: INIT,
            ..ProcessInfo::default()
        })
    }

    /// The program counts as using every file while it has one open.
    fn open_files(&self, _: u32, _: DeviceNumber) -> Vec<(u64, bool)> {
        let kernel = self.0.upgrade().filter(|kernel| Arc::strong_count(&kernel.open_files) > 1);
        let inodes = kernel.map(|kernel| kernel.inodes.lock().clone()).unwrap_or_default();
        inodes.values().filter_map(|inode| Some((inode.upgrade()?.attributes()?.ino, true))).collect()
    }

    fn mappings(&self, _: u32, _: DeviceNumber) -> Vec<Mapped> {
        let inodes = self.0.upgrade().map(|kernel| kernel.inodes.lock().clone()).unwrap_or_default();
        let mapped = inodes.values().filter_map(Weak::upgrade).filter(|inode| inode.writable_mapping().is_some());
        mapped.filter_map(|it| Some(Mapped { inode: it.attributes()?.ino, is_shared: true, can_store: true })).collect()
    }

    fn is_own(&self, thread: u32) -> bool {
        thread & OF_DAEMON != 0
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

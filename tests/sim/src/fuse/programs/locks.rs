//! File locks. A holder that has lost its lock to another one must not be able to change anything.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use fuse::{Errno, LockKind};

use super::super::kernel::File;
use super::super::observer::kernel_size;
use super::super::{Focus, layout};
use super::calls::{Program, unless};
use crate::executor::SECOND;

/// A thread that holds a file lock.
pub(in super::super) struct Holder {
    /// The file, and whether the lock is one of flock(2).
    resource: (usize, bool),
    kind: LockKind,
    is_displaced: Weak<AtomicBool>,
}

impl Program {
    /// Locks a whole file and uses its size. The lock ends with an unlock or with the close.
    pub(super) async fn lock(&mut self, file: usize) -> Result<(), Errno> {
        let descriptor = self.descriptor(file, libc::O_RDWR).await?;
        let (is_flock, waits) = (self.sim().chance(50), self.sim().chance(70));
        let kind = self.pick(&[LockKind::Exclusive, LockKind::Exclusive, LockKind::Shared]);
        let [at_grant, at_release] = [(); 2].map(|()| self.invoke(&[]));
        if unless(self.thread.lock(&descriptor, kind, is_flock, waits).await, Errno::AGAIN)?.is_none() {
            return Ok(());
        }
        let size = || [kernel_size(file, descriptor.inode.size())];
        self.complete(at_grant, &size());
        if self.hold((file, is_flock), kind).await {
            self.check_refusal(&descriptor).await;
        } else if self.sim().plan.is_calm() {
            self.complete(at_release, &size());
        }
        if self.sim().chance(70) {
            return self.thread.lock(&descriptor, LockKind::Unlock, is_flock, false).await;
        }
        drop(descriptor);
        self.close_all().await;
        Ok(())
    }

    /// Returns whether another thread was granted a conflicting lock meanwhile.
    async fn hold(&self, resource: (usize, bool), kind: LockKind) -> bool {
        let (sim, kernel, is_displaced) = (self.sim(), &self.thread.kernel, Arc::new(AtomicBool::new(false)));
        {
            let mut holders = self.cluster.lock_holders.lock();
            holders.retain(|other| other.is_displaced.strong_count() > 0);
            let conflicts =
                |other: &&Holder| other.resource == resource && [kind, other.kind].contains(&LockKind::Exclusive);
            for other in holders.iter().filter(conflicts).filter_map(|other| other.is_displaced.upgrade()) {
                sim.expect_fault(format_args!("two threads hold conflicting locks on file {}", resource.0));
                // This thread may have woken up after the loss of its own lock.
                other.fetch_or(kernel.has_lease(), Ordering::Relaxed);
            }
            holders.push(Holder { resource, kind, is_displaced: Arc::downgrade(&is_displaced) });
        }
        sim.count("file locks");
        let is_long = self.cluster.setup.focus == Focus::Locks && !sim.plan.is_calm() && sim.chance(15);
        let daemon = kernel.daemon().pid;
        sim.sleep_between(0, if is_long { 6 * SECOND } else { 20 * sim.plan.disk_latency_max }).await;
        if kernel.daemon().pid != daemon && !kernel.ledger.is_refusing() {
            sim.count("reclaimed locks");
        }
        is_displaced.load(Ordering::Relaxed)
    }

    async fn check_refusal(&self, locked: &File) {
        let thread = &self.thread;
        let touch = async { thread.change(&thread.walk(&[layout::BALLAST]).await?, layout::OLD_MTIME).await };
        self.sim().count("lost locks");
        if thread.sync(locked, true).await.is_ok() || touch.await.is_ok() {
            self.sim().fail(format!(
                "thread {} of process {} goes on without its lock",
                thread.id, thread.kernel.process.pid
            ));
        }
    }
}

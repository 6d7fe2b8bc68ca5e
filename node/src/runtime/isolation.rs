//! Protects the changes of a node that a network partition has [cut off](cluster::engine::partition) from its peers.
//!
//! The peers may evict such a node, which would lose its uncommitted changes. The membership engine reports one of
//! three states, and a task follows them:
//!
//! * `CutOff`: each operation commits its change before it returns. The task periodically writes back and commits the
//!   pages that programs dirty through mappings.
//! * `StepAside`: the partition has lasted too long. The node writes its last changes while it still has a lease, and
//!   then stops and leaves the cluster.
//! * `Connected`: the partition has ended, and the node returns to normal operation.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::engine::partition::Isolation;
use fs_core::fs::Fs;
use tokio::sync::oneshot;

use super::Core;
use super::lifecycle::{LifecycleEvent, StopCause};
use super::member::Member;

impl Core {
    /// Starts the task if this node is cut off and has mounted the filesystem. Call it at each renewal of the lease.
    pub(super) fn check_isolation(&self, member: &Member) {
        if isolation(member) == Isolation::Connected {
            return;
        }
        let Some(core) = self.this.upgrade() else { return };
        let Some(fs) = self.fs() else { return };

        // While this flag is set, each operation commits its own change. It also prevents a second task.
        let was_cut_off = self.locks.is_cut_off.swap(true, Ordering::SeqCst);
        if !was_cut_off {
            let member = member.clone();
            self.clock.spawn(async move { core.while_cut_off(&member, &fs).await });
        }
    }

    /// Runs until the partition ends, the node stops or unmounts, or a commit fails.
    async fn while_cut_off(&self, member: &Member, fs: &Fs) {
        let times = member.inspect(|node| node.membership().epoch().lease.times());
        let interval = Duration::from_micros(times.keepalive().0);
        // Whether programs are kept from dirtying pages through mappings.
        let mut is_throttled = false;

        while self.phase().is_serving() {
            // Commits the changes from before the partition, or the pages that the previous round has written back.
            if fs.commit().await.is_err() {
                return;
            }
            self.frontend.on_synchronous(true);

            match isolation(member) {
                Isolation::Connected => {
                    self.end_isolation(fs, is_throttled);
                    return;
                }
                Isolation::CutOff => {
                    // Both calls write back the dirty pages. The first also blocks page faults that would dirty more.
                    let writeback =
                        if is_throttled { self.frontend.block_stores() } else { self.frontend.write_back() };
                    let has_timed_out = self.clock.timeout(interval, writeback).await.is_none();
                    if has_timed_out {
                        // Programs dirty more pages than the final writeback could write in its short time.
                        is_throttled = true;
                    }
                    self.clock.sleep(interval).await;
                }
                // `StepAside`; the enum is not exhaustive.
                _ => self.commit_and_stop(member, fs, interval).await,
            }
        }
    }

    /// Returns to normal operation after the partition has ended.
    fn end_isolation(&self, fs: &Fs, is_throttled: bool) {
        self.frontend.on_synchronous(false);
        // If the volume is frozen by `lunfs freeze`, the frontend must stay frozen too.
        if is_throttled && !fs.is_frozen() {
            self.frontend.thaw();
        }
        self.locks.is_cut_off.store(false, Ordering::SeqCst);
    }

    /// Writes the last changes, and stops the node, which then leaves the cluster. The waits are short, because the
    /// peers are about to evict it.
    async fn commit_and_stop(&self, member: &Member, fs: &Fs, interval: Duration) {
        // New requests wait for the daemon that replaces this one.
        self.frontend.pause();
        // The final writeback of the pages that were dirtied through mappings.
        self.clock.timeout(interval * 2, self.frontend.block_stores()).await;
        // Lets the running operations commit and reply.
        self.clock.sleep(interval / 2).await;

        let is_committed = fs.commit().await.is_ok();
        self.frontend.on_synchronous(is_committed);
        if is_committed && !mutant!(StepAsideWithoutTimes) {
            self.write_times(interval).await;
        }
        if self.phase().is_serving() {
            self.handle(member, LifecycleEvent::Failed(StopCause::CutOff));
        }
    }

    /// Writes the timestamps that the commit has left out, and waits for that for at most `timeout`.
    async fn write_times(&self, timeout: Duration) {
        let (Some(fs), (done, result)) = (self.fs(), oneshot::channel()) else { return };
        // A task of its own outlasts the timeout, and so holds its lock for as long as a write is in flight.
        self.clock.spawn(async move { _ = done.send(fs.write_times_without_peers().await) });
        if !matches!(self.clock.timeout(timeout, result).await, Some(Ok(Ok(())))) {
            tracing::warn!("cannot update the mtime of files that several nodes have written with O_DIRECT");
        }
    }
}

/// What a partition currently requires of this node.
fn isolation(member: &Member) -> Isolation {
    member.inspect(|node| node.membership().isolation())
}

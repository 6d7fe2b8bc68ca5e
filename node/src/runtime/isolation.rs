//! Handles a node that is [cut off](cluster::engine::partition) from its peers. It commits each change at once, so that
//! an eviction loses none, and it leaves the cluster if the partition lasts.

use std::sync::atomic::Ordering;

use cluster::engine::partition::Isolation;
use fs_core::fs::Fs;

use super::Core;
use super::lifecycle::{LifecycleEvent, StopCause};
use super::member::Member;

impl Core {
    /// To be called at each renewal of the lease.
    pub(super) fn check_isolation(&self, member: &Member) {
        if isolation(member) != Isolation::Connected
            && let Some((core, fs)) = self.this.upgrade().zip(self.fs())
            && !self.locks.is_cut_off.swap(true, Ordering::SeqCst)
        {
            let member = member.clone();
            self.clock.spawn(async move { core.while_cut_off(&member, &fs).await });
        }
    }

    async fn while_cut_off(&self, member: &Member, fs: &Fs) {
        let times = member.inspect(|node| node.membership().epoch().lease.times());
        let step = std::time::Duration::from_micros(times.keepalive().0);
        let mut is_throttled = false;
        // Operations commit their own changes from now on. Pages dirtied through mappings need a periodic writeback.
        while self.phase().is_serving() && fs.commit().await.is_ok() {
            self.frontend.on_synchronous(true);
            match isolation(member) {
                Isolation::Connected => {
                    self.frontend.on_synchronous(false);
                    if is_throttled && !fs.is_frozen() {
                        self.frontend.thaw();
                    }
                    return self.locks.is_cut_off.store(false, Ordering::SeqCst);
                }
                Isolation::CutOff => {
                    // If the writeback cannot keep up, page faults have to wait, because the final writeback has little
                    // time.
                    let writeback = if is_throttled { self.frontend.freeze() } else { self.frontend.write_back() };
                    is_throttled |= self.clock.timeout(step, writeback).await.is_none();
                    self.clock.sleep(step).await;
                }
                _ => {
                    self.frontend.pause();
                    self.clock.timeout(step * 2, self.frontend.freeze()).await;
                    // Lets the running operations commit and reply.
                    self.clock.sleep(step / 2).await;
                    self.frontend.on_synchronous(fs.commit().await.is_ok());
                    if self.phase().is_serving() {
                        self.handle(member, LifecycleEvent::Failed(StopCause::CutOff));
                    }
                }
            }
        }
    }
}

fn isolation(member: &Member) -> Isolation {
    member.inspect(|node| node.membership().isolation())
}

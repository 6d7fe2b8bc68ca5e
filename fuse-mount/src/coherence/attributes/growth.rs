//! Keeps readers from seeing zeroes that the kernel writes when it applies a larger size.
//!
//! A thread that applies a report of a new size sets `i_size`, and then zeroes the cached page beyond that size. It can
//! wait for that page's READ, which may return later appends. The zeroes replace those, and readers see them if `i_size`
//! has grown again meanwhile. So no reply may raise `i_size` while such a thread is at work:
//! * Only *refreshes*, which are probes of the daemon, apply a new size to an open file. A GETATTR has the attribute
//!   barrier for that, and the kernel is made to discard the attributes of a LOOKUP or READDIRPLUS.
//! * The next refresh and the reply to a direct write wait for the running ones.

use std::sync::Weak;
use std::time::Duration;

use fuse::FuseNodeId;

use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::kernel::{Action, MountProbe};

/// A refresh that takes longer waits for a READ that a freeze or a failed node blocks, which must not block others.
const REFRESH_MAX: Duration = Duration::from_secs(1);

/// The refreshes of a file that had begun at some moment.
pub(in super::super) struct Refreshes(Vec<Weak<MountProbe>>);

impl Refreshes {
    pub(in super::super) fn have_ended(&self) -> bool {
        self.0.iter().all(|probe| probe.strong_count() == 0)
    }
}

impl KernelCache {
    pub(in super::super) fn refreshes(&self, node: FuseNodeId) -> Refreshes {
        let is_refresh = |probe: &&Weak<MountProbe>| {
            probe.upgrade().is_some_and(|it| it.node == node && it.action == Action::Refresh)
        };
        let probes = self.probes.lock();
        Refreshes(probes.iter().filter(is_refresh).filter(|_| !mutant!(GrowDuringRefresh)).cloned().collect())
    }

    /// Waits for the refreshes that have begun. The caller must not keep READs parked.
    pub(in super::super) async fn await_refreshes(&self, node: FuseNodeId) {
        let (refreshes, until) = (self.refreshes(node), self.now() + REFRESH_MAX);
        while !refreshes.have_ended() && self.now() < until {
            self.clock.sleep(POLL).await;
        }
    }
}

impl Coherence {
    /// Has the kernel discard the attributes that were just reported in a directory entry, if they could resize an open
    /// file. Its next GETATTR or OPEN passes the barrier.
    pub(in super::super) fn withhold_size(&self, node: FuseNodeId) {
        let is_resized = |cache: &KernelCache| {
            cache.is_open(node) && cache.with_attributes(node, |cached| cached.size.is_settled()) == Some(false)
        };
        if self.shared().is_some_and(|cache| is_resized(cache)) && !mutant!(ResizeInLookup) {
            self.invalidate_attributes(node);
        }
    }
}

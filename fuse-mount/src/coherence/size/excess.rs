//! Lowers an `i_size` that is *in excess*: above the size of a file that has shrunk without a floor.
//!
//! The kernel zeroes the pages beyond a smaller size, so it gets that under the inode lock, from an `Action::Apply`.
//! Until then, no READ beyond the end of the file has its reply, because the kernel would fill the rest with zeroes.

use std::sync::Arc;
use std::time::Duration;

use fuse::{Errno, FuseNodeId, Requester};

use super::KernelSize;
use crate::coherence::cache::KernelCache;
use crate::coherence::kernel::Action;
use crate::coherence::probes::unless_killed;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

impl KernelCache {
    /// Returns whether `i_size` is at most `end`, or not in excess. Otherwise it starts to lower it.
    ///
    /// # Errors
    /// That of the probe.
    pub(in super::super) async fn fits(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        end: u64,
    ) -> Result<bool, Errno> {
        let excess = self.with_size(node, |size, _| size.has_excess().then(|| size.sample())).flatten();
        let Some(sample) = excess else { return Ok(true) };
        let Some((found, _)) = self.probe(requester, node, Action::Nothing).await? else { return Ok(true) };
        if self.with_size(node, |size, _| size.confirm(sample, found.size)) != Some(false) || found.size <= end {
            return Ok(true);
        }
        // The reply to a local truncation sets the size too.
        if self.size_matches(node, |size| size.probes == 0 && !size.is_truncating()) {
            self.apply_attributes(node);
        }
        Ok(false)
    }

    /// How long the inode lock may stay taken before a report lowers `i_size`, which needs no lock. Only a
    /// write-through can have data in the pages that a report zeroes.
    pub(in super::super) fn report_delay(&self, node: FuseNodeId) -> Duration {
        if self.has_mappers(node) && !mutant!(LowerBesideWrite) { CALL_MAX } else { YIELD_MAX }
    }

    /// Starts a probe whose report lowers `i_size`, for a READ on whose page the holder of the inode lock waits.
    pub(in super::super) fn lower_by_report(self: &Arc<Self>, node: FuseNodeId) {
        if self.with_size(node, |size, _| std::mem::replace(&mut size.is_reporting, true)) == Some(false) {
            let cache = Arc::clone(self);
            self.clock.spawn(async move {
                cache.probe(Requester::none(), node, Action::Refresh).await.ok();
                cache.with_size(node, |size, _| size.is_reporting = false);
            });
        }
    }

    /// Waits until the `i_size` of an open file is not in excess. It gives up if the inode lock stays taken, because
    /// the requester may hold it, as lseek(2) does. The attribute barrier then has a report lower the size.
    ///
    /// # Errors
    /// The requester was killed; that of a probe.
    pub(in super::super) async fn remove_excess(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
    ) -> Result<(), Errno> {
        let has_excess =
            |table: &CacheTable| table.is_open(node) && table.size(node).is_some_and(KernelSize::has_excess);
        let limit = self.report_delay(node);
        let mut until = self.now() + limit;
        while has_excess(&self.table.lock()) && self.now() < until && !self.fits(requester, node, 0).await? {
            let is_done = |table: &CacheTable| {
                !has_excess(table) || table.size(node).is_some_and(|size| size.probes == 0 && !size.is_truncating())
            };
            unless_killed(async { Ok(self.clock.timeout(YIELD_MAX, self.wait_until(is_done)).await) }).await?;
            if self.size_matches(node, KernelSize::is_serving) {
                until = self.now() + limit;
            }
        }
        Ok(())
    }
}

//! Lowers an `i_size` that is *in excess*: above the size of a file that has shrunk without a floor.
//!
//! The kernel zeroes the pages beyond a smaller size, so it gets that under the inode lock, from an `Action::Apply`.
//! Until then, no READ beyond the end of the file has its reply, because the kernel would fill the rest with zeroes.

use std::sync::Arc;
use std::time::Duration;

use fuse::{Errno, FuseNodeId, Requester};

use crate::coherence::cache::KernelCache;
use crate::coherence::file::{File, Task};
use crate::coherence::kernel::Action;
use crate::coherence::probes::unless_killed;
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
        let excess = self.file(node, |file| file.size.has_excess().then(|| file.size.sample()));
        let Some(sample) = excess else { return Ok(true) };
        let Some((found, _)) = self.probe(requester, node, Action::Nothing).await? else { return Ok(true) };
        if self.with_file(node, |file| file.confirm_size(sample, found.size, Some(end))) {
            return Ok(true);
        }
        if !self.file(node, File::is_being_lowered) {
            self.apply_attributes(node);
        }
        Ok(false)
    }

    /// How long the inode lock may stay taken before a report lowers `i_size`, which needs no lock. Only a
    /// write-through can have data in the pages that a report zeroes.
    pub(in super::super) fn report_delay(&self, node: FuseNodeId) -> Duration {
        if self.file(node, File::has_mappers) && !mutant!(LowerBesideWrite) { CALL_MAX } else { YIELD_MAX }
    }

    /// Starts a probe whose report lowers `i_size`, for a READ on whose page the holder of the inode lock waits.
    pub(in super::super) fn lower_by_report(self: &Arc<Self>, node: FuseNodeId) {
        // Two READs can both pass this, which only costs a probe.
        if !self.runs(node, Task::ReportingProbe) {
            let task = self.begin(node, Task::ReportingProbe);
            self.clock.spawn(async move { _ = task.cache.probe(Requester::none(), node, Action::Refresh).await });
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
        let limit = self.report_delay(node);
        let mut until = self.now() + limit;
        while self.file(node, File::uses_excess) && self.now() < until && !self.fits(requester, node, 0).await? {
            let lowered = self.wait_while(node, |file| file.uses_excess() && file.is_being_lowered());
            unless_killed(async { Ok(self.clock.timeout(YIELD_MAX, lowered).await) }).await?;
            if self.file(node, |file| file.size.is_serving()) {
                until = self.now() + limit;
            }
        }
        Ok(())
    }
}

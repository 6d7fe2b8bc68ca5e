//! Keeps the public names of earlier releases working. New code uses the names that these stand for.
//!
//! Each private module here holds the old names of one public module, which re-exports them.

use std::ops::Range;
use std::sync::Arc;

use crate::alloc::reservation::{BlockReservation, Purpose};
use crate::alloc::rgrps::{GroupLock, Rgrps};
use crate::alloc::trim::{TrimBatch, TrimExclusion, TrimExclusionGuard};
use crate::cache::Cache;
use crate::disk::Disk;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::format::log::Writer;
use crate::format::rgrp::RgrpLocation;
use crate::format::xattr::XattrRecord;
use crate::freeze_barrier::FreezeBarrier;
use crate::fs::{Fs, OpFuture};
use crate::glock::service::{CacheInvalidation, DemoteQueue, GlimpseRequest, JournalWriters, Mode, Name};
use crate::glock::{GlockGuard, Glocks};
use crate::grant_seq::{GrantCounter, GrantSeq};
use crate::inode::refs::Refs;
use crate::journal::log::Journal;
use crate::journal::owner::Owner;
use crate::mount::OrphanScan;
use crate::ops::space_retry::SpaceRetry;
use crate::types::addr::{BlockAddr, InodeNo};
use crate::volume::Volume;

pub use crate::glock::demote as share;
pub use crate::types::{addr, attr};

#[doc(hidden)]
pub mod age {
    pub use crate::grant_seq::*;
    pub use crate::grant_seq::{GrantCounter as Ages, GrantSeq as Age};
}

#[doc(hidden)]
pub mod gate {
    pub use crate::freeze_barrier::*;
    pub use crate::freeze_barrier::{ChangePermit as Passage, FreezeBarrier as Gate};
}

pub(crate) mod acl {
    pub use crate::acl::AclSubject as Subject;
}

pub(crate) mod alloc {
    #[doc(hidden)]
    pub mod promise {
        pub use crate::alloc::reservation::BlockReservation as Promise;
        pub use crate::alloc::reservation::*;
    }
}

pub(crate) mod alloc_rgrps {
    pub use crate::alloc::rgrps::RgrpTotals as Survey;
}

pub(crate) mod alloc_trim {
    pub use crate::alloc::trim::{TrimBatch as Apart, TrimExclusion as Quiet, TrimExclusionGuard as QuietGuard};
}

pub(crate) mod cache {
    pub use crate::cache::CacheView as Since;
}

pub(crate) mod check_report {
    pub use crate::check::report::CheckStage as Stage;
}

pub(crate) mod format_dirent {
    pub use crate::format::dirent::DirentTarget as Target;
}

pub(crate) mod format_rgrp {
    pub use crate::format::rgrp::RgrpLocation as RgrpPlace;
}

pub(crate) mod format_xattr {
    pub use crate::format::xattr::XattrRecord as Record;
}

pub(crate) mod fs_journals {
    pub use crate::fs::journals::JournalOverview as Journals;
}

pub(crate) mod geometry {
    pub use crate::geometry::JOIN_REQUEST_BYTES as CLAIM_BYTES;
}

pub(crate) mod glock {
    pub use crate::glock::PageFreezeGuard as Outside;
}

pub(crate) mod glock_service {
    pub use crate::glock::service::{
        AcquireFuture as Answer, CacheInvalidation as Recall, DemoteQueue as Demands, DemoteRequest as Demand,
        GlimpseFuture as Told, GlimpseRequest as Question, JournalWriters as Neighbours,
        NoInvalidation as NothingOutside,
    };
}

pub(crate) mod inode {
    pub use crate::inode::beyond_eof as behind;
}

pub(crate) mod inode_allocate {
    use crate::error::FsError;
    use crate::format::dinode::Dinode;
    use crate::inode::{allocate::zero, map::map_for_write};
    use crate::stage::Stage;

    /// Allocates a zeroed block for each hole among the `count` logical blocks from `first` on. With `overwrite`, it
    /// also zeroes the allocated ones. `count` is at most `blocks_max`, and the inode is not stuffed. Changes `dinode`,
    /// which the caller writes back.
    ///
    /// # Errors
    /// `NoSpace`, `TooLarge`; errors from reading the tree.
    pub async fn allocate(
        stage: &mut Stage<'_>,
        dinode: &mut Dinode,
        first: u64,
        count: u64,
        overwrite: bool,
    ) -> Result<(), FsError> {
        let extents = map_for_write(stage, dinode, first, count).await?;
        zero(stage, dinode, extents, overwrite).await
    }
}

pub(crate) mod inode_refs {
    pub use crate::inode::refs::RefGuard as Hold;
}

pub(crate) mod interrupt {
    pub use crate::interrupt::wait_for_interrupt as came;
}

pub(crate) mod mount {
    pub use crate::mount::{OrphanScan as Searched, make_clean as settle};
}

pub(crate) mod mount_counts {
    pub use crate::mount::counts::{
        clean_up_after_peers as take_over, refresh as look, refresh_with_timeout as glance,
    };
}

pub(crate) mod mount_dead {
    pub use crate::mount::dead::DirtyJournal as Dead;
}

pub(crate) mod ops {
    pub use crate::ops::{contiguous as piece, readdir as list};

    #[doc(hidden)]
    pub mod ahead {
        pub use crate::ops::statahead::glimpse_or_lock_all as look_at_all;
        pub use crate::ops::statahead::*;
    }

    #[doc(hidden)]
    pub mod shortage {
        pub use crate::ops::space_retry::*;
        pub use crate::ops::space_retry::{PeerFreeTimeout as Patience, SpaceRetry as Shortage};
    }
}

pub(crate) mod ops_allocate {
    pub use crate::ops::allocate::ShouldContinue as GoOn;
}

pub(crate) mod ops_copy {
    pub use crate::ops::copy::FilePosition as Spot;
}

pub(crate) mod ops_data {
    pub use crate::ops::data::device_offset as place;
}

pub(crate) mod ops_glimpse {
    pub use crate::ops::glimpse::{InodeStat as Seen, reply as tell, request as look, stat as see};
}

pub(crate) mod ops_rename {
    pub use crate::ops::rename::EntryLocation as Place;
}

pub(crate) mod quota {
    pub use crate::quota::{QuotaKind as Kind, QuotaMode as Mode, QuotaRecord as Record};
}

pub(crate) mod types_quota {
    pub use crate::types::quota::{QuotaKind as Kind, QuotaMode as Mode};
}

pub(crate) mod xattr {
    pub use crate::xattr::{XattrLocation as Found, XattrName as Name};
}

#[doc(hidden)]
impl Cache {
    pub const fn ages(&self) -> &Arc<GrantCounter> {
        self.grant_counter()
    }
}

#[doc(hidden)]
impl Disk {
    pub fn again(&self) -> Self {
        self.with_same_device()
    }
}

#[doc(hidden)]
impl DemoteQueue {
    pub fn ask(&self, glimpse: GlimpseRequest) {
        self.add_glimpse(glimpse);
    }

    pub fn foresee(&self, ino: InodeNo) {
        self.request_create_prefetch(ino);
    }

    pub async fn let_go(&self, name: Name) -> Result<(), FsError> {
        self.demote_and_wait(name).await
    }

    pub async fn next_foreseen(&self) -> InodeNo {
        self.next_create_prefetch().await
    }

    pub async fn next_question(&self) -> GlimpseRequest {
        self.next_glimpse().await
    }
}

#[doc(hidden)]
impl FreezeBarrier {
    pub async fn all_have_ended(&self) {
        self.wait_for_changes().await;
    }
}

#[doc(hidden)]
impl Fs {
    pub fn make_piece<'a>(&'a self, name: &'a [u8], len_bytes: u64) -> OpFuture<'a, Option<u64>> {
        self.create_contiguous(name, len_bytes)
    }

    pub fn place(&self, ino: InodeNo, offset_bytes: u64) -> OpFuture<'_, Option<u64>> {
        self.device_offset(ino, offset_bytes)
    }
}

#[doc(hidden)]
impl GlimpseRequest {
    pub fn answer(self, value: Option<Vec<u8>>) {
        self.reply(value);
    }
}

#[doc(hidden)]
impl GlockGuard<'_> {
    pub fn give_back(self, keep: Mode) {
        self.demote(keep);
    }

    pub fn is_of_new_inode(&self) {
        self.mark_new_inode();
    }
}

#[doc(hidden)]
impl Glocks {
    /// Waits out the minimum hold time of `name`, which a peer has requested. `pause` waits for the time without work
    /// that ends the hold.
    pub async fn linger<P: Future<Output = ()>>(&self, name: Name, pause: impl Fn() -> P) {
        self.defer_demotion(name, |_| pause(), || false).await;
    }

    pub fn demands(&self) -> &DemoteQueue {
        self.demote_queue()
    }

    pub fn give_all_back(&self) {
        self.demote_all();
    }

    pub fn has_kept(&self, name: Name, grant_seq: GrantSeq) -> bool {
        self.has_held_since(name, grant_seq)
    }

    pub async fn in_force(&self) -> Result<(), FsError> {
        self.wait_for_lease().await
    }

    pub fn is_in_force(&self) -> bool {
        self.is_lease_valid()
    }

    pub fn lend(&self, name: Name, range_bytes: Range<u64>) {
        self.cache_pages(name, range_bytes);
    }

    pub async fn lock_to_tell(&self, name: Name) -> Result<Option<GlockGuard<'_>>, FsError> {
        self.lock_for_glimpse(name).await
    }

    pub fn neighbours(&self) -> Option<JournalWriters> {
        self.journal_writers()
    }

    pub fn recall(&self, name: Name, keep: Mode) -> Box<dyn CacheInvalidation + '_> {
        self.begin_invalidation(name, keep)
    }

    pub async fn reserve(&self, name: Name) -> Result<GlockGuard<'_>, FsError> {
        self.lock_locally(name).await
    }

    pub async fn room(&self) {
        self.wait_for_send_backlog().await;
    }

    pub fn since(&self, name: Name) -> GrantSeq {
        self.grant_seq(name)
    }
}

#[doc(hidden)]
impl Journal {
    pub async fn hand_over(&self, owner: Owner) -> Result<(), FsError> {
        self.prepare_demotion(owner).await
    }

    pub async fn hand_over_inode(&self, ino: InodeNo) -> Result<(), FsError> {
        self.prepare_inode_demotion(ino).await
    }

    pub async fn work_ahead(&self) -> Result<(), FsError> {
        self.relieve_pressure().await?;
        while self.checkpoint_if_due().await? {}
        Ok(())
    }

    pub async fn tell_of_orphans(&self) -> Result<(), FsError> {
        self.record_orphans().await
    }
}

#[doc(hidden)]
impl OrphanScan {
    pub async fn settle(self, volume: &Volume) -> Result<(), FsError> {
        self.finish(volume).await
    }
}

#[doc(hidden)]
impl XattrRecord {
    pub fn room(&self) -> usize {
        self.free_bytes()
    }
}

#[doc(hidden)]
impl Refs {
    pub fn are_there(&self, ino: InodeNo) -> bool {
        self.is_referenced(ino)
    }

    pub fn look_elsewhere(&self) {
        self.requeue_used_elsewhere();
    }

    pub async fn next_let_go(&self) -> InodeNo {
        self.next_iopen_to_demote().await
    }

    pub fn tell(&self, ino: InodeNo) -> bool {
        self.mark_iopen(ino)
    }
}

#[doc(hidden)]
impl Rgrps {
    pub async fn free_behind(&self, addr: BlockAddr, count: u32) -> Result<Vec<BlockAddr>, FsError> {
        self.free_after(addr, count).await
    }

    pub fn place(&self, number: usize) -> Option<&RgrpLocation> {
        self.location(number)
    }

    pub async fn promise(
        &self,
        goal: BlockAddr,
        want: u32,
        owner: InodeNo,
        purpose: Purpose,
        held: &[GlockGuard<'_>],
    ) -> Result<(BlockReservation, GroupLock<'_>), FsError> {
        self.reserve_compact(goal, want, owner, purpose, held).await
    }

    pub async fn promise_together(
        &self,
        goal: BlockAddr,
        count: u32,
        owner: InodeNo,
        held: &[GlockGuard<'_>],
    ) -> Result<(Vec<BlockReservation>, GroupLock<'_>), FsError> {
        self.reserve_in_one_group(goal, count, owner, held).await
    }

    pub fn set_apart(&self, number: usize, from: u32, end: u32, min: u32, enough: u32) -> TrimBatch {
        self.take_trim_batch(number, from, end, min, enough)
    }

    pub fn withdraw_promise(&self, reservation: &BlockReservation) {
        self.cancel_reservation(reservation);
    }
}

#[doc(hidden)]
impl TrimExclusion {
    pub async fn look(&self) -> TrimExclusionGuard<'_> {
        self.begin_retry().await
    }

    pub async fn nobody_looks(&self) {
        self.until_no_retry().await;
    }

    pub async fn set_apart(&self) -> Option<TrimExclusionGuard<'_>> {
        self.begin_batch().await
    }
}

#[doc(hidden)]
impl Volume {
    pub async fn settle(&self, dinode: &Dinode) -> Result<(), FsError> {
        self.sync_if_synchronous(dinode).await
    }
}

#[doc(hidden)]
impl Writer {
    pub const ALONE: Self = Self::SINGLE_NODE;
}

#[doc(hidden)]
impl<'v> SpaceRetry<'v> {
    pub async fn relieve(&mut self, error: FsError, blocks: &mut u64) -> Result<(), FsError> {
        self.prepare(error, blocks).await
    }
}

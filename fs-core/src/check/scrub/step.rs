//! Runs the steps of a scrub under glocks, and confirms their findings.
//!
//! A step first runs with only the shared inode glock. It can then see corruption where there is none: the inode may
//! have been freed since the bitmap was read, or a local holder may be writing its timestamps. A step with a finding is
//! therefore repeated without other local holders, and only if the bitmap still has the inode.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;

use super::group::{self, Bitmap};
use super::inode::{Cursor, DeferredChecks, check_link};
use super::state::Scrub;
use super::view::StepView;
use crate::dir;
use crate::disk::blocks::read_dinode;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::glock::interrupt::{self, unless_interrupted, with_lock_timeout};
use crate::glock::service::{Kind, Mode, Name};
use crate::types::{FileKind, InodeNo};
use crate::volume::{Volume, groups};

/// How long a step waits for a second glock while holding its first. It then releases the first, waits, and retries.
const SECOND_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Shorter pauses accumulate.
const PAUSE_MIN: Duration = Duration::from_millis(10);

pub(super) struct Stepper<'a> {
    pub(super) volume: &'a Volume,
    pub(super) scrub: &'a Scrub,
    /// The latest bitmap of the current group. After a mass deletion, it spares each freed inode a confirmation.
    latest: Mutex<Option<Arc<Bitmap>>>,
}

impl<'a> Stepper<'a> {
    pub(super) fn new(volume: &'a Volume, scrub: &'a Scrub) -> Self {
        scrub.charge(0, volume.env.monotonic());
        Self { volume, scrub, latest: Mutex::default() }
    }

    /// Checks a group and makes it the current one. `None` if its bitmap cannot be trusted.
    pub(super) async fn enter_group(&self, number: usize) -> Result<Option<Arc<Bitmap>>, FsError> {
        let view = StepView::new(self.volume, None);
        let bitmap = group::check(&view, number).await?.map(Arc::new);
        self.latest.lock().clone_from(&bitmap);
        self.accept(view).await.map(|()| bitmap)
    }

    pub(super) fn is_known_as_freed(&self, ino: InodeNo) -> bool {
        self.latest.lock().as_ref().is_some_and(|bitmap| bitmap.is_linked_dinode(ino) == Some(false))
    }

    /// Records the findings of a step, if the node's glocks were valid throughout. No glock is held.
    pub(super) async fn accept(&self, view: StepView<'_>) -> Result<(), FsError> {
        self.volume.glocks.wait_for_lease().await?;
        // An unmount that does not wait for the step has demoted its glocks.
        check_interrupt()?;
        for finding in view.take_findings() {
            self.scrub.add(finding);
        }
        self.pace(&view).await
    }

    /// Pauses as long as the reads of a step require. No glock is held.
    pub(super) async fn pace(&self, view: &StepView<'_>) -> Result<(), FsError> {
        let Volume { env, glocks, disk, .. } = self.volume;
        let pause = self.scrub.charge(view.blocks_read() * disk.block_size().bytes_u64(), env.monotonic());
        if pause >= PAUSE_MIN {
            unless_interrupted(env.sleep(pause)).await?;
        }
        unless_interrupted(glocks.service.wait_for_send_backlog()).await?;
        disk.health.check().and_then(|()| check_interrupt())
    }

    /// Does the next step of `cursor`.
    pub(super) async fn advance(&self, cursor: &mut Cursor) -> Result<DeferredChecks, FsError> {
        let glocks = &self.volume.glocks;
        let mut confirms = false;
        loop {
            let view = StepView::new(self.volume, Some(cursor.ino));
            let mut next = cursor.clone();
            match self.attempt(&view, &mut next, confirms).boxed().await {
                Ok(batch) if confirms || !view.has_findings() => {
                    *cursor = next;
                    if batch.is_none() {
                        cursor.finish();
                    }
                    return self.accept(view).await.map(|()| batch.unwrap_or_default());
                }
                Ok(_) => confirms = true,
                Err(FsError::Contended { lock }) if lock.kind == Kind::Rgrp => glocks.until_free(lock).await?,
                Err(FsError::Contended { lock }) => drop(glocks.lock(lock, Mode::Shared).await?),
                Err(error) => return Err(error),
            }
            self.pace(&view).await?;
        }
    }

    /// `None` if the rest of the inode cannot be checked.
    async fn attempt(
        &self,
        view: &StepView<'_>,
        cursor: &mut Cursor,
        confirms: bool,
    ) -> Result<Option<DeferredChecks>, FsError> {
        let volume = self.volume;
        let ino = cursor.ino;
        let name = self.glock_of(cursor.ino);
        let _guard = match confirms {
            true => volume.glocks.lock_excluding_local(name).await?,
            false => volume.glocks.lock(name, Mode::Shared).await?,
        };
        // The inode may have blocks in a group that a peer has just added.
        if ino != volume.rindex {
            self.with_second_lock(Name::inode(volume.rindex), groups::refresh(volume)).await?;
        } else if volume.glocks.is_shared() && view.record_finding(read_dinode(view, ino).await)?.is_some() {
            groups::refresh_locked(volume).await?;
        }
        if confirms && !self.is_allocated(view, ino).await? {
            return Ok(None);
        }
        let Some(dinode) = view.record_finding(read_dinode(view, ino).await)? else { return Ok(None) };
        match &cursor.name {
            Some(name) => view.record_finding(self.check_entry(view, &dinode, name).await).map(|_| None),
            None => view.record_finding(cursor.advance(view, &dinode).await),
        }
    }

    /// Whether the bitmap marks `ino` as a linked dinode. The caller holds the inode's glock, so the result stays
    /// valid.
    async fn is_allocated(&self, view: &StepView<'_>, ino: InodeNo) -> Result<bool, FsError> {
        let rgrps = &self.volume.rgrps;
        let group_view = StepView::new(self.volume, None);
        let Ok((number, _)) = rgrps.locate(ino.addr()) else { return Ok(false) };
        let bitmap = self.with_second_lock(rgrps.name(number)?, group::check(&group_view, number)).await?;
        view.absorb(&group_view);
        let Some(bitmap) = bitmap else { return Ok(false) };
        let is_allocated = bitmap.is_linked_dinode(ino) == Some(true);
        if let Some(latest) = self.latest.lock().as_mut().filter(|latest| latest.location == bitmap.location) {
            *latest = Arc::new(bitmap);
        }
        Ok(is_allocated)
    }

    async fn check_entry(&self, view: &StepView<'_>, dir: &Dinode, name: &[u8]) -> Result<(), FsError> {
        let link = if dir.kind == FileKind::Directory { dir::lookup(view, dir, name).await? } else { None };
        let Some(link) = link.filter(|link| link.ino != dir.ino) else { return Ok(()) };
        self.volume.rgrps.locate(link.ino.addr())?;
        let lock = self.glock_of(link.ino);
        let target_view = StepView::new(self.volume, Some(link.ino));
        let _guard = self.with_second_lock(lock, self.volume.glocks.lock_excluding_local(lock)).await?;
        target_view
            .record_finding(read_dinode(&target_view, link.ino).await.and_then(|dinode| check_link(&link, &dinode)))?;
        view.absorb(&target_view);
        Ok(())
    }

    async fn with_second_lock<T>(
        &self,
        lock: Name,
        work: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        check_interrupt()?;
        with_lock_timeout(&self.volume.env, SECOND_LOCK_TIMEOUT, work).await?.ok_or(FsError::Contended { lock })
    }

    fn glock_of(&self, ino: InodeNo) -> Name {
        if self.volume.quotas.is_file(ino) { Name::QUOTAS } else { Name::inode(ino) }
    }
}

fn check_interrupt() -> Result<(), FsError> {
    interrupt::wait_for_interrupt().now_or_never().map_or(Ok(()), |()| Err(FsError::Interrupted))
}

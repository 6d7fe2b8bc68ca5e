//! Wraps an operation with the watches of copies, the freeze barrier, retries and the lease check.

use std::pin::pin;

use super::Fs;
use crate::error::FsError;
use crate::glock::interrupt::unless_interrupted;
use crate::glock::restart;
use crate::ops::space_retry::SpaceRetry;
use crate::types::options::Replay;
use crate::types::{Attr, InodeNo, WriteFlags};
use crate::watch::Changing;
use crate::watch::changes::Part;

impl Fs {
    /// Tells the copies in progress what an operation changes, until the result is dropped. It precedes all locks, and
    /// covers an operation that a peer executes for this node.
    pub(super) async fn begin_change<'a, const N: usize>(
        &'a self,
        parts: [(InodeNo, Part<&'a [u8]>); N],
    ) -> Result<Changing<'a, N>, FsError> {
        let (watches, env) = (&self.volume.glocks.watches, &self.volume.env);
        if let Some(end) = watches.end_of_pause(env, &parts) {
            unless_interrupted(end).await?;
        }
        Ok(watches.begin_change(&**env, parts))
    }

    pub(super) async fn begin_write(
        &self,
        ino: InodeNo,
        offset: u64,
        len: usize,
        flags: WriteFlags,
    ) -> Result<Changing<'_, 1>, FsError> {
        let parts = [(ino, if flags.append { Part::ATTRIBUTES } else { Part::range(offset, len as u64) })];
        if flags.from_cache {
            // A pause depends on page writeback.
            return Ok(self.volume.glocks.watches.begin_change(&*self.volume.env, parts));
        }
        self.begin_change(parts).await
    }

    /// Handles the errors of an operation, and returns its result once this node's lease is valid. Without a lease, a
    /// peer may have been granted the glocks under which the result was read.
    pub(super) async fn checked<T>(&self, result: Result<T, FsError>) -> Result<T, FsError> {
        self.handle_error(&result);
        self.volume.glocks.wait_for_lease().await?;
        result
    }

    /// As [`Fs::checked`], for an operation that has taken a reference. A caller that gets an error will not drop it.
    pub(super) async fn checked_reference(&self, result: Result<Attr, FsError>) -> Result<Attr, FsError> {
        let held = result.as_ref().ok().map(|attr| self.volume.refs.adopt(attr.ino));
        let attr = self.checked(result).await?;
        if let Some(held) = held {
            held.keep();
        }
        Ok(attr)
    }

    /// Corruption and device errors other than failed reads make the node withdraw, whichever operation met them.
    pub(super) fn handle_error<T>(&self, result: &Result<T, FsError>) {
        match result {
            // A mount without replay writes nothing, so it cannot spread corruption. The block may also just be stale.
            Err(FsError::Corrupt { .. }) if self.volume.options.replay == Replay::Never => {}
            Err(error) if error.is_unreadable() => {}
            Err(error @ (FsError::Corrupt { .. } | FsError::Device(_))) => self.volume.disk.health.withdraw(error),
            Err(FsError::QuotaExceeded { id }) => self.volume.quotas.log_exceeded(*id),
            _ => {}
        }
    }

    /// Runs an operation that changes the volume and allocates blocks. Retries it after contention, and after
    /// reclaiming space if it fails for lack of space.
    pub(super) async fn with_space_retry<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        let _permit = self.volume.gate.pass().await?;
        let mut retry = SpaceRetry::new(&self.volume);
        let mut races = 0;
        restart::remembering(pin!(async {
            loop {
                match operation().await {
                    Ok(done) => return self.sync_if_required(done).await,
                    Err(error) if self.volume.may_have_raced(&error, races) => races += 1,
                    Err(error) => retry.prepare(error, &mut 1).await?,
                }
            }
        }))
        .await
    }

    /// Runs an operation, and retries it after lock contention or a race with a peer.
    pub(super) async fn with_contention_retry<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        let mut races = 0;
        restart::remembering(pin!(async {
            loop {
                match operation().await {
                    Ok(done) => return Ok(done),
                    Err(error) if self.volume.may_have_raced(&error, races) => races += 1,
                    Err(error) => self.volume.wait_for_lock(error).await?,
                }
            }
        }))
        .await
    }

    /// Returns the result `done` of a change. Makes the change durable first on a `sync` mount, or if peers may be
    /// about to evict this node.
    pub(super) async fn sync_if_required<T>(&self, done: T) -> Result<T, FsError> {
        if self.volume.is_synchronous() || self.volume.glocks.service.is_cut_off() {
            self.volume.journal.sync().await?;
        }
        Ok(done)
    }

    /// Runs an operation that changes the volume, without ENOSPC retries.
    pub(super) async fn run_change<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        let _permit = self.volume.gate.pass().await?;
        self.checked(self.retry_and_sync(operation).await).await
    }

    pub(super) async fn retry_and_sync<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, FsError> {
        self.sync_if_required(self.with_contention_retry(operation).await?).await
    }
}

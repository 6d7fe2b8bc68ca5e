//! The demotion task: demotes glocks that peers request or that have become idle. It also replies to glimpses and
//! prefetches the glocks of new inodes.
//!
//! A demotion waits out the minimum hold time, invalidates the kernel's caches, excludes local operations, writes back
//! and revokes the glock's blocks, and then converts the lock down or unlocks it.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, join, join_all, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use zerocopy::IntoBytes;

use super::{deferred, inode, node_glock};
use crate::error::FsError;
use crate::glock::GlockGuard;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{
    BACKGROUND_DEMOTIONS_MAX, DemoteRequest, GlimpseRequest, Kind, Mode, Name, NoInvalidation,
};
use crate::journal::owner::{Owner, OwnerKind};
use crate::ops::free_status::FreeStatus;
use crate::ops::{device_size, glimpse};
use crate::stats::PeerStats;
use crate::types::{BlockAddr, InodeNo};
use crate::volume::Volume;

/// The number of blocks whose glocks one prefetch for creates requests.
const CREATE_PREFETCH_BLOCKS: u32 = crate::glock::service::DemoteQueue::CREATE_PREFETCH_BLOCKS;
/// How long that prefetch waits for the glocks that a peer holds.
const CREATE_PREFETCH_TIMEOUT: Duration = Duration::from_millis(100);

/// Serves the demote queue until `stop` is ready, and then completes the work in progress. It must be polled for as
/// long as the volume is mounted, because peers wait for it.
pub(crate) async fn serve(volume: &Volume, stop: impl Future<Output = ()>) {
    let mut stop = pin!(stop);
    let iopen_permits = tokio::sync::Semaphore::new(BACKGROUND_DEMOTIONS_MAX);
    let mut in_progress = FuturesUnordered::<BoxFuture<'_, ()>>::new();
    let queue = volume.glocks.demote_queue();
    loop {
        // Requested demotions have no concurrency limit: each may wait for an operation that waits for another one.
        let request = async { Some(demote_or_withdraw(volume, queue.next().await).boxed()) };
        let glimpse_request = async { Some(serve_glimpse(volume, queue.next_glimpse().await).boxed()) };
        let ended = async {
            if in_progress.next().await.is_none() {
                std::future::pending::<()>().await;
            }
            None
        };
        let prefetch = async { Some(prefetch_glocks_for_creates(volume, queue.next_create_prefetch().await).boxed()) };
        let unreferenced = async {
            volume.glocks.service.wait_for_send_backlog().await;
            let permit = iopen_permits.acquire().await;
            Some(demote_iopen(volume, volume.refs.next_iopen_to_demote().await).map(|()| drop(permit)).boxed())
        };
        let next = first(first(request, glimpse_request), first(ended, first(prefetch, unreferenced)));
        let task = match select(&mut stop, pin!(next)).await {
            Either::Left(_) => break,
            Either::Right((task, _)) => task,
        };
        in_progress.extend(task);
    }
    while in_progress.next().await.is_some() {}
}

/// The output of the future that is ready first. `preferred` wins a tie.
async fn first<T>(preferred: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    select(pin!(preferred), pin!(other)).await.factor_first().0
}

/// Prefetches the glocks of the free blocks after the new inode `after`, which the next creates will probably use. That
/// takes one round trip, instead of one for each create. Errors are ignored, since a create that needs the glock gets
/// them again.
async fn prefetch_glocks_for_creates(volume: &Volume, after: InodeNo) {
    let free = volume.rgrps.free_after(after.addr(), CREATE_PREFETCH_BLOCKS).await.unwrap_or_default();
    let next = free.into_iter().filter_map(|addr| InodeNo::new(addr.0));
    let try_lock = async |ino| {
        let locked = volume.glocks.lock_at_once(Name::inode(ino), Mode::Exclusive).await;
        matches!(locked, Ok(None)).then_some(ino)
    };
    // A peer keeps the glocks of the inodes that it has freed. Request them together, because it demotes many at the
    // cost of one.
    let refused = join_all(next.map(try_lock)).await.into_iter().flatten();
    let lock = async |ino| volume.glocks.lock(Name::inode(ino), Mode::Exclusive).await.map(drop);
    with_lock_timeout(&volume.env, CREATE_PREFETCH_TIMEOUT, join_all(refused.map(lock)).map(|_| Ok(()))).await.ok();
}

/// Demotes the iopen glock of an inode that this node no longer references. A peer may be waiting for that to free the
/// inode.
async fn demote_iopen(volume: &Volume, ino: InodeNo) {
    volume.glocks.end_retention(Name::inode(ino));
    // This sends no lock request, and fails only if the task is interrupted.
    let Ok(lock) = volume.glocks.lock_locally(Name::iopen(ino)).await else { return };
    // If the inode is referenced again, keep the glock; the mark queues this demotion again after the last reference.
    // An operation that starts to use the inode after this check is safe too. It locks the inode, and before the node
    // unlocks that glock, it takes the iopen glock. That request queues behind `lock`, and so gets a new grant.
    if !volume.refs.mark_iopen(ino) {
        lock.demote(Mode::Unlocked);
        if volume.refs.take_iopen_request(ino) {
            volume.refs.freeing.iopen_demoted.notify_one();
        }
    }
}

/// Replies to a glimpse: with the device size and the [`FreeStatus`] for the node glock, with statistics for the journal
/// glock, and otherwise with the inode's attributes.
async fn serve_glimpse(volume: &Volume, glimpse_request: GlimpseRequest) {
    let reply = if glimpse_request.name == Name::node(volume.journal.jid()) {
        volume.refs.freeing.retry_requested.notify_one();
        let is_read_only = [u8::from(volume.options.read_only)];
        Some([device_size::report(volume).as_slice(), FreeStatus::of(volume).as_bytes(), &is_read_only].concat())
    } else if glimpse_request.name == Name::journal(volume.journal.jid()) {
        Some(PeerStats::encode(&volume.stats(), &volume.glocks.contention().top(PeerStats::WAITS_MAX, |_| true)))
    } else {
        glimpse::reply(volume, glimpse_request.name).await
    };
    glimpse_request.reply(reply);
}

async fn demote_or_withdraw(volume: &Volume, request: DemoteRequest<'_>) {
    // A withdrawn node keeps its glocks: their blocks are not written back, so a peer must replay the journal first.
    match demote(volume, &request).await {
        Ok(()) => request.done(),
        Err(FsError::Withdrawn) => {}
        Err(error) => volume.disk.health.withdraw(&error),
    }
}

/// Performs all steps of one demotion.
async fn demote(volume: &Volume, request: &DemoteRequest<'_>) -> Result<(), FsError> {
    let &DemoteRequest { name, keep, is_idle, .. } = request;
    let will_use_deferred_mode = keep == Mode::Unlocked && volume.glocks.is_busy_with_direct_io(name);
    let reason = match (is_idle, will_use_deferred_mode) {
        (true, _) => "too many idle glocks",
        (false, true) => "conflicting request; direct I/O needs no hold time",
        (false, false) => "conflicting request",
    };
    tracing::debug!(lock = %name, to = %keep, reason, "demotion begins");
    if !is_idle
        && !will_use_deferred_mode
        && (matches!(name.resource().kind, Kind::Inode | Kind::Rgrp) || name == Name::RENAME)
    {
        volume.glocks.defer_demotion(name, |pause| volume.env.sleep(pause), || volume.journal.has_syncs()).await;
    }
    let started = volume.env.monotonic();
    let mut invalidation = if mutant!(DemoteWithoutInvalidation) {
        Box::new(NoInvalidation)
    } else {
        volume.glocks.begin_invalidation(name, keep)
    };
    let lock = loop {
        // Invalidate while local operations still run, because the kernel may have to wait for one of them.
        invalidation.run().await;
        let lock = volume.glocks.lock_locally(name).await?;
        if invalidation.is_complete() || mutant!(InvalidationNotRechecked) {
            break lock;
        }
        tracing::debug!(lock = %name, reason = "the kernel has cached more", "invalidating again");
    };
    if !is_idle {
        volume.glocks.note_demotion(name, keep);
    }
    // Deferred mode conflicts with readers too, so it is always demoted to unlocked.
    let keep = if name.as_deferred().is_some() { Mode::Unlocked } else { keep };
    if keep.covers(lock.granted()) {
        tracing::debug!(lock = %name, reason = "already demoted", "demotion skipped");
        return Ok(());
    }
    lock.begin_demotion();
    write_back_and_demote(volume, keep, !is_idle, lock, started).await?;
    if is_idle && name.kind == Kind::Inode {
        // The cached dinode is of no use without its glock.
        volume.cache.forget(BlockAddr(name.number));
    }
    Ok(())
}

/// The last steps of a demotion, which depend on the type of glock. `lock` is the exclusive local holder.
async fn write_back_and_demote(
    volume: &Volume,
    keep: Mode,
    is_requested: bool,
    lock: GlockGuard<'_>,
    started: Duration,
) -> Result<(), FsError> {
    let name = lock.name();
    let cost = || volume.env.monotonic().saturating_sub(started);
    if let Some(ino) = name.as_deferred() {
        Box::pin(deferred::write_back(volume, ino)).await?;
    }
    if name.is_stripe() && lock.granted() == Mode::Exclusive {
        deferred::flush_writes(volume).await?;
    }
    if name == Name::SUPERBLOCK && keep == Mode::Unlocked {
        volume.journal.forbid_summaries().await?;
    }
    match name.kind {
        Kind::Inode => {
            let ino = InodeNo::new(name.number).ok_or(FsError::Bug("demote request for an invalid inode number"))?;
            volume.journal.sync_if_shared_memory(ino).await?;
            let recall = async {
                let is_kept = keep != Mode::Unlocked || mutant!(DemotionKeepsDelegation);
                if is_kept { Ok(()) } else { volume.glocks.recall_delegations(ino).await }
            };
            let (payload, recalled) = join(inode::write_back(volume, ino, &lock, keep, is_requested), recall).await;
            let payload = recalled.and(payload)?;
            volume.glocks.forget_delegation(ino);
            // From here on a peer may remove the last link. The iopen glock keeps it from freeing an inode in use here.
            if keep == Mode::Unlocked && volume.refs.mark_iopen(ino) && !mutant!(DemoteWithoutIopen) {
                drop(volume.glocks.lock(Name::iopen(ino), Mode::Shared).await?);
            }
            if let Some(changed_at) = lock.last_change_of_turn() {
                volume.glocks.routes.note_turn(ino, changed_at, lock.turn_result(volume.journal.write_latency()));
            }
            lock.end_turn(cost());
            lock.demote_with_payload(keep, payload.as_deref());
        }
        Kind::Rgrp => {
            let header = BlockAddr(name.number);
            if !mutant!(RgrpDemotedDirty) {
                volume.journal.prepare_demotion(Owner::new(OwnerKind::RGRP, header)).await?;
            }
            if !mutant!(RgrpStaysLoaded) {
                volume.rgrps.forget(header)?;
            }
            lock.end_turn_and_demote(Mode::Unlocked, cost());
        }
        // A referenced inode keeps its iopen glock until the last reference is dropped.
        Kind::Iopen => {
            if !InodeNo::new(name.number).is_some_and(|ino| volume.refs.note_iopen_request(ino))
                || mutant!(IopenDemotedInUse)
            {
                lock.demote(Mode::Unlocked);
                volume.refs.freeing.iopen_demoted.notify_one();
            } else {
                tracing::debug!(lock = %name, reason = "the inode is referenced", "demotion skipped");
            }
        }
        // A node keeps its journal's glock until it unmounts.
        Kind::Journal => {}
        Kind::NonDisk => match name.as_node() {
            Some(jid) => Box::pin(node_glock::serve_demote_request(volume, jid, lock, keep)).await?,
            None => lock.end_turn_and_demote(keep, cost()),
        },
        Kind::Quota => {
            // The other glocks of this type cover no blocks, and do not keep operations from changing the quota file.
            if name == Name::QUOTAS {
                volume.journal.prepare_demotion(Owner::QUOTAS).await?;
            }
            lock.demote(keep);
        }
    }
    Ok(())
}

//! The demotion task: demotes glocks that peers request or that have become idle. It also replies to glimpses and
//! prefetches the glocks of new inodes.
//!
//! A demotion waits out the minimum hold time, invalidates the kernel's caches, excludes local operations, writes back
//! and revokes the glock's blocks, and then converts the lock down or unlocks it.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, join_all, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::{asked, deferred, inode};
use crate::error::FsError;
use crate::glock::GlockGuard;
use crate::glock::service::{Demand, Kind, Mode, Name, NothingOutside, Question, RELEASES_MAX};
use crate::interrupt::patiently;
use crate::journal::owner::{Owner, OwnerKind};
use crate::ops::{device_size, glimpse};
use crate::stats::PeerStats;
use crate::types::{BlockAddr, InodeNo};
use crate::volume::Volume;

/// The number of blocks whose glocks one prefetch for creates requests.
const AHEAD: u32 = crate::glock::service::Demands::PREFETCH_BLOCKS;
/// How long that prefetch waits for the glocks that a peer holds.
const AHEAD_WAIT_MAX: Duration = Duration::from_millis(100);

/// Serves the demote queue until `stop` is ready, and then completes the work in progress. It must be polled for as
/// long as the volume is mounted, because peers wait for it.
pub async fn serve(volume: &Volume, stop: impl Future<Output = ()>) {
    let mut stop = pin!(stop);
    let release_permits = tokio::sync::Semaphore::new(RELEASES_MAX);
    let mut under_way = FuturesUnordered::<BoxFuture<'_, ()>>::new();
    let demands = volume.glocks.demands();
    loop {
        // Requested demotions have no concurrency limit: each may wait for an operation that waits for another one.
        let demand = async { Some(give_back(volume, demands.next().await).boxed()) };
        let question = async { Some(answer(volume, demands.next_question().await).boxed()) };
        let ended = async {
            if under_way.next().await.is_none() {
                std::future::pending::<()>().await;
            }
            None
        };
        let foreseen = async { Some(lock_ahead(volume, demands.next_foreseen().await).boxed()) };
        let let_go = async {
            volume.glocks.room().await;
            let permit = release_permits.acquire().await;
            Some(let_go_of(volume, volume.refs.next_let_go().await).map(|()| drop(permit)).boxed())
        };
        let next = first(first(demand, question), first(ended, first(foreseen, let_go)));
        let task = match select(&mut stop, pin!(next)).await {
            Either::Left(_) => break,
            Either::Right((task, _)) => task,
        };
        under_way.extend(task);
    }
    while under_way.next().await.is_some() {}
}

/// The output of the future that is ready first. `preferred` wins a tie.
async fn first<T>(preferred: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    select(pin!(preferred), pin!(other)).await.factor_first().0
}

/// Prefetches the glocks of the free blocks after the new inode `after`, which the next creates will probably use. That
/// takes one round trip, instead of one for each create. Errors are ignored, since a create that needs the glock gets
/// them again.
async fn lock_ahead(volume: &Volume, newest: InodeNo) {
    let free = volume.rgrps.free_behind(newest.addr(), AHEAD).await.unwrap_or_default();
    let next = free.into_iter().filter_map(|addr| InodeNo::new(addr.0));
    let try_lock = async |ino| {
        let locked = volume.glocks.lock_at_once(Name::inode(ino), Mode::Exclusive).await;
        matches!(locked, Ok(None)).then_some(ino)
    };
    // A peer keeps the glocks of the inodes that it has freed. Request them together, because it demotes many at the
    // cost of one.
    let refused = join_all(next.map(try_lock)).await.into_iter().flatten();
    let lock = async |ino| volume.glocks.lock(Name::inode(ino), Mode::Exclusive).await.map(drop);
    patiently(&volume.env, AHEAD_WAIT_MAX, join_all(refused.map(lock)).map(|_| Ok(()))).await.ok();
}

/// Demotes the iopen glock of an inode that this node no longer references. A peer may be waiting for that to free the
/// inode.
async fn let_go_of(volume: &Volume, ino: InodeNo) {
    volume.glocks.end_retention(Name::inode(ino));
    // A node that is no longer a member holds no locks.
    let Ok(lock) = volume.glocks.reserve(Name::iopen(ino)).await else { return };
    // Keep the glock if the inode is referenced again. A later user holds the inode glock, whose demotion takes the
    // iopen glock after this.
    if !volume.refs.tell(ino) {
        lock.give_back(Mode::Unlocked);
    }
}

/// Replies to a glimpse: with the device size for the node glock, with statistics for the journal glock, and otherwise
/// with the inode's attributes.
async fn answer(volume: &Volume, question: Question) {
    let told = if question.name == Name::node(volume.journal.jid()) {
        Some(device_size::report(volume))
    } else if question.name == Name::journal(volume.journal.jid()) {
        Some(PeerStats::encode(&volume.stats(), &volume.glocks.contention().top(PeerStats::WAITS_MAX, |_| true)))
    } else {
        glimpse::tell(volume, question.name).await
    };
    question.answer(told);
}

async fn give_back(volume: &Volume, demand: Demand<'_>) {
    // A withdrawn node keeps its glocks: their blocks are not written back, so a peer must replay the journal first.
    match hand_over(volume, &demand).await {
        Ok(()) => demand.done(),
        Err(FsError::Withdrawn) => {}
        Err(error) => volume.disk.health.withdraw(&error),
    }
}

/// Performs all steps of one demotion.
async fn hand_over(volume: &Volume, demand: &Demand<'_>) -> Result<(), FsError> {
    let &Demand { name, keep, is_idle, .. } = demand;
    let will_share = keep == Mode::Unlocked && volume.glocks.is_busy_with_direct_io(name);
    if !is_idle && !will_share && (matches!(name.resource().kind, Kind::Inode | Kind::Rgrp) || name == Name::RENAME) {
        volume.glocks.defer_demotion(name, |idle| pause(volume, idle)).await;
    }
    let started = volume.env.monotonic();
    let mut recall =
        if mutant!(DemoteWithoutInvalidation) { Box::new(NothingOutside) } else { volume.glocks.recall(name, keep) };
    let lock = loop {
        // Invalidate while local operations still run, because the kernel may have to wait for one of them.
        recall.taken_back().await;
        let lock = volume.glocks.reserve(name).await?;
        if recall.is_complete() || mutant!(InvalidationNotRechecked) {
            break lock;
        }
    };
    if !is_idle {
        volume.glocks.note_loss(name, keep);
    }
    // Deferred mode conflicts with readers too, so it is always demoted to unlocked.
    let keep = if name.as_deferred().is_some() { Mode::Unlocked } else { keep };
    if keep.covers(lock.granted()) {
        return Ok(());
    }
    put_in_place(volume, keep, lock, started).await?;
    if is_idle && name.kind == Kind::Inode {
        // The cached dinode is of no use without its glock.
        volume.cache.forget(BlockAddr(name.number));
    }
    Ok(())
}

/// Sleeps for `idle`, and once more if programs then wait for a commit: their work has not paused.
async fn pause(volume: &Volume, idle: Duration) {
    volume.env.sleep(idle).await;
    if volume.journal.has_syncs() {
        volume.env.sleep(idle).await;
    }
}

/// The last steps of a demotion, which depend on the type of glock. `lock` is the exclusive local holder.
async fn put_in_place(volume: &Volume, keep: Mode, lock: GlockGuard<'_>, started: Duration) -> Result<(), FsError> {
    let (name, cost) = (lock.name(), || volume.env.monotonic().saturating_sub(started));
    if let Some(ino) = name.as_deferred() {
        Box::pin(deferred::write_times(volume, ino)).await?;
    }
    match name.kind {
        Kind::Inode => {
            let ino = InodeNo::new(name.number).ok_or(FsError::Bug("demote request for an invalid inode number"))?;
            volume.journal.sync_described(ino).await?;
            let payload = inode::write_back(volume, ino, &lock, keep).await?;
            // From here on a peer may remove the last link. The iopen glock keeps it from freeing an inode in use here.
            if keep == Mode::Unlocked && volume.refs.tell(ino) && !mutant!(DemoteWithoutIopen) {
                drop(volume.glocks.lock(Name::iopen(ino), Mode::Shared).await?);
            }
            lock.end_turn(cost());
            lock.give_back_with(keep, payload.as_deref());
        }
        Kind::Rgrp => {
            let header = BlockAddr(name.number);
            if !mutant!(RgrpDemotedDirty) {
                volume.journal.hand_over(Owner::new(OwnerKind::RGRP, header)).await?;
            }
            if !mutant!(RgrpStaysLoaded) {
                volume.rgrps.forget(header)?;
            }
            lock.demote(Mode::Unlocked, cost());
        }
        // If the inode is referenced, `demote_iopen` follows when the last reference is dropped.
        Kind::Iopen => {
            if !InodeNo::new(name.number).is_some_and(|ino| volume.refs.are_there(ino)) || mutant!(IopenReleasedInUse) {
                lock.give_back(Mode::Unlocked);
            }
        }
        // A node keeps its journal's glock until it unmounts.
        Kind::Journal => {}
        Kind::NonDisk => match name.as_node() {
            Some(jid) => Box::pin(asked::answer(volume, jid, lock, keep)).await?,
            None => lock.demote(keep, cost()),
        },
        Kind::Quota => {
            volume.journal.hand_over(Owner::QUOTAS).await?;
            lock.give_back(keep);
        }
    }
    Ok(())
}

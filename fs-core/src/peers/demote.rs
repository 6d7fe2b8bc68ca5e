//! Demotion: serves the requests of other nodes for glocks that this node holds.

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

/// Locks that are taken in advance.
const AHEAD: u32 = crate::glock::service::Demands::PREFETCH_BLOCKS;
/// How long the node waits for those of them that a peer holds.
const AHEAD_WAIT_MAX: Duration = Duration::from_millis(100);

/// Gives back the locks that other nodes want, until `stop` is ready; then it ends what it has begun. As long as this node has the volume
/// mounted somebody has to drive it: the others wait for it.
pub async fn serve(volume: &Volume, stop: impl Future<Output = ()>) {
    let mut stop = pin!(stop);
    let release_permits = tokio::sync::Semaphore::new(RELEASES_MAX);
    let mut under_way = FuturesUnordered::<BoxFuture<'_, ()>>::new();
    let demands = volume.glocks.demands();
    loop {
        // The requests of peers have no limit here: each may wait for an operation that waits for another one.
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

/// Takes the locks of the blocks behind a new inode, which will probably be those of the next ones: all at once, in one message, where each
/// new inode would wait for one. Errors are met again by who needs the lock.
async fn lock_ahead(volume: &Volume, newest: InodeNo) {
    let free = volume.rgrps.free_behind(newest.addr(), AHEAD).await.unwrap_or_default();
    let next = free.into_iter().filter_map(|addr| InodeNo::new(addr.0));
    let try_lock = async |ino| {
        let locked = volume.glocks.lock_at_once(Name::inode(ino), Mode::Exclusive).await;
        matches!(locked, Ok(None)).then_some(ino)
    };
    // A peer keeps the glocks of the inodes that it has freed, and demotes many for the price of one.
    let refused = join_all(next.map(try_lock)).await.into_iter().flatten();
    let lock = async |ino| volume.glocks.lock(Name::inode(ino), Mode::Exclusive).await.map(drop);
    patiently(&volume.env, AHEAD_WAIT_MAX, join_all(refused.map(lock)).map(|_| Ok(()))).await.ok();
}

/// Tells the others that nobody here uses the inode any more: one of them may wait for that to free it.
async fn let_go_of(volume: &Volume, ino: InodeNo) {
    volume.glocks.end_retention(Name::inode(ino));
    // Who is no member any more has no locks.
    let Ok(lock) = volume.glocks.reserve(Name::iopen(ino)).await else { return };
    // Whoever has come since has the inode's lock, or had it, and waits here to say that he uses it.
    if !volume.refs.tell(ino) {
        lock.give_back(Mode::Unlocked);
    }
}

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
    // Who has withdrawn keeps its locks: what they cover is not in its place, and the others have to recover the journal first.
    match hand_over(volume, &demand).await {
        Ok(()) => demand.done(),
        Err(FsError::Withdrawn) => {}
        Err(error) => volume.disk.health.withdraw(&error),
    }
}

/// Puts everything in its place that a lock covers, and gives it back but for `keep`.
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
        // While operations still run: the kernel may have to wait for one of them.
        recall.taken_back().await;
        let lock = volume.glocks.reserve(name).await?;
        if recall.is_complete() || mutant!(InvalidationNotRechecked) {
            break lock;
        }
    };
    if !is_idle {
        volume.glocks.note_loss(name, keep);
    }
    // Deferred mode conflicts with readers too.
    let keep = if name.as_deferred().is_some() { Mode::Unlocked } else { keep };
    if keep.covers(lock.granted()) {
        return Ok(());
    }
    put_in_place(volume, keep, lock, started).await?;
    if is_idle && name.kind == Kind::Inode {
        // It is of no use without its glock.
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
            // From here on others may take its last name away: those who use it here have to be known.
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
        // Else it is given back when nobody here uses the inode any more.
        Kind::Iopen => {
            if !InodeNo::new(name.number).is_some_and(|ino| volume.refs.are_there(ino)) || mutant!(IopenReleasedInUse) {
                lock.give_back(Mode::Unlocked);
            }
        }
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

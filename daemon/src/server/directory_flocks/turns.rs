//! Moves the turn of a directory between nodes.
//!
//! A node tries the cluster lock. If that fails, it asks all peers to *yield*, and tries again. A queued request would
//! not do, because an open must learn quickly that a program of a peer has the lock. A node that stays blocked repeats
//! this for as long as the directory is open, because it cannot see whether a program is waiting.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fuse::FuseNodeId;
use fuse_mount::coherence::InodeAddress;
use fuse_mount::file_locks::Turn;
use fuse_mount::takeover::{TurnAnswer, TurnRequest};

use super::DirectoryFlocks;
use super::keeper::Blocker;
use super::table::{Directory, Key, Transition};
use crate::server::inquiries::{Inquiry, ask};

const POLL: Duration = Duration::from_millis(1);
/// How long a node waits for a peer that is yielding or restarting.
const YIELD_MAX: Duration = Duration::from_secs(3);
/// How long it tries if no peer admits to the turn. Its holder may have failed.
const UNEXPLAINED_MAX: Duration = Duration::from_millis(300);
/// The pauses of a blocked node between its attempts, which grow while a peer has the lock.
pub(super) const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(200);
/// The first pause after yielding. No program had a lock, so the open descriptions are probably idle.
const RETRY_AFTER_YIELD: Duration = Duration::from_secs(1);
/// The programs that have waited for the blocker get this long to take their lock.
const WAKE_UP: Duration = Duration::from_millis(50);
/// A refusal that no peer has fetched within this time may be outdated.
const REFUSAL_VALID: Duration = Duration::from_millis(50);

impl DirectoryFlocks {
    pub(super) fn with_directory<T>(&self, key: Key, change: impl FnOnce(&mut Directory) -> T) -> Option<T> {
        self.table.lock().directories.get_mut(&key).map(change)
    }

    pub(super) fn transition(&self, key: Key) -> Option<Arc<Transition>> {
        self.with_directory(key, |it| Arc::clone(&it.transition))
    }

    /// Gets the turn or the blocker for a plain open. Returns whether the node had no turn for it.
    pub(super) async fn prepare_open(&self, ticket: u64) -> bool {
        let (key, transition, arrived_at, thread) = {
            let table = &mut *self.table.lock();
            let Some(description) = table.descriptions.get(&ticket).filter(|it| it.is_plain) else { return false };
            let Some(directory) = table.directories.get_mut(&description.key) else { return false };
            if directory.is_free() && !directory.is_yielding {
                directory.make_fresh(ticket);
                return false;
            }
            (description.key, Arc::clone(&directory.transition), description.opened_at, description.thread)
        };
        // The daemon's own calls take no lock, and an unmount may be waiting for them.
        if fuse::proxy::is_own(thread) {
            return false;
        }
        let _transition = transition.mutex.lock().await;
        // Opens that have queued here share one attempt.
        if self.with_directory(key, |it| it.attempted_at.is_none_or(|at| at < arrived_at)) == Some(true) {
            self.acquire(key, RETRY_MIN, false).await;
        }
        self.with_directory(key, |it| it.make_fresh(ticket));
        true
    }

    /// Gets the strongest turn that the peers can yield, and sets the blocker to match. The caller holds the
    /// transition. `retry_after` is when this node would try again. `is_locked`: a program is known to have a lock.
    pub(super) async fn acquire(&self, key: Key, retry_after: Duration, is_locked: bool) {
        let state = self.with_directory(key, |it| {
            it.attempted_at = Some(Instant::now());
            (it.turn.as_ref().map(Turn::is_exclusive), it.stopped.is_some(), it.is_fresh(), it.wanted_until)
        });
        let Some((held, is_stopped, is_fresh, wanted_until)) = state else { return };
        if is_stopped {
            // The holder may have read files while the peer was changing them, so a later turn does not help it.
            if self.block(key, Some(Blocker::Exclusive)).await == Ok(Some(Blocker::Exclusive)) {
                self.resume(key);
            }
        } else if held == Some(true) {
            self.block(key, None).await.ok();
        } else if held.is_some() && is_fresh {
            // The upgrade of a shared turn needs the exclusive blocker, which would fail a program's shared lock.
        } else if held.is_none() || self.step_down(key).await.is_none() {
            if let Some(pause) = wanted_until.checked_duration_since(Instant::now()) {
                self.clock.sleep(pause).await;
            }
            let turn = self.obtain(key, retry_after).await;
            self.install(key, turn, is_locked).await;
        }
        self.tend(key, RETRY_MIN);
    }

    async fn install(&self, key: Key, turn: Option<Turn>, is_locked: bool) {
        let needed = match &turn {
            Some(turn) if turn.is_exclusive() => None,
            Some(_) => Some(Blocker::Shared),
            None => Some(Blocker::Exclusive),
        };
        let result = self.block(key, needed).await;
        let is_safe = needed.is_none() || result == Ok(needed);
        self.with_directory(key, |it| {
            it.turn = turn.filter(|_| is_safe);
            it.kept_until = Instant::now() + WAKE_UP;
        });
        // If the keeper has failed, the directory is left to detection.
        if !is_safe && (result.is_ok() || is_locked) {
            self.stop(key).await;
        }
    }

    /// Asks the peers for the turn, until one of them has a program with a lock.
    pub(super) async fn obtain(&self, key: Key, retry_after: Duration) -> Option<Turn> {
        let retry_ms = u16::try_from(retry_after.as_millis()).unwrap_or(u16::MAX);
        let request = Inquiry::Turn(TurnRequest { node: key.node.0, generation: key.generation, retry_ms });
        let attempts = async {
            let mut explained_at = None;
            loop {
                if let Some(turn) = self.locks.try_turn(key.node, key.generation, true).await {
                    return Some(turn);
                }
                let since = *explained_at.get_or_insert_with(Instant::now);
                let answers = ask::<TurnAnswer>(&self.cluster, &request).await;
                match answers.into_iter().filter_map(|(_, answer)| answer).max() {
                    Some(TurnAnswer::Exclusive) => return None,
                    Some(TurnAnswer::Shared) => match self.locks.try_turn(key.node, key.generation, false).await {
                        Some(turn) => return Some(turn),
                        // The peer's answer can overtake the conversion of its lock.
                        None => self.clock.sleep(POLL).await,
                    },
                    Some(TurnAnswer::Released) => explained_at = None,
                    Some(TurnAnswer::Yielding) => {
                        explained_at = None;
                        self.clock.sleep(POLL).await;
                    }
                    _ if since.elapsed() < UNEXPLAINED_MAX => self.clock.sleep(POLL + since.elapsed() / 2).await,
                    // A silent peer may have delayed the answer of one that has released the turn.
                    _ => return self.locks.try_turn(key.node, key.generation, true).await,
                }
            }
        };
        self.clock.timeout(YIELD_MAX, attempts).await.flatten()
    }

    /// Has the keeper hold the strongest blocker up to `wanted` that the locks of programs allow, and returns it.
    async fn block(&self, key: Key, wanted: Option<Blocker>) -> Result<Option<Blocker>, ()> {
        let address = self.with_directory(key, |it| {
            it.may_be_blocked |= wanted.is_some();
            let (fs, ino) = ((self.fs.major, self.fs.minor), self.inode_of(key));
            let address = InodeAddress { fs, node: it.id.0, ino, generation: key.generation, requester: it.thread };
            it.may_be_blocked.then_some(address)
        });
        let Some(address) = address.flatten() else { return Ok(None) };
        let held = self.keeper.set(address, wanted).await?;
        self.with_directory(key, |it| (it.blocker, it.may_be_blocked) = (held, held.is_some()));
        Ok(held)
    }

    /// Gives up as much of the turn as the locks of programs allow. Returns the reason if some of it remains. The
    /// caller holds the transition.
    async fn step_down(&self, key: Key) -> Option<TurnAnswer> {
        let is_exclusive = self.with_directory(key, |it| {
            it.turn.take_if(|_| it.open == 0);
            it.turn.as_ref().map(Turn::is_exclusive)
        })??;
        match self.block(key, Some(Blocker::Exclusive)).await {
            Ok(Some(Blocker::Exclusive)) => {
                self.with_directory(key, |it| it.turn = None);
                None
            }
            Ok(Some(Blocker::Shared)) => {
                self.with_directory(key, |it| it.turn.as_mut().map(Turn::share));
                Some(TurnAnswer::Shared)
            }
            Ok(None) if !is_exclusive => {
                self.stop(key).await;
                Some(TurnAnswer::Exclusive)
            }
            _ => Some(if is_exclusive { TurnAnswer::Exclusive } else { TurnAnswer::Shared }),
        }
    }

    pub(super) fn answer_peer(&self, request: TurnRequest) -> TurnAnswer {
        let key = Key { node: FuseNodeId(request.node), generation: request.generation };
        let now = Instant::now();
        let answer = self.with_directory(key, |it| {
            if it.turn.is_none() {
                return TurnAnswer::NotHeld;
            }
            if it.open == 0 {
                it.turn = None;
                return TurnAnswer::Released;
            }
            let refusal = it.refusal.take().filter(|(_, at)| now < *at + REFUSAL_VALID).map(|(answer, _)| answer);
            let retry_after = refusal.map(|_| Duration::from_millis(request.retry_ms.into()).min(RETRY_MAX));
            it.wanted_until = it.wanted_until.max(now + retry_after.unwrap_or_default() + RETRY_MIN);
            if let Some(this) = self.this.upgrade().filter(|_| refusal.is_none() && !it.is_yielding) {
                it.is_yielding = true;
                self.clock.spawn(async move { this.yield_turn(key).await });
            }
            refusal.unwrap_or(TurnAnswer::Yielding)
        });
        answer.unwrap_or(TurnAnswer::NotHeld)
    }

    async fn yield_turn(&self, key: Key) {
        let Some(transition) = self.transition(key) else { return };
        let _transition = transition.mutex.lock().await;
        while self.with_directory(key, |it| it.is_fresh()) == Some(true) {
            self.clock.sleep(POLL).await;
        }
        let refusal = self.step_down(key).await;
        self.with_directory(key, |it| {
            it.refusal = refusal.map(|answer| (answer, Instant::now()));
            it.is_yielding = false;
            // An open that has waited meanwhile makes its own attempt.
            it.attempted_at = None;
        });
        if refusal != Some(TurnAnswer::Exclusive) {
            self.tend(key, RETRY_AFTER_YIELD);
        }
    }

    /// Starts the task that regains the turn of a directory, and removes its blocker when it is closed.
    pub(super) fn tend(&self, key: Key, mut pause: Duration) {
        let is_settled = |it: &Directory| it.is_free() || it.open == 0 && !it.may_be_blocked;
        let start = |it: &mut Directory| {
            (!is_settled(it) && !std::mem::replace(&mut it.is_tended, true)).then(|| Arc::clone(&it.transition))
        };
        let Some((this, transition)) = self.this.upgrade().zip(self.with_directory(key, start).flatten()) else {
            return;
        };
        self.clock.spawn(async move {
            let continues = |it: &mut Directory| {
                it.is_tended = !is_settled(it);
                it.is_tended
            };
            while this.is_serving() && this.with_directory(key, continues) == Some(true) {
                this.clock.timeout(pause, transition.closed.notified()).await;
                pause = if pause > RETRY_MAX { RETRY_MIN } else { (pause * 2).min(RETRY_MAX) };
                let _transition = transition.mutex.lock().await;
                // Under the same lock as the next open's choice between a guarded directory and detection.
                let is_closed = |it: &mut Directory| {
                    it.blocker.take_if(|_| it.open == 0);
                    it.turn.take_if(|turn| it.open == 0 && !turn.is_exclusive());
                    it.attempted_at = None;
                    it.open == 0
                };
                if this.with_directory(key, is_closed) == Some(true) {
                    this.block(key, None).await.ok();
                } else {
                    this.acquire(key, pause, false).await;
                }
            }
        });
    }
}

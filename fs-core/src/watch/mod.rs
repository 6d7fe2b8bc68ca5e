//! Records this node's changes of the inodes that a copy has read, and pauses their writers for its last rounds.
//!
//! Invariants
//! * An operation is recorded at its end, and counts as a change for as long as it runs. It may have begun before the
//!   watch did.
//! * A *pause* only helps the copy to finish. The copy is correct without it, so a pause ends on this node's own timer.

pub(crate) mod changes;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, select};
use parking_lot::Mutex;
use roaring::RoaringTreemap;
use tokio::sync::watch;

use self::changes::{Changes, Part};
use crate::types::InodeNo;
use crate::types::env::Env;

/// The longest pause. It bounds the wait of writers, also if the node that makes the copy fails.
pub const PAUSE_MAX: Duration = Duration::from_millis(1500);
/// The most inodes of a watch, and so of a copy. It bounds the memory that a peer's requests can take.
pub const INODES_MAX: usize = 4_000_000;
/// A watch ends when its record takes more memory.
const RECORD_BYTES_MAX: usize = 32 << 20;
/// Peers begin watches, so their number needs a bound too.
const WATCHES_MAX: usize = 64;
/// A watch ends when its copy has sent no request for this long, because a node that fails does not end it.
const IDLE_MAX: Duration = Duration::from_secs(15 * 60);

/// The host's shared mappings, through which programs change files without an operation.
pub trait Mappings: Send + Sync {
    /// Writes back the dirty pages of the selected files. No further page gets dirty until `pause` completes.
    fn write_back<'a>(
        &'a self,
        is_selected: &'a (dyn Fn(InodeNo) -> bool + Sync),
        pause: BoxFuture<'static, ()>,
    ) -> BoxFuture<'a, ()>;
}

/// Why a request about a watch has failed. The copy treats all causes alike, since it can rely on no record then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchError {
    /// The watch has ended, or has never begun.
    Ended,
    /// See [`WATCHES_MAX`].
    TooManyWatches,
    /// See [`INODES_MAX`].
    TooManyInodes,
    /// The host has provided no [`Mappings`], so stores to them cannot be recorded.
    NoMappings,
    /// The pause was ended while the mappings were being written back.
    Resumed,
}

/// The watches on this node, by the number that their copy has chosen.
#[derive(Default)]
pub(crate) struct Watches {
    state: Mutex<State>,
    pub(crate) mappings: OnceLock<Box<dyn Mappings>>,
}

#[derive(Default)]
struct State {
    watches: BTreeMap<u64, Watch>,
    /// The inodes that the running operations change.
    changing: Vec<InodeNo>,
}

impl State {
    fn watch_mut(&mut self, id: u64) -> Result<&mut Watch, WatchError> {
        self.watches.get_mut(&id).ok_or(WatchError::Ended)
    }
}

#[derive(Default)]
struct Watch {
    inodes: RoaringTreemap,
    record: Changes,
    record_bytes: usize,
    last_request: Duration,
    pause: Option<Pause>,
}

struct Pause {
    until: Duration,
    /// Operations wait only once the mappings are written back, which may need a lock that they hold in the kernel.
    blocks_operations: bool,
    /// Dropping it ends the waits.
    waiters: watch::Sender<()>,
}

impl Pause {
    fn begin(env: &dyn Env) -> Self {
        Self { until: env.monotonic() + PAUSE_MAX, blocks_operations: false, waiters: watch::Sender::new(()) }
    }

    /// Completes when the pause is dropped or its time is over.
    fn end(&self, env: &Arc<dyn Env>) -> BoxFuture<'static, ()> {
        let env = Arc::clone(env);
        let until = self.until;
        let mut resumed = self.waiters.subscribe();
        Box::pin(async move {
            select(pin!(resumed.changed()), env.sleep(until.saturating_sub(env.monotonic()))).await;
        })
    }
}

/// A running operation. Dropping it records its changes.
#[must_use]
pub(crate) struct Changing<'a, const N: usize> {
    watches: &'a Watches,
    env: &'a dyn Env,
    parts: [(InodeNo, Part<&'a [u8]>); N],
}

impl<const N: usize> Drop for Changing<'_, N> {
    fn drop(&mut self) {
        let mut state = self.watches.state.lock();
        for (ino, _) in &self.parts {
            if let Some(index) = state.changing.iter().rposition(|other| other == ino) {
                state.changing.swap_remove(index);
            }
        }
        for watch in state.watches.values_mut() {
            for (ino, part) in &self.parts {
                if watch.inodes.contains(ino.get()) {
                    watch.record_bytes += watch.record.add(*ino, part);
                }
            }
        }
        state.watches.retain(|_, watch| watch.record_bytes <= RECORD_BYTES_MAX && !watch.has_expired(self.env));
    }
}

impl Watch {
    fn has_expired(&self, env: &dyn Env) -> bool {
        env.monotonic().saturating_sub(self.last_request) > IDLE_MAX
    }
}

impl Watches {
    /// The end of the pause for which an operation must wait before it changes `parts`. It waits for one pause at most,
    /// however many copies follow each other.
    pub(crate) fn end_of_pause(
        &self,
        env: &Arc<dyn Env>,
        parts: &[(InodeNo, Part<&[u8]>)],
    ) -> Option<BoxFuture<'static, ()>> {
        let state = self.state.lock();
        for watch in state.watches.values() {
            if let Some(pause) = &watch.pause
                && pause.blocks_operations
                && env.monotonic() < pause.until
                && parts.iter().any(|(ino, _)| watch.inodes.contains(ino.get()))
            {
                return Some(pause.end(env));
            }
        }
        None
    }

    /// Begins an operation that changes `parts`.
    pub(crate) fn begin_change<'a, const N: usize>(
        &'a self,
        env: &'a dyn Env,
        parts: [(InodeNo, Part<&'a [u8]>); N],
    ) -> Changing<'a, N> {
        self.state.lock().changing.extend(parts.iter().map(|(ino, _)| ino));
        Changing { watches: self, env, parts }
    }

    /// Stops watching a number that is about to become a new inode, which may be in another tree.
    pub(crate) fn note_reuse(&self, ino: InodeNo) {
        for watch in self.state.lock().watches.values_mut() {
            watch.inodes.remove(ino.get());
        }
    }

    /// Begins an empty watch, which replaces an earlier one with the same `id`.
    pub(crate) fn begin(&self, env: &dyn Env, id: u64) -> Result<(), WatchError> {
        let watches = &mut self.state.lock().watches;
        watches.retain(|other, watch| *other != id && !watch.has_expired(env));
        let watch = Watch { last_request: env.monotonic(), ..Watch::default() };
        if watches.len() >= WATCHES_MAX {
            return Err(WatchError::TooManyWatches);
        }
        watches.insert(id, watch);
        Ok(())
    }

    pub(crate) fn end(&self, id: u64) {
        self.state.lock().watches.remove(&id);
    }

    pub(crate) fn add(&self, env: &dyn Env, id: u64, inodes: &[InodeNo]) -> Result<(), WatchError> {
        let mut state = self.state.lock();
        let watch = state.watch_mut(id)?;
        if watch.inodes.len() > INODES_MAX as u64 {
            return Err(WatchError::TooManyInodes);
        }
        watch.last_request = env.monotonic();
        watch.inodes.extend(inodes.iter().map(|ino| ino.get()));
        Ok(())
    }

    pub(crate) fn remove(&self, id: u64, inodes: &[InodeNo]) -> Result<(), WatchError> {
        self.state.lock().watch_mut(id)?.inodes -= RoaringTreemap::from_iter(inodes.iter().map(|ino| ino.get()));
        Ok(())
    }

    /// Begins a pause unless there has been one since the last `resume`, and records the stores to mappings.
    pub(crate) async fn pause(&self, env: &Arc<dyn Env>, id: u64) -> Result<(), WatchError> {
        let end = {
            let mut state = self.state.lock();
            let watch = state.watch_mut(id)?;
            // An earlier pause keeps its deadline, so that repeated requests cannot prolong the wait of writers.
            let pause = watch.pause.get_or_insert_with(|| Pause::begin(&**env));
            pause.end(env)
        };
        let is_watched =
            |ino: InodeNo| self.state.lock().watches.get(&id).is_some_and(|it| it.inodes.contains(ino.get()));
        let mappings = self.mappings.get().ok_or(WatchError::NoMappings)?;
        mappings.write_back(&is_watched, end).await;

        let mut state = self.state.lock();
        let pause = state.watch_mut(id)?.pause.as_mut().ok_or(WatchError::Resumed)?;
        pause.blocks_operations = true;
        Ok(())
    }

    pub(crate) fn resume(&self, id: u64) -> Result<(), WatchError> {
        self.state.lock().watch_mut(id)?.pause = None;
        Ok(())
    }

    /// Passes the record to `take`, which removes the changes that it reports.
    pub(crate) fn collect<T>(&self, id: u64, take: impl FnOnce(&mut Changes) -> T) -> Result<T, WatchError> {
        let State { watches, changing } = &mut *self.state.lock();
        let watch = watches.get_mut(&id).ok_or(WatchError::Ended)?;
        // An operation that is still running counts as a change. Its parts are recorded at its end.
        for ino in changing.iter().filter(|ino| watch.inodes.contains(ino.get())) {
            watch.record.add(*ino, &Part::<&[u8]>::ATTRIBUTES);
        }
        let taken = take(&mut watch.record);
        // `take` does not say how much memory it has freed, so the count is an upper bound until the record is empty.
        if watch.record.0.is_empty() {
            watch.record_bytes = 0;
        }
        Ok(taken)
    }
}

#[cfg(test)]
mod tests;

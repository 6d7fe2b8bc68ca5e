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
use crate::env::Env;
use crate::types::InodeNo;

/// The longest pause.
pub const PAUSE_MAX: Duration = Duration::from_millis(1500);
/// The most inodes of a watch, and so of a copy.
pub const INODES_MAX: usize = 4_000_000;
/// A watch ends when its record takes more memory.
const RECORD_BYTES_MAX: usize = 32 << 20;
const WATCHES_MAX: usize = 64;
/// A watch ends when its copy has sent no request for this long.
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
    fn end(&self, env: &Arc<dyn Env>) -> BoxFuture<'static, ()> {
        let (env, until, mut resumed) = (Arc::clone(env), self.until, self.waiters.subscribe());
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
        state.watches.retain(|_, watch| {
            for (ino, part) in self.parts.iter().filter(|(ino, _)| watch.inodes.contains(ino.get())) {
                watch.record_bytes += watch.record.add(*ino, part);
            }
            watch.record_bytes <= RECORD_BYTES_MAX && !watch.has_expired(self.env)
        });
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
        self.state.lock().watches.values().find_map(|watch| {
            let pause =
                watch.pause.as_ref().filter(|pause| pause.blocks_operations && env.monotonic() < pause.until)?;
            parts.iter().any(|(ino, _)| watch.inodes.contains(ino.get())).then(|| pause.end(env))
        })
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

    /// Begins an empty watch, in place of an earlier one. `None`: there are too many.
    pub(crate) fn begin(&self, env: &dyn Env, id: u64) -> Option<()> {
        let watches = &mut self.state.lock().watches;
        watches.retain(|other, watch| *other != id && !watch.has_expired(env));
        let watch = Watch { last_request: env.monotonic(), ..Watch::default() };
        (watches.len() < WATCHES_MAX).then(|| drop(watches.insert(id, watch)))
    }

    pub(crate) fn end(&self, id: u64) {
        self.state.lock().watches.remove(&id);
    }

    /// Like the following methods, this returns `None` if the watch has ended.
    pub(crate) fn add(&self, env: &dyn Env, id: u64, inodes: &[InodeNo]) -> Option<()> {
        let mut state = self.state.lock();
        let watch = state.watches.get_mut(&id).filter(|watch| watch.inodes.len() <= INODES_MAX as u64)?;
        watch.last_request = env.monotonic();
        watch.inodes.extend(inodes.iter().map(|ino| ino.get()));
        Some(())
    }

    pub(crate) fn remove(&self, id: u64, inodes: &[InodeNo]) -> Option<()> {
        self.state.lock().watches.get_mut(&id)?.inodes -= RoaringTreemap::from_iter(inodes.iter().map(|ino| ino.get()));
        Some(())
    }

    /// Begins a pause unless there has been one since the last `resume`, and records the stores to mappings.
    pub(crate) async fn pause(&self, env: &Arc<dyn Env>, id: u64) -> Option<()> {
        let new =
            || Pause { until: env.monotonic() + PAUSE_MAX, blocks_operations: false, waiters: watch::Sender::new(()) };
        let end = self.state.lock().watches.get_mut(&id)?.pause.get_or_insert_with(new).end(env);
        let is_watched =
            |ino: InodeNo| self.state.lock().watches.get(&id).is_some_and(|it| it.inodes.contains(ino.get()));
        self.mappings.get()?.write_back(&is_watched, end).await;
        self.state.lock().watches.get_mut(&id)?.pause.as_mut()?.blocks_operations = true;
        Some(())
    }

    pub(crate) fn resume(&self, id: u64) -> Option<()> {
        self.state.lock().watches.get_mut(&id)?.pause = None;
        Some(())
    }

    /// Passes the record to `take`, which removes the changes that it reports.
    pub(crate) fn collect<T>(&self, id: u64, take: impl FnOnce(&mut Changes) -> T) -> Option<T> {
        let State { watches, changing } = &mut *self.state.lock();
        let watch = watches.get_mut(&id)?;
        for ino in changing.iter().filter(|ino| watch.inodes.contains(ino.get())) {
            watch.record.add(*ino, &Part::<&[u8]>::ATTRIBUTES);
        }
        let taken = take(&mut watch.record);
        if watch.record.0.is_empty() {
            watch.record_bytes = 0;
        }
        Some(taken)
    }
}

#[cfg(test)]
mod tests;

//! Ranks glocks by how much nodes contend for them.
//!
//! Invariants
//! * The table has at most [`TRACKED_MAX`] entries. When it is full, the less contended half is dropped, so a scan of
//!   many files does not displace a busy one.
//! * A glock enters the table with a demote request or a slow grant. An uncontended round trip only adds to the totals.
//! * An iopen glock has no entry. It only tells that a node has the inode open, and nodes do not take turns with it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use super::Stopwatch;
use crate::types::InodeNo;
use crate::types::env::Env;
use crate::types::lock::{Kind, Name};

const TRACKED_MAX: usize = 1024;
/// A faster grant is no sign of contention.
const SLOW_GRANT: Duration = Duration::from_millis(1);
/// Time constant of the moving averages.
const WINDOW_SECONDS: f64 = 10.0;
/// A glock without an event for this long is not reported.
const REPORTED_FOR: Duration = Duration::from_secs(60);
/// For the ranking, a demote request counts as this much waiting: it makes a peer wait and may flush the log.
const DEMOTE_COST_SECONDS: f64 = 0.001;

/// The cluster lock traffic of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LockTotals {
    /// Blocking requests to the lock manager that have ended.
    pub requests: u64,
    /// Their total duration, plus `shipped_wait`.
    pub wait: Duration,
    /// Demote requests from peers.
    pub demote_requests: u64,
    /// Requests and shipped calls in flight.
    pub waiting: u64,
    /// The age of the oldest of them.
    pub longest_wait: Duration,
    /// Changes that the holder of a glock has executed for this node.
    pub shipped_changes: u64,
    /// Calls to the holder of a glock that have ended: changes, queries and refused ones.
    pub shipped_calls: u64,
    /// Their total duration.
    pub shipped_wait: Duration,
}

/// One glock, as this node sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct ContendedLock {
    /// The glock.
    pub name: Name,
    /// For an inode: the path below the root by which this node last reached it.
    pub path: Option<Vec<u8>>,
    /// The recent share of time in which this node waited for it, from 0 to 1.
    pub wait_share: f64,
    /// Recent demote requests per second.
    pub demote_rate: f64,
    /// The age of the oldest request or shipped call in flight.
    pub waiting: Option<Duration>,
}

#[derive(Clone, Default)]
struct ContentionEntry {
    /// The time of the last event, to which the averages refer.
    updated: Duration,
    wait_share: f64,
    demote_rate: f64,
    /// Kept here, because the inode may lose its last reference, and so its path, between two uses.
    path: Option<Vec<u8>>,
}

/// The weight that a moving average keeps after `elapsed`.
fn decay(elapsed: Duration) -> f64 {
    (-elapsed.as_secs_f64() / WINDOW_SECONDS).exp()
}

impl ContentionEntry {
    /// The averages at `now`, including a wait that has lasted for `waited`.
    fn at(&self, now: Duration, waited: Duration) -> (f64, f64) {
        let kept = decay(now.saturating_sub(self.updated));
        ((self.wait_share * kept + 1.0 - decay(waited)).min(1.0), self.demote_rate * kept)
    }
}

fn score((wait_share, demote_rate): (f64, f64)) -> f64 {
    wait_share + demote_rate * DEMOTE_COST_SECONDS
}

#[derive(Default)]
struct State {
    totals: LockTotals,
    entries: BTreeMap<Name, ContentionEntry>,
    /// The start of each wait in progress, by its glock and its sequence number.
    waiting: BTreeMap<(Name, u64), Duration>,
    last_sequence: u64,
}

impl State {
    fn oldest_wait(&self, name: Name) -> Option<Duration> {
        self.waiting.range((name, 0)..=(name, u64::MAX)).next().map(|(_, start)| *start)
    }
}

type InodePathFn = Box<dyn Fn(InodeNo) -> Option<Vec<u8>> + Send + Sync>;

#[derive(Default)]
pub(crate) struct ContentionTable {
    clock: Stopwatch,
    path_of: OnceLock<InodePathFn>,
    state: Mutex<State>,
}

impl std::fmt::Debug for ContentionTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Contention").finish_non_exhaustive()
    }
}

/// A lock request or a shipped call in flight. Dropping it records the wait.
pub(crate) struct LockWaitTimer<'a> {
    contention: &'a ContentionTable,
    name: Name,
    sequence: u64,
    is_shipped: bool,
}

impl Drop for LockWaitTimer<'_> {
    fn drop(&mut self) {
        let now = self.contention.clock.now();
        let mut state = self.contention.state.lock();
        let start = state.waiting.remove(&(self.name, self.sequence));
        let waited = start.map_or(Duration::ZERO, |start| now.saturating_sub(start));
        state.totals.wait += waited;
        if self.is_shipped {
            state.totals.shipped_calls += 1;
            state.totals.shipped_wait += waited;
        } else {
            state.totals.requests += 1;
        }
        // A node ships calls only to a contended inode, however fast they are.
        if self.is_shipped || waited >= SLOW_GRANT || state.entries.contains_key(&self.name) {
            self.contention.record(&mut state, self.name, now, waited, 0.0);
        }
    }
}

impl ContentionTable {
    /// The time since the mount began.
    pub(crate) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// `path_of` runs with the table locked.
    pub(crate) fn attach(
        &self,
        env: &Arc<dyn Env>,
        path_of: impl Fn(InodeNo) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) {
        self.clock.attach(env);
        self.path_of.get_or_init(|| Box::new(path_of));
    }

    pub(crate) fn count_shipped_change(&self) {
        self.state.lock().totals.shipped_changes += 1;
    }

    /// Times a request to the lock manager.
    pub(crate) fn wait(&self, name: Name) -> LockWaitTimer<'_> {
        self.start_timer(name, false)
    }

    /// Times a call to the holder of a glock. The program waits for it instead of waiting for the glock.
    pub(crate) fn shipped_call(&self, name: Name) -> LockWaitTimer<'_> {
        self.start_timer(name, true)
    }

    fn start_timer(&self, name: Name, is_shipped: bool) -> LockWaitTimer<'_> {
        let name = if name.kind == Kind::Iopen { Name { kind: Kind::Inode, ..name } } else { name };
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        state.waiting.insert((name, sequence), now);
        LockWaitTimer { contention: self, name, sequence, is_shipped }
    }

    pub(crate) fn demote_requested(&self, name: Name) {
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.totals.demote_requests += 1;
        if name.kind != Kind::Iopen {
            self.record(&mut state, name, now, Duration::ZERO, 1.0);
        }
    }

    fn record(&self, state: &mut State, name: Name, now: Duration, waited: Duration, demote_requests: f64) {
        let is_tracked = state.entries.contains_key(&name);
        if !is_tracked && state.entries.len() >= TRACKED_MAX {
            let mut ranked: Vec<_> =
                state.entries.iter().map(|(name, entry)| (score(entry.at(now, Duration::ZERO)), *name)).collect();
            ranked.sort_by(|a, b| a.0.total_cmp(&b.0));
            for (_, name) in ranked.iter().take(TRACKED_MAX / 2) {
                state.entries.remove(name);
            }
        }
        let entry = state.entries.entry(name).or_default();
        (entry.wait_share, entry.demote_rate) = entry.at(now, waited);
        entry.demote_rate += demote_requests / WINDOW_SECONDS;
        entry.updated = now;
        // A glock that moves only once is not worth the lookup.
        if is_tracked && entry.path.is_none() {
            entry.path = self.path(name);
        }
    }

    pub(crate) fn path(&self, name: Name) -> Option<Vec<u8>> {
        let ino = InodeNo::new(name.number).filter(|_| matches!(name.kind, Kind::Inode | Kind::Iopen))?;
        self.path_of.get()?(ino)
    }

    pub(crate) fn totals(&self) -> LockTotals {
        let now = self.clock.now();
        let state = self.state.lock();
        let longest_wait = state.waiting.values().min().map_or(Duration::ZERO, |start| now.saturating_sub(*start));
        LockTotals { waiting: state.waiting.len() as u64, longest_wait, ..state.totals }
    }

    /// Up to `count` of the glocks that `filter` accepts, the most contended first.
    pub(crate) fn top(&self, count: usize, filter: impl Fn(Name) -> bool) -> Vec<ContendedLock> {
        let now = self.clock.now();
        let state = self.state.lock();
        let untracked = ContentionEntry::default();
        let recent = state.entries.iter().filter(|(_, entry)| now.saturating_sub(entry.updated) < REPORTED_FOR);
        let mut entries: BTreeMap<Name, &ContentionEntry> = recent.map(|(name, entry)| (*name, entry)).collect();
        for ((name, _), _) in state.waiting.iter().filter(|(_, start)| now.saturating_sub(**start) >= SLOW_GRANT) {
            entries.entry(*name).or_insert_with(|| state.entries.get(name).unwrap_or(&untracked));
        }
        let describe = |(name, entry): (Name, &ContentionEntry)| {
            let waiting = state.oldest_wait(name).map(|start| now.saturating_sub(start));
            let (wait_share, demote_rate) = entry.at(now, waiting.unwrap_or_default());
            ContendedLock { name, path: None, wait_share, demote_rate, waiting }
        };
        let mut locks: Vec<_> = entries.into_iter().filter(|(name, _)| filter(*name)).map(describe).collect();
        locks.sort_by(|a, b| score((b.wait_share, b.demote_rate)).total_cmp(&score((a.wait_share, a.demote_rate))));
        locks.truncate(count);
        for lock in &mut locks {
            lock.path = self.path(lock.name).or_else(|| state.entries.get(&lock.name)?.path.clone());
        }
        locks
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::types::Timestamp;

    #[derive(Default)]
    struct FakeEnv {
        now: Mutex<Duration>,
        paths_dropped: AtomicBool,
    }

    impl Env for FakeEnv {
        fn now(&self) -> Timestamp {
            Timestamp::default()
        }
        fn monotonic(&self) -> Duration {
            *self.now.lock()
        }
        fn sleep(&self, _: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
            Box::pin(std::future::pending())
        }
    }

    fn setup() -> (ContentionTable, Arc<FakeEnv>) {
        let (contention, env) = (ContentionTable::default(), Arc::<FakeEnv>::default());
        let path_source = Arc::clone(&env);
        let path_of =
            move |ino| (!path_source.paths_dropped.load(Ordering::Relaxed)).then(|| format!("/{ino}").into_bytes());
        contention.attach(&(Arc::clone(&env) as Arc<dyn Env>), path_of);
        (contention, env)
    }

    const fn inode(number: u64) -> Name {
        Name { kind: Kind::Inode, number }
    }

    #[test]
    fn a_busy_glock_stays_first_and_keeps_its_path_during_a_scan() {
        let (contention, env) = setup();
        for number in 100..20_000 {
            let wait = contention.wait(inode(if number % 50 == 0 { 7 } else { number }));
            *env.now.lock() += Duration::from_millis(2);
            drop(wait);
            contention.demote_requested(inode(number));
        }
        env.paths_dropped.store(true, Ordering::Relaxed);
        let top = contention.top(3, |_| true);
        assert_eq!((top.len(), top[0].name, top[0].path.as_deref()), (3, inode(7), Some(b"/7".as_slice())));
        assert!((0.018..0.022).contains(&top[0].wait_share), "{top:?}");
        assert!(contention.state.lock().entries.len() <= TRACKED_MAX);
        *env.now.lock() += REPORTED_FOR;
        assert_eq!(contention.top(3, |_| true), []);
    }

    #[test]
    fn a_request_in_flight_is_reported_and_a_fast_grant_is_only_counted() {
        let (contention, env) = setup();
        drop(contention.wait(inode(1)));
        let wait = contention.wait(inode(2));
        let waited = Duration::from_secs(100);
        *env.now.lock() += waited;
        let top = contention.top(9, |_| true);
        assert!(matches!(&top[..], [lock] if lock.waiting == Some(waited) && lock.wait_share > 0.99), "{top:?}");
        assert_eq!((contention.totals().waiting, contention.totals().longest_wait), (1, waited));
        drop(wait);
        assert_eq!(contention.totals(), LockTotals { requests: 2, wait: waited, ..LockTotals::default() });
    }

    #[test]
    fn concurrent_shipped_calls_count_as_waits_for_their_glock() {
        let (contention, env) = setup();
        let second = Duration::from_secs(1);
        let first = contention.shipped_call(inode(1));
        *env.now.lock() += second;
        let calls = [first, contention.shipped_call(inode(1))];
        *env.now.lock() += second;
        assert_eq!((contention.totals().waiting, contention.top(9, |_| true)[0].waiting), (2, Some(2 * second)));
        drop(calls);
        let wait = 3 * second;
        assert_eq!(
            contention.totals(),
            LockTotals { wait, shipped_calls: 2, shipped_wait: wait, ..Default::default() }
        );
    }

    #[test]
    fn an_iopen_glock_has_no_entry_of_its_own() {
        let (contention, env) = setup();
        contention.demote_requested(Name { kind: Kind::Iopen, number: 1 });
        let _wait = contention.wait(Name { kind: Kind::Iopen, number: 2 });
        *env.now.lock() += SLOW_GRANT;
        assert_eq!(Vec::from_iter(contention.top(9, |_| true).iter().map(|lock| lock.name)), [inode(2)]);
    }
}

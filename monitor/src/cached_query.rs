//! Caches the result of a query that may hang, and limits the time that callers wait for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Runs a query on a thread of its own, at most one at a time, and shares the result between its callers.
pub struct CachedQuery<T> {
    shared: Arc<Shared<T>>,
    max_age: Duration,
    timeout: Duration,
}

struct Shared<T> {
    query: Box<dyn Fn() -> T + Send + Sync>,
    state: Mutex<State<T>>,
    finished: Condvar,
}

struct State<T> {
    last: Option<(Instant, T)>,
    running_since: Option<Instant>,
}

impl<T: Clone + Send + 'static> CachedQuery<T> {
    /// A result is reused for `max_age`. Callers wait until `timeout` after the start of the query.
    pub fn new(max_age: Duration, timeout: Duration, query: impl Fn() -> T + Send + Sync + 'static) -> Self {
        let state = Mutex::new(State { last: None, running_since: None });
        Self { shared: Arc::new(Shared { query: Box::new(query), state, finished: Condvar::new() }), max_age, timeout }
    }

    /// Starts the query, unless it is running or its result is fresh.
    pub(crate) fn refresh(&self) {
        let mut state = self.shared.state.lock();
        if state.running_since.is_some() || state.last.as_ref().is_some_and(|(at, _)| at.elapsed() < self.max_age) {
            return;
        }
        let shared = Arc::clone(&self.shared);
        let spawned = std::thread::Builder::new().spawn(move || {
            let value = (shared.query)();
            *shared.state.lock() = State { last: Some((Instant::now(), value)), running_since: None };
            shared.finished.notify_all();
        });
        match spawned {
            Ok(_) => state.running_since = Some(Instant::now()),
            Err(_) => state.last = None,
        }
    }

    /// A fresh result; `None` if the query has timed out.
    #[must_use]
    pub fn get(&self) -> Option<T> {
        self.refresh();
        self.finish()
    }

    /// As [`Self::get`] after an earlier [`Self::refresh`]. It starts no second query, whose time would add to the wait.
    pub(crate) fn finish(&self) -> Option<T> {
        let (is_fresh, value) = self.wait()?;
        is_fresh.then_some(value)
    }

    /// As [`Self::finish`], but returns the last result if the query has timed out.
    pub(crate) fn finish_or_last(&self) -> Option<T> {
        Some(self.wait()?.1)
    }

    fn wait(&self) -> Option<(bool, T)> {
        let mut state = self.shared.state.lock();
        let running = state.running_since;
        if let Some(start) = running {
            self.shared.finished.wait_while_until(
                &mut state,
                |state| state.running_since == running,
                start + self.timeout,
            );
        }
        let is_fresh = running.is_none() || state.running_since != running;
        state.last.as_ref().map(|(_, value)| (is_fresh, value.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn concurrent_callers_share_one_query() {
        let calls = AtomicU32::new(0);
        let cached = CachedQuery::new(LONG, LONG, move || calls.fetch_add(1, Ordering::Relaxed));
        std::thread::scope(|scope| (0..20).for_each(|_| _ = scope.spawn(|| assert_eq!(cached.get(), Some(0)))));
    }

    #[test]
    fn a_hung_query_times_out_and_is_not_started_again() {
        let (sender, receiver) = mpsc::channel();
        let (receiver, calls) = (Mutex::new(receiver), Arc::new(AtomicU32::new(0)));
        let counted = Arc::clone(&calls);
        let cached = CachedQuery::new(Duration::ZERO, Duration::from_millis(20), move || {
            counted.fetch_add(1, Ordering::Relaxed);
            receiver.lock().recv().ok()
        });
        let get_or_last = || {
            cached.refresh();
            cached.finish_or_last()
        };
        assert_eq!((cached.get(), get_or_last()), (None, None));
        sender.send(1).unwrap();
        while get_or_last().is_none() {}
        while cached.get().is_some() {}
        assert_eq!((cached.get(), get_or_last()), (None, Some(Some(1))));
        assert!(calls.load(Ordering::Relaxed) <= 2);
    }
}

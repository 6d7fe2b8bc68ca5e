//! Decides which thread reads the next request, in a variant of the leader/followers pattern.
//!
//! Only the holder of the *read token* reads, so requests are seen in the kernel's order. Waking a thread costs more
//! than serving a cached request. The thread that has served one therefore takes the token again, and the other threads
//! sleep. One of them, the *watcher*, takes a token that has been free for too long, so a slow request cannot stall the
//! mount.
//!
//! Invariants:
//! * While the token is free and a thread sleeps, there is a watcher or a thread has been woken.
//! * No timer runs while the mount is idle.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// A request waits for at most twice this long behind a thread that is still serving an earlier one. On a busy
/// machine, each wakeup of the watcher preempts the reader or its caller.
const WATCH_INTERVAL: Duration = Duration::from_millis(2);

/// The read token of a group of threads. Its holder has exclusive use of a `T`.
#[derive(Debug)]
pub(super) struct ReadToken<T> {
    state: Mutex<State<T>>,
    woken: Condvar,
}

#[derive(Debug)]
struct State<T> {
    /// Present while the token is free.
    free: Option<T>,
    /// How often the token has been taken.
    taken: u64,
    has_watcher: bool,
    /// The next thread that wakes takes the token if it is free.
    is_offered: bool,
    sleeping: usize,
}

/// Holds the token. Dropping it wakes another thread to take over, unless `expect_return` was called.
#[derive(Debug)]
pub(super) struct ReadTokenGuard<'a, T> {
    token: &'a ReadToken<T>,
    value: Option<T>,
    wakes_successor: bool,
}

impl<T> ReadToken<T> {
    pub(super) const fn new(value: T) -> Self {
        let state = State { free: Some(value), taken: 0, has_watcher: false, is_offered: false, sleeping: 0 };
        Self { state: Mutex::new(state), woken: Condvar::new() }
    }

    /// Waits for the token.
    pub(super) fn take(&self) -> ReadTokenGuard<'_, T> {
        let mut state = self.state.lock();
        let mut may_take = true;
        let mut is_idle = false;
        while state.free.is_none() || !may_take {
            let taken = state.taken;
            state.sleeping += 1;
            if state.has_watcher || is_idle {
                self.woken.wait(&mut state);
                may_take = state.is_offered;
                is_idle = false;
            } else {
                state.has_watcher = true;
                let has_expired = self.woken.wait_for(&mut state, WATCH_INTERVAL).timed_out();
                state.has_watcher = false;
                let is_unchanged = has_expired && state.taken == taken;
                may_take = state.is_offered || is_unchanged;
                is_idle = is_unchanged && state.free.is_none();
            }
            state.sleeping -= 1;
        }
        self.grant(&mut state)
    }

    /// Takes the token if it is free.
    pub(super) fn try_take(&self) -> Option<ReadTokenGuard<'_, T>> {
        let mut state = self.state.lock();
        state.free.is_some().then(|| self.grant(&mut state))
    }

    fn grant(&self, state: &mut State<T>) -> ReadTokenGuard<'_, T> {
        state.taken += 1;
        state.is_offered = false;
        ReadTokenGuard { token: self, value: state.free.take(), wakes_successor: true }
    }
}

impl<T> ReadTokenGuard<'_, T> {
    /// The value that the token protects.
    pub(super) const fn value(&mut self) -> Option<&mut T> {
        self.value.as_mut()
    }

    /// The number of threads that wait for the token.
    pub(super) fn sleeping(&self) -> usize {
        self.token.state.lock().sleeping
    }

    /// Declares that this thread will take the token again soon, so that dropping the guard wakes no successor.
    pub(super) const fn expect_return(&mut self) {
        self.wakes_successor = false;
    }
}

impl<T> Drop for ReadTokenGuard<'_, T> {
    fn drop(&mut self) {
        let mut state = self.token.state.lock();
        state.free = self.value.take();
        state.is_offered = self.wakes_successor;
        if self.wakes_successor || !state.has_watcher {
            drop(state);
            self.token.woken.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Each thread takes the token once and never returns for it, although it calls `expect_return`.
    #[test]
    fn token_passes_on_if_its_last_holder_does_not_return() {
        let (token, (had_token, order)) = (ReadToken::new(0), mpsc::channel());
        std::thread::scope(|scope| {
            let mut first = token.take();
            for _ in 0..4 {
                scope.spawn(|| {
                    let mut guard = token.take();
                    let count = guard.value().unwrap();
                    *count += 1;
                    had_token.send(*count).unwrap();
                    guard.expect_return();
                });
            }
            // While the token stays held, the watcher stops its timer.
            let is_idle = |state: &State<_>| state.sleeping == 4 && !state.has_watcher;
            while !is_idle(&token.state.lock()) {
                std::thread::sleep(WATCH_INTERVAL);
            }
            assert!(order.try_recv().is_err());
            first.expect_return();
        });
        assert_eq!(order.try_iter().collect::<Vec<_>>(), [1, 2, 3, 4]);
    }
}

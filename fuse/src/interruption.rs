//! Tracks the requests in flight: how long each has waited, and whether the kernel has sent an INTERRUPT for it.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use fs_core::types::fast::HashMap;
use parking_lot::Mutex;
use support::latency::Latency;

use super::FuseNodeId;
use super::accounting::{Accounting, Interval};
use super::signals::is_dying;

/// The requests in flight of a session, with their interruptions, counts and latencies. All its threads share this.
#[derive(Debug, Default)]
pub struct InFlightRequests {
    requests: Mutex<HashMap<u64, State>>,
    counts: Mutex<HashMap<&'static str, u64>>,
    latencies: Mutex<HashMap<&'static str, Latency>>,
    accounting: Accounting,
}

/// A summary of a request, for status reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestSummary {
    /// The name of the FUSE opcode.
    pub call: &'static str,
    /// The inode, or the parent directory if the request names an entry.
    pub node: FuseNodeId,
    /// The requesting thread; 0 for the kernel itself, or for a thread outside the daemon's PID namespace.
    pub pid: u32,
}

#[derive(Debug)]
struct State {
    summary: RequestSummary,
    since: Instant,
    interrupted: bool,
    /// The session has ended, so no process gets the reply.
    abandoned: bool,
    /// The process must not wait any longer, and gets ETIMEDOUT instead of EINTR.
    is_timed_out: bool,
    /// An operation may wait for several things at once.
    wakers: Vec<Waker>,
}

impl InFlightRequests {
    /// Registers a request that has arrived.
    pub(crate) fn begin(&self, unique: u64, summary: RequestSummary) {
        let since = Instant::now();
        let state =
            State { summary, since, interrupted: false, abandoned: false, is_timed_out: false, wakers: Vec::new() };
        self.requests.lock().insert(unique, state);
        *self.counts.lock().entry(summary.call).or_default() += 1;
    }

    /// How many requests have arrived, by opcode name.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.counts.lock().clone().into_iter().collect()
    }

    /// The requests that have been in flight for at least `least`, longest first.
    #[must_use]
    pub fn waiting(&self, least: Duration) -> Vec<(RequestSummary, Duration)> {
        let mut waiting = Vec::from_iter(self.waiting_by_id(least).into_iter().map(|(_, summary, age)| (summary, age)));
        waiting.sort_by_key(|(_, waited)| std::cmp::Reverse(*waited));
        waiting
    }

    /// Removes a request just before its reply, and records its latency and the file data that it has moved. Returns
    /// whether it has timed out.
    pub(crate) fn end(&self, unique: u64, data_bytes: u64) -> bool {
        let Some(state) = self.requests.lock().remove(&unique) else { return false };
        let now = Instant::now();
        self.latencies.lock().entry(state.summary.call).or_default().record(now - state.since);
        self.accounting.record(state.summary, state.since, now, data_bytes);
        state.is_timed_out
    }

    /// Begins to count the requests of each program afresh. Returns the previous interval, unless that has expired.
    pub fn begin_interval(&self, now: Instant) -> Option<Interval> {
        let mut previous = self.accounting.begin_interval(now)?;
        let in_flight = Vec::from_iter(self.requests.lock().values().map(|state| (state.summary, state.since)));
        for (request, since) in in_flight {
            previous.add_in_flight(request, since, now);
        }
        Some(previous)
    }

    /// As [`Self::waiting`], with the ID of each request and in no order.
    pub fn waiting_by_id(&self, least: Duration) -> Vec<(u64, RequestSummary, Duration)> {
        let requests = self.requests.lock();
        let all = requests.iter().map(|(unique, state)| (*unique, state.summary, state.since.elapsed()));
        all.filter(|(.., waited)| *waited >= least).collect()
    }

    /// Ends the waits of a request as if its process had been killed. If that makes it fail, the error is ETIMEDOUT.
    pub fn time_out(&self, unique: u64) {
        if let Some(state) = self.requests.lock().get_mut(&unique) {
            state.is_timed_out = true;
        }
        self.interrupt(unique);
    }

    /// The latencies of the completed requests, by opcode name.
    pub fn latencies(&self) -> BTreeMap<&'static str, Latency> {
        self.latencies.lock().clone().into_iter().collect()
    }

    /// Marks a request as interrupted, and wakes its operation. Returns false if the request is not in flight.
    pub(crate) fn interrupt(&self, unique: u64) -> bool {
        let wakers = match self.requests.lock().get_mut(&unique) {
            Some(state) => {
                state.interrupted = true;
                std::mem::take(&mut state.wakers)
            }
            None => return false,
        };
        for waker in wakers {
            waker.wake();
        }
        true
    }

    /// Interrupts all requests for good, because the session has ended. The writeback of mappings is exempt, since its
    /// data should still reach the disk.
    pub(crate) fn abandon(&self) {
        let mut wakers = Vec::new();
        for state in
            self.requests.lock().values_mut().filter(|state| state.summary.pid != 0 || state.summary.call != "WRITE")
        {
            state.interrupted = true;
            state.abandoned = true;
            wakers.append(&mut state.wakers);
        }
        for waker in wakers {
            waker.wake();
        }
    }
}

/// Lets an operation see whether a signal has interrupted its process. The operation decides how to react. Its future
/// is never dropped early, because it must finish a change that it has begun.
#[derive(Debug, Clone)]
pub struct Interruption {
    requests: Arc<InFlightRequests>,
    unique: u64,
    /// The requesting thread; 0 if it is not visible from the daemon's PID namespace.
    pub pid: u32,
}

impl Interruption {
    pub(crate) fn of(requests: &Arc<InFlightRequests>, unique: u64, pid: u32) -> Self {
        Self { requests: Arc::clone(requests), unique, pid }
    }

    /// An `Interruption` that never occurs, for a request that cannot be interrupted.
    #[must_use]
    pub(crate) fn never() -> Self {
        Self { requests: Arc::default(), unique: 0, pid: 0 }
    }

    /// Whether the reply is no longer needed: a signal is killing the process, the request has timed out, or the
    /// session has ended. A process handles any other signal after the reply.
    #[must_use]
    pub fn is_final(&self) -> bool {
        let requests = self.requests.requests.lock();
        let flags = |state: &State| (state.interrupted, state.abandoned || state.is_timed_out);
        let (is_interrupted, is_abandoned) = requests.get(&self.unique).map_or((false, false), flags);
        drop(requests);
        is_abandoned || (is_interrupted && is_dying(self.pid))
    }

    /// Whether the request has been interrupted, by any signal or by the end of the session.
    #[must_use]
    pub fn is_interrupted(&self) -> bool {
        self.requests.requests.lock().get(&self.unique).is_some_and(|state| state.interrupted)
    }

    /// Waits for the interruption.
    pub fn wait(&self) -> impl Future<Output = ()> + Send + '_ {
        std::future::poll_fn(|context| match self.requests.requests.lock().get_mut(&self.unique) {
            Some(state) if state.interrupted => Poll::Ready(()),
            Some(state) => {
                if !state.wakers.iter().any(|waker| waker.will_wake(context.waker())) {
                    state.wakers.push(context.waker().clone());
                }
                Poll::Pending
            }
            // The request has its reply, so it cannot be interrupted.
            None => Poll::Pending,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupt_wakes_all_waiters_of_its_request() {
        let requests = Arc::new(InFlightRequests::default());
        let summary = RequestSummary { call: "WRITE", node: FuseNodeId::ROOT, pid: 3 };
        requests.begin(4, summary);
        assert_eq!(requests.waiting(Duration::ZERO).first().unwrap().0, summary);
        assert_eq!(requests.waiting(Duration::from_secs(3600)), []);
        let interruption = Interruption::of(&requests, 4, std::process::id());
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let wait = || {
            let interruption = interruption.clone();
            runtime.spawn(async move { interruption.wait().await })
        };
        let (one, other) = (wait(), wait());
        assert!(!interruption.is_interrupted());
        assert!(!requests.interrupt(6), "another request");
        assert!(requests.interrupt(4));
        runtime.block_on(async { (one.await.unwrap(), other.await.unwrap()) });
        assert!(interruption.is_interrupted() && !interruption.is_final());
        let unseen = Interruption { pid: 0, ..interruption };
        assert!(unseen.is_final());
        requests.end(4, 0);
        assert!(!requests.interrupt(4), "it has been answered");
    }
    #[test]
    fn session_end_abandons_all_requests_except_writeback() {
        let requests = Arc::new(InFlightRequests::default());
        let (process, kernel) = ((1, std::process::id()), (2, 0));
        for (unique, pid) in [process, kernel] {
            requests.begin(unique, RequestSummary { call: "WRITE", node: FuseNodeId::ROOT, pid });
        }
        let is_final = |(unique, pid)| Interruption::of(&requests, unique, pid).is_final();
        assert!(!is_final(process));
        requests.abandon();
        assert!(is_final(process) && !is_final(kernel));
    }
}

//! Requests under way: how long each has waited, and whether its process has given up.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use fs_core::types::fast::HashMap;
use parking_lot::Mutex;

use super::NodeId;
use super::latency::Latency;
use super::patience::is_dying;

/// Requests under way, and whether their process has been interrupted. Shared by all threads of a session.
#[derive(Debug, Default)]
pub struct UnderWay {
    requests: Mutex<HashMap<u64, State>>,
    counts: Mutex<HashMap<&'static str, u64>>,
    latencies: Mutex<HashMap<&'static str, Latency>>,
}

/// A request, as people know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wish {
    /// What the protocol calls it.
    pub call: &'static str,
    /// The inode, or the directory of a name.
    pub node: NodeId,
    /// The thread that waits; 0: the kernel itself, or it is not to be seen from here.
    pub pid: u32,
}

#[derive(Debug)]
struct State {
    wish: Wish,
    since: Instant,
    interrupted: bool,
    /// Nobody gets the answer, whatever becomes of the process.
    abandoned: bool,
    /// An operation may wait for several things at once.
    waiting: Vec<Waker>,
}

impl UnderWay {
    /// A request has arrived.
    pub(super) fn begin(&self, unique: u64, wish: Wish) {
        let state = State { wish, since: Instant::now(), interrupted: false, abandoned: false, waiting: Vec::new() };
        self.requests.lock().insert(unique, state);
        *self.counts.lock().entry(wish.call).or_default() += 1;
    }

    /// How many requests have arrived, by opcode name.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.counts.lock().clone().into_iter().collect()
    }

    /// What has waited for longer than `least`, longest first.
    #[must_use]
    pub fn waiting(&self, least: Duration) -> Vec<(Wish, Duration)> {
        let requests = self.requests.lock();
        let mut waiting: Vec<_> = requests.values().map(|state| (state.wish, state.since.elapsed())).collect();
        drop(requests);
        waiting.retain(|(_, waited)| *waited >= least);
        waiting.sort_by_key(|(_, waited)| std::cmp::Reverse(*waited));
        waiting
    }

    /// It is being answered.
    pub(super) fn end(&self, unique: u64) {
        let Some(state) = self.requests.lock().remove(&unique) else { return };
        let latency = state.since.elapsed();
        self.latencies.lock().entry(state.wish.call).or_default().record(latency);
    }

    /// The latencies of the answered requests, by opcode name.
    pub(crate) fn latencies(&self) -> BTreeMap<&'static str, Latency> {
        self.latencies.lock().clone().into_iter().collect()
    }

    /// The process that waits for the request has been interrupted. False if no such request is known.
    pub(super) fn interrupt(&self, unique: u64) -> bool {
        let waiting = match self.requests.lock().get_mut(&unique) {
            Some(state) => {
                state.interrupted = true;
                std::mem::take(&mut state.waiting)
            }
            None => return false,
        };
        waiting.into_iter().for_each(Waker::wake);
        true
    }

    /// The mount is gone, and nobody gets an answer any more. What the kernel writes by itself, out of mappings, is still worth writing.
    pub(super) fn abandon(&self) {
        let mut waiting = Vec::new();
        for state in self.requests.lock().values_mut().filter(|state| state.wish.pid != 0 || state.wish.call != "WRITE")
        {
            (state.interrupted, state.abandoned) = (true, true);
            waiting.append(&mut state.waiting);
        }
        waiting.into_iter().for_each(Waker::wake);
    }
}

/// Tells an operation whether the process that waits for it has been interrupted. The operation decides what that means:
/// it is never dropped on the way, because what it has begun must be finished.
#[derive(Debug, Clone)]
pub struct Interruption {
    requests: Arc<UnderWay>,
    unique: u64,
    /// The thread that waits; 0: it is not to be seen from here.
    pub(super) pid: u32,
}

impl Interruption {
    pub(super) fn of(requests: &Arc<UnderWay>, unique: u64, pid: u32) -> Self {
        Self { requests: Arc::clone(requests), unique, pid }
    }

    /// The interruption of a request that cannot be interrupted.
    #[must_use]
    pub fn never() -> Self {
        Self { requests: Arc::default(), unique: 0, pid: 0 }
    }

    /// Whether nobody waits for the request any more: its process is about to end. Any other signal is handled after the answer.
    #[must_use]
    pub fn is_final(&self) -> bool {
        let requests = self.requests.requests.lock();
        let (has_come, is_abandoned) =
            requests.get(&self.unique).map_or((false, false), |state| (state.interrupted, state.abandoned));
        drop(requests);
        is_abandoned || (has_come && is_dying(self.pid))
    }

    /// Whether it has been interrupted.
    #[must_use]
    pub fn has_come(&self) -> bool {
        self.requests.requests.lock().get(&self.unique).is_some_and(|state| state.interrupted)
    }

    /// Waits for the interruption.
    pub fn wait(&self) -> impl Future<Output = ()> + Send + '_ {
        std::future::poll_fn(|context| match self.requests.requests.lock().get_mut(&self.unique) {
            Some(state) if state.interrupted => Poll::Ready(()),
            Some(state) => {
                if !state.waiting.iter().any(|waiting| waiting.will_wake(context.waker())) {
                    state.waiting.push(context.waker().clone());
                }
                Poll::Pending
            }
            // Answered already: nobody is left to be interrupted.
            None => Poll::Pending,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_waits_is_woken_and_sees_it() {
        let requests = Arc::new(UnderWay::default());
        let wish = Wish { call: "WRITE", node: NodeId::ROOT, pid: 3 };
        requests.begin(4, wish);
        assert_eq!(requests.waiting(Duration::ZERO).first().unwrap().0, wish);
        assert_eq!(requests.waiting(Duration::from_secs(3600)), []);
        let interruption = Interruption::of(&requests, 4, std::process::id());
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let wait = || {
            let interruption = interruption.clone();
            runtime.spawn(async move { interruption.wait().await })
        };
        let (one, other) = (wait(), wait());
        assert!(!interruption.has_come());
        assert!(!requests.interrupt(6), "another request");
        assert!(requests.interrupt(4));
        runtime.block_on(async { (one.await.unwrap(), other.await.unwrap()) });
        assert!(interruption.has_come() && !interruption.is_final());
        let unseen = Interruption { pid: 0, ..interruption };
        assert!(unseen.is_final());
        requests.end(4);
        assert!(!requests.interrupt(4), "it has been answered");
    }
    #[test]
    fn when_the_mount_is_gone_only_the_kernels_own_requests_go_on() {
        let requests = Arc::new(UnderWay::default());
        let (process, kernel) = ((1, std::process::id()), (2, 0));
        for (unique, pid) in [process, kernel] {
            requests.begin(unique, Wish { call: "WRITE", node: NodeId::ROOT, pid });
        }
        let is_final = |(unique, pid)| Interruption::of(&requests, unique, pid).is_final();
        assert!(!is_final(process));
        requests.abandon();
        assert!(is_final(process) && !is_final(kernel));
    }
}

//! Adds up the requests of each program, for `lunfs top` and the status page.
//!
//! Invariants
//! * Nothing is counted unless a client has asked within [`INTERVAL_MAX`], so an unobserved mount pays one atomic load
//!   per request.
//! * An interval identifies at most [`THREADS_MAX`] threads, which bounds both its memory and its reads of `/proc`.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use support::proc;

use super::{FuseNodeId, RequestSummary};

/// Clients ask every second. Figures over a longer time than this would not describe the present.
const INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Identifying a thread takes about 15 µs, so this many cost under 2 % of one CPU in an interval of a second.
const THREADS_MAX: usize = 1024;

/// The requests without a thread: the writeback of mappings, and those from outside the daemon's PID namespace.
const KERNEL: &str = "(kernel)";
/// The threads beyond [`THREADS_MAX`], and those that have exited before the reply to an asynchronous request.
const OTHER: &str = "(other)";

/// The name of a program, and the ID of the user that runs it.
pub type ProgramKey = (Arc<str>, Option<u32>);

/// The process of a thread.
#[derive(Debug, Clone)]
struct Identity {
    key: ProgramKey,
    process: Option<u32>,
}

impl Identity {
    fn placeholder(name: &str) -> Self {
        Self { key: (name.into(), None), process: None }
    }

    /// Threads often have names of their own, such as `worker`, so this takes the name of the main thread.
    fn of(thread: u32) -> Self {
        if thread == 0 {
            return Self::placeholder(KERNEL);
        }
        let Some(process) = proc::main_thread(thread) else { return Self::placeholder(OTHER) };
        let Ok(name) = proc::bytes(process, "comm") else { return Self::placeholder(OTHER) };
        let user = proc::path(process, "").metadata().ok().map(|directory| directory.uid());
        Self { key: (String::from_utf8_lossy(name.trim_ascii_end()).into(), user), process: Some(process) }
    }
}

/// The time that a program has spent in one kind of request.
#[derive(Debug)]
pub struct CallTime {
    pub call: &'static str,
    pub time: Duration,
    /// The winners of a weighted majority vote, which needs no memory per file. If one process has spent more than half
    /// of `time` on one inode, these name both.
    pub process: Option<u32>,
    pub node: FuseNodeId,
    lead: Duration,
}

impl CallTime {
    fn add(&mut self, process: Option<u32>, node: FuseNodeId, time: Duration) {
        self.time += time;
        if process == self.process && node == self.node {
            self.lead += time;
            return;
        }
        if time > self.lead {
            self.process = process;
            self.node = node;
        }
        self.lead = self.lead.abs_diff(time);
    }
}

/// The requests of the processes of one name and user.
#[derive(Debug, Default)]
pub struct Account {
    pub requests: u64,
    pub bytes: u64,
    pub calls: Vec<CallTime>,
}

/// The accounts of one interval.
#[derive(Debug)]
pub struct Interval {
    began: Instant,
    /// Each interval identifies its threads again, because exec(2) changes a name and IDs are reused.
    threads: HashMap<u32, Identity>,
    pub programs: HashMap<ProgramKey, Account>,
}

impl Interval {
    /// `None` if the caller must read the identity from `/proc`.
    fn identity(&self, thread: u32) -> Option<Identity> {
        match self.threads.get(&thread) {
            None if self.threads.len() >= THREADS_MAX => Some(Identity::placeholder(OTHER)),
            known => known.cloned(),
        }
    }

    /// Adds the part of the time from `since` to `until` that lies in this interval.
    fn add_time(
        &mut self,
        request: RequestSummary,
        identity: Identity,
        since: Instant,
        until: Instant,
    ) -> &mut Account {
        if self.threads.len() < THREADS_MAX {
            self.threads.entry(request.pid).or_insert_with(|| identity.clone());
        }
        let Identity { key, process } = identity;
        let RequestSummary { call, node, .. } = request;
        let time = until.saturating_duration_since(since.max(self.began));
        let account = self.programs.entry(key).or_default();
        match account.calls.iter_mut().find(|it| it.call == call) {
            Some(known) => known.add(process, node, time),
            None => account.calls.push(CallTime { call, time, process, node, lead: time }),
        }
        account
    }

    /// Adds the time of a request that was still in flight at the end of the interval, so that a hung program shows.
    pub(crate) fn add_in_flight(&mut self, request: RequestSummary, since: Instant, ended: Instant) {
        if since < ended && is_counted(request) {
            let identity = self.identity(request.pid).unwrap_or_else(|| Identity::of(request.pid));
            self.add_time(request, identity, since, ended);
        }
    }
}

/// No process waits for a RELEASE, and the kernel names none in it. A probe belongs to the request that waits for it.
fn is_counted(request: RequestSummary) -> bool {
    !matches!(request.call, "RELEASE" | "RELEASEDIR") && !crate::proxy::is_worker(request.pid)
}

#[derive(Debug, Default)]
pub(crate) struct Accounting {
    /// Whether `interval` is present.
    is_counting: AtomicBool,
    interval: Mutex<Option<Interval>>,
}

impl Accounting {
    /// Counts a request that has moved `bytes` of file data. Called before its reply, while its thread still exists.
    pub(crate) fn record(&self, request: RequestSummary, since: Instant, now: Instant, bytes: u64) {
        if !self.is_counting.load(Ordering::Relaxed) || !is_counted(request) {
            return;
        }
        let mut current = self.interval.lock();
        let Some(interval) = current.as_ref().filter(|it| now.saturating_duration_since(it.began) < INTERVAL_MAX)
        else {
            *current = None;
            self.is_counting.store(false, Ordering::Relaxed);
            return;
        };
        let identity = match interval.identity(request.pid) {
            Some(known) => known,
            None => parking_lot::MutexGuard::unlocked(&mut current, || Identity::of(request.pid)),
        };
        if let Some(interval) = current.as_mut() {
            let account = interval.add_time(request, identity, since, now);
            account.requests += 1;
            account.bytes = account.bytes.saturating_add(bytes);
        }
    }

    /// Begins an interval, and returns the previous one unless that has expired.
    pub(crate) fn begin_interval(&self, now: Instant) -> Option<Interval> {
        let mut current = self.interval.lock();
        self.is_counting.store(true, Ordering::Relaxed);
        let previous = current.replace(Interval { began: now, threads: HashMap::new(), programs: HashMap::new() });
        previous.filter(|it| now.saturating_duration_since(it.began) < INTERVAL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn write(node: u64, pid: u32) -> RequestSummary {
        RequestSummary { call: "WRITE", node: FuseNodeId(node), pid }
    }

    #[test]
    fn a_thread_counts_for_its_process_and_the_file_with_most_of_the_time_is_named() {
        let (accounting, start) = (Accounting::default(), Instant::now());
        accounting.begin_interval(start);
        let work = || {
            let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
            for node in 100..200 {
                accounting.record(write(7, thread), start, start + 3 * MS, 10);
                accounting.record(write(node, thread), start, start + 2 * MS, 10);
            }
        };
        std::thread::scope(|scope| _ = std::thread::Builder::new().name("worker".into()).spawn_scoped(scope, work));
        let interval = accounting.begin_interval(start + MS).unwrap();
        let name = proc::text("self", "comm").unwrap().trim_end().into();
        let account = &interval.programs[&(name, Some(rustix::process::geteuid().as_raw()))];
        assert_eq!((account.requests, account.bytes), (200, 2000));
        let CallTime { time, process, node, .. } = account.calls[0];
        assert_eq!((time, process, node), (500 * MS, Some(std::process::id()), FuseNodeId(7)));
    }

    #[test]
    fn a_long_request_counts_once_in_each_interval() {
        let (accounting, start) = (Accounting::default(), Instant::now());
        accounting.begin_interval(start + MS);
        let mut first = accounting.begin_interval(start + 5 * MS).unwrap();
        first.add_in_flight(write(7, 0), start, start + 5 * MS);
        accounting.record(write(7, 0), start, start + 7 * MS, 0);
        let second = accounting.begin_interval(start + 9 * MS).unwrap();
        let kernel = (KERNEL.into(), None);
        let figures = [first, second].map(|it| (it.programs[&kernel].requests, it.programs[&kernel].calls[0].time));
        assert_eq!(figures, [(0, 4 * MS), (1, 2 * MS)]);
    }

    #[test]
    fn memory_is_bounded_and_counting_ends_without_a_client() {
        let (accounting, start) = (Accounting::default(), Instant::now());
        accounting.begin_interval(start);
        (1..100_000).for_each(|thread| accounting.record(write(thread.into(), thread), start, start, 1));
        let interval = accounting.begin_interval(start).unwrap();
        assert!(interval.threads.len() == THREADS_MAX && interval.programs.len() <= THREADS_MAX + 1);
        assert_eq!(interval.programs.values().map(|it| it.requests).sum::<u64>(), 99_999);
        accounting.record(write(1, 0), start, start + INTERVAL_MAX, 1);
        assert!(!accounting.is_counting.load(Ordering::Relaxed) && accounting.interval.lock().is_none());
    }
}

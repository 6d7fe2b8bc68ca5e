//! Rates, from two readings of the counters.

use std::collections::BTreeMap;
use std::time::Duration;

use control::activity::{Activity, BLOCKING_LOCK_REQUEST, NodeCounters};
use serde::Serialize;

/// The activity of this node in one interval. Counts are per second.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Sample {
    /// The end of the interval, in milliseconds since 1970.
    pub time_ms: u64,
    /// File data read.
    pub read_bytes: f64,
    /// File data written.
    pub written_bytes: f64,
    /// FUSE requests.
    pub requests: f64,
    /// Their mean latency; `None` if there were none.
    pub request_seconds: Option<f64>,
    /// The mean latency of device requests; `None` if there were none.
    pub disk_seconds: Option<f64>,
    /// Device cache flushes.
    pub flushes: f64,
    /// Glock requests to the lock manager.
    pub lock_requests: f64,
    /// Demote requests from peers.
    pub demote_requests: f64,
    /// FUSE requests by opcode.
    #[serde(skip)]
    pub operations: BTreeMap<String, f64>,
}

fn per_second(before: u64, after: u64, elapsed: Duration) -> f64 {
    after.saturating_sub(before) as f64 / elapsed.as_secs_f64().max(0.001)
}

fn mean(before: (u64, f64), after: (u64, f64)) -> Option<f64> {
    (after.0 > before.0).then(|| (after.1 - before.1).max(0.0) / (after.0 - before.0) as f64)
}

fn sum(parts: impl Iterator<Item = (u64, f64)>) -> (u64, f64) {
    parts.fold((0, 0.0), |sum, part| (sum.0.saturating_add(part.0), sum.1 + part.1))
}

impl Sample {
    /// `None` if the daemon was replaced between the readings.
    pub(crate) fn between(before: &Activity, after: &Activity, elapsed: Duration, time_ms: u64) -> Option<Self> {
        if before.pid != after.pid || before.uptime_seconds > after.uptime_seconds {
            return None;
        }
        let rate = |of: &dyn Fn(&Activity) -> u64| per_second(of(before), of(after), elapsed);
        let requests = |activity: &Activity| {
            let timed = activity.requests.iter().filter(|(operation, _)| *operation != BLOCKING_LOCK_REQUEST);
            sum(timed.map(|(_, latency)| (latency.count(), latency.seconds)))
        };
        let disk = |activity: &Activity| sum(activity.disk.values().map(|io| (io.requests, io.seconds)));
        let operation = |name: &String| {
            (name.clone(), rate(&|activity| activity.requests.get(name).map_or(0, |latency| latency.count())))
        };
        Some(Self {
            time_ms,
            read_bytes: rate(&|activity| activity.file_read_bytes),
            written_bytes: rate(&|activity| activity.file_written_bytes),
            requests: rate(&|activity| requests(activity).0),
            request_seconds: mean(requests(before), requests(after)),
            disk_seconds: mean(disk(before), disk(after)),
            flushes: rate(&|activity| activity.disk.get("flush").map_or(0, |io| io.requests)),
            lock_requests: rate(&|activity| activity.lock_requests),
            demote_requests: rate(&|activity| activity.demote_requests),
            operations: after.requests.keys().map(operation).collect(),
        })
    }
}

/// The activity of any node in one interval, per second.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct NodeRates {
    /// Slot and generation.
    pub id: String,
    /// File data read.
    pub read_bytes: f64,
    /// File data written.
    pub written_bytes: f64,
    /// Device cache flushes.
    pub flushes: f64,
    /// Seconds spent waiting for glocks; above 1 if several requests wait at once.
    pub lock_wait: f64,
    /// Demote requests from peers.
    pub demote_requests: f64,
}

/// The sums of the [`NodeRates`] of all nodes in one interval.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct ClusterSample {
    /// The end of the interval, in milliseconds since 1970.
    pub time_ms: u64,
    pub read_bytes: f64,
    pub written_bytes: f64,
    pub flushes: f64,
    pub demote_requests: f64,
}

impl ClusterSample {
    pub(crate) fn of(nodes: &[NodeRates], time_ms: u64) -> Self {
        let sum = |of: fn(&NodeRates) -> f64| nodes.iter().map(of).sum();
        Self {
            time_ms,
            read_bytes: sum(|node| node.read_bytes),
            written_bytes: sum(|node| node.written_bytes),
            flushes: sum(|node| node.flushes),
            demote_requests: sum(|node| node.demote_requests),
        }
    }
}

impl NodeRates {
    pub(crate) fn between(before: &[NodeCounters], after: &[NodeCounters], elapsed: Duration) -> Vec<Self> {
        let rates = |after: &NodeCounters| {
            let before = before.iter().find(|before| before.id == after.id)?;
            let rate = |of: fn(&NodeCounters) -> u64| per_second(of(before), of(after), elapsed);
            Some(Self {
                id: after.id.clone(),
                read_bytes: rate(|node| node.file_read_bytes),
                written_bytes: rate(|node| node.file_written_bytes),
                flushes: rate(|node| node.flushes),
                lock_wait: rate(|node| node.lock_wait_us) / 1e6,
                demote_requests: rate(|node| node.demote_requests),
            })
        };
        after.iter().filter_map(rates).collect()
    }
}

#[cfg(test)]
mod tests {
    use control::activity::Latency;

    use super::*;

    fn activity(pid: u32, writes: u64, seconds: f64) -> Activity {
        let latency = |seconds| Latency { seconds, buckets: vec![writes] };
        let requests = [("WRITE".to_owned(), latency(seconds)), ("SETLKW".to_owned(), latency(seconds * 1000.0))];
        Activity { pid, file_written_bytes: writes * 100, requests: requests.into(), ..Activity::default() }
    }

    #[test]
    fn rates_leave_out_blocking_file_locks_and_a_new_daemon() {
        let between = |pid| Sample::between(&activity(1, 10, 1.0), &activity(pid, 30, 6.0), Duration::from_secs(2), 0);
        let sample = between(1).unwrap();
        assert_eq!((sample.requests, sample.written_bytes, sample.operations["WRITE"]), (10.0, 1000.0, 10.0));
        assert_eq!((sample.request_seconds, sample.disk_seconds), (Some(0.25), None));
        assert_eq!(between(2), None);
    }
}

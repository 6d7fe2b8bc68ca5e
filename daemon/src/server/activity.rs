//! Serves the monitoring commands of the control socket. No reply waits for a glock or the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use control::activity::{
    Activity, BLOCKING_LOCK_REQUEST, ContendedLock, Contention, DiskIo, Holder, NodeCounters, Waiter,
};
use control::{LINE_MAX_BYTES, NodeState, NodeStatus};
use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Mode, Name};
use fs_core::stats::Io;
use fuse::InFlightRequests;
use futures_util::future::join_all;
use node::runtime::ClusterHandle;
use serde::Serialize;

use super::inquiries::{self, Inquiry};

const LOCKS_MAX: usize = 20;
/// A node that has waited for a smaller share of the time is not listed as a waiter.
const WAIT_SHARE_MIN: f64 = 0.005;
/// The bytes of a reply's line that are reserved for the JSON around the result.
const ENVELOPE_BYTES: u64 = 100;

pub(super) fn activity(fs: &Fs, requests: &InFlightRequests) -> Activity {
    let stats = fs.stats();
    let disk = [("read", stats.io.reads), ("write", stats.io.writes), ("flush", stats.io.flushes)];
    let disk_io = |(kind, io): (&str, Io)| {
        (kind.to_owned(), DiskIo { requests: io.requests, bytes: io.bytes, seconds: io.time.as_secs_f64() })
    };
    let mut pending = requests.waiting(Duration::ZERO);
    pending.retain(|(request, _)| request.call != BLOCKING_LOCK_REQUEST);
    Activity {
        pid: std::process::id(),
        uptime_seconds: stats.uptime.as_secs_f64(),
        file_read_bytes: stats.io.file_read_bytes,
        file_written_bytes: stats.io.file_written_bytes,
        disk: disk.map(disk_io).into(),
        lock_requests: stats.locks.requests,
        lock_wait_seconds: stats.locks.wait.as_secs_f64(),
        locks_pending: stats.locks.waiting,
        longest_lock_wait_seconds: stats.locks.longest_wait.as_secs_f64(),
        demote_requests: stats.locks.demote_requests,
        requests: requests.latencies().into_iter().map(|(call, latency)| (call.to_owned(), latency)).collect(),
        requests_pending: pending.len() as u64,
        longest_request_seconds: pending.first().map_or(0.0, |(_, age)| age.as_secs_f64()),
    }
}

/// Combines this node's table of contended glocks with the top entries of each peer. Paths are prefixed with
/// `mount_point`, and omitted if that is `None`.
pub(super) async fn contention(
    fs: &Arc<Fs>,
    cluster: &ClusterHandle,
    inode: Option<u64>,
    mount_point: Option<&Path>,
) -> Contention {
    let nodes = cluster.report(fs).await;
    let Some(local) = nodes.nodes.iter().find(|node| node.is_asked) else { return Contention::default() };
    let only = inode.map(|number| Name { kind: Kind::Inode, number });
    let is_selected = |name: Name| only.is_none_or(|only| only == name);
    let mut locks: BTreeMap<Name, ContendedLock> = only.map(|name| (name, blank_entry(fs, name))).into_iter().collect();
    let mut paths = BTreeMap::new();

    for lock in fs.contended_locks(LOCKS_MAX, is_selected) {
        let waiters = waiter(local, lock.wait_share, lock.waiting).into_iter().collect();
        locks.insert(lock.name, ContendedLock { demote_rate: lock.demote_rate, waiters, ..blank_entry(fs, lock.name) });
        paths.extend(lock.path.map(|path| (lock.name, path)));
    }
    let mut counters = vec![local_counters(fs, local)];
    let peers =
        nodes.nodes.iter().filter(|node| !node.is_asked && node.is_reachable && node.state == NodeState::Member);
    let replies = join_all(peers.map(async |node| Some((node, fs.peer_stats(node.journal?).await?)))).await;
    for (node, peer) in replies.into_iter().flatten() {
        for wait in peer.waits.iter().filter(|wait| is_selected(wait.name)) {
            if let Some(waiter) = waiter(node, wait.wait_share, wait.waiting) {
                locks.entry(wait.name).or_insert_with(|| blank_entry(fs, wait.name)).waiters.push(waiter);
            }
        }
        counters.push(NodeCounters {
            id: node.id.clone(),
            file_read_bytes: peer.file_read_bytes,
            file_written_bytes: peer.file_written_bytes,
            flushes: peer.flushes,
            lock_wait_us: u64::try_from(peer.lock_wait.as_micros()).unwrap_or(u64::MAX),
            demote_requests: peer.demote_requests,
        });
    }

    let mut ranked: Vec<(Name, ContendedLock)> =
        locks.into_iter().filter(|(_, lock)| only.is_some() || is_notable(lock)).collect();
    let rank = |lock: &ContendedLock| (lock.waiters.iter().map(|waiter| waiter.share).sum::<f64>(), lock.demote_rate);
    ranked.sort_by(|(_, a), (_, b)| rank(b).0.total_cmp(&rank(a).0).then(rank(b).1.total_cmp(&rank(a).1)));
    let describe = async |(name, mut lock): (Name, ContendedLock)| {
        let path = paths.get(&name).cloned().or_else(|| fs.path_of_lock(name));
        lock.path = mount_point.zip(path).map(|(mount_point, path)| full_path(mount_point, &path));
        lock.holders = holders(fs, local, name).await;
        lock.waiters.sort_by(|a, b| b.share.total_cmp(&a.share));
        lock
    };
    let mut locks = join_all(ranked.into_iter().take(LOCKS_MAX).map(describe)).await;
    if let Some(mount_point) = mount_point {
        add_paths_of_peers(cluster, &mut locks, mount_point).await;
    }
    let mut reply = Contention { locks, nodes: counters };
    while exceeds_line(&reply) && !reply.locks.is_empty() {
        reply.locks.pop();
    }
    reply
}

/// Whether a result is too long for the line of a reply.
pub(super) fn exceeds_line(result: &impl Serialize) -> bool {
    serde_json::to_vec(result).is_ok_and(|line| line.len() as u64 + ENVELOPE_BYTES > LINE_MAX_BYTES)
}

/// Names the files that only peers have looked up.
async fn add_paths_of_peers(cluster: &ClusterHandle, locks: &mut [ContendedLock], mount_point: &Path) {
    let lacks_path = |lock: &ContendedLock| lock.kind == "inode" && lock.path.is_none();
    let inodes: BTreeSet<u64> = locks.iter().filter(|lock| lacks_path(lock)).map(|lock| lock.number).collect();
    if inodes.is_empty() {
        return;
    }
    let replies = inquiries::ask::<BTreeMap<u64, String>>(cluster, &Inquiry::Paths { inodes }).await;
    let paths: BTreeMap<u64, String> = replies.into_iter().filter_map(|(_, paths)| paths).flatten().collect();
    for lock in locks.iter_mut().filter(|lock| lacks_path(lock)) {
        lock.path = paths.get(&lock.number).map(|path| full_path(mount_point, path.as_bytes()));
    }
}

/// A glock that has moved only a few times, and without delay, is not contended.
fn is_notable(lock: &ContendedLock) -> bool {
    !lock.waiters.is_empty() || lock.demote_rate > 0.5
}

fn blank_entry(fs: &Fs, name: Name) -> ContendedLock {
    let kind = match name.kind {
        Kind::Inode | Kind::Iopen => fs.system_file_of_lock(name).unwrap_or("inode"),
        Kind::Rgrp => "resource group",
        Kind::Journal => "journal",
        Kind::Quota => "quota",
        Kind::NonDisk if name == Name::MOUNT => "mount lock",
        Kind::NonDisk if name == Name::RENAME => "rename lock",
        Kind::NonDisk if name == Name::IN_USE || name == Name::SUPERBLOCK => "superblock lock",
        Kind::NonDisk => "node lock",
    };
    let holders = Vec::new();
    let waiters = Vec::new();
    ContendedLock { kind: kind.to_owned(), number: name.number, path: None, demote_rate: 0.0, holders, waiters }
}

fn waiter(node: &NodeStatus, share: f64, waiting: Option<Duration>) -> Option<Waiter> {
    let waiting_ms = waiting.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    (share >= WAIT_SHARE_MIN).then(|| Waiter { node: node.name.clone(), share, waiting_ms })
}

async fn holders(fs: &Fs, local: &NodeStatus, name: Name) -> Vec<Holder> {
    let peers = fs.lock_holders(name).await;
    let mode = fs.lock_mode(name);
    let own = (mode != Mode::Unlocked).then(|| Holder { node: local.name.clone(), mode: Some(mode.to_string()) });
    // The glock may have moved here since the peers were listed.
    let peers = peers.into_iter().filter(|_| mode != Mode::Exclusive).map(|node| Holder { node, mode: None });
    own.into_iter().chain(peers).collect()
}

fn local_counters(fs: &Fs, local: &NodeStatus) -> NodeCounters {
    let stats = fs.stats();
    NodeCounters {
        id: local.id.clone(),
        file_read_bytes: stats.io.file_read_bytes,
        file_written_bytes: stats.io.file_written_bytes,
        flushes: stats.io.flushes.requests,
        lock_wait_us: u64::try_from(stats.locks.wait.as_micros()).unwrap_or(u64::MAX),
        demote_requests: stats.locks.demote_requests,
    }
}

pub(super) fn full_path(mount_point: &Path, path: &[u8]) -> String {
    let below = String::from_utf8_lossy(path);
    mount_point.join(below.trim_start_matches('/')).to_string_lossy().into_owned()
}

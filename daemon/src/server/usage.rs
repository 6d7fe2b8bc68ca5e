//! Measures the busiest programs and the disk requests of this node, and gathers those of its peers. No reply waits for
//! a glock or the disk.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use control::usage::{DiskUsage, Program, Usage};
use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Name};
use fs_core::stats::Io;
use fuse::accounting::{Account, ProgramKey};
use fuse::{FuseNodeId, InFlightRequests};
use node::runtime::ClusterHandle;
use parking_lot::Mutex;

use super::activity::{exceeds_line, full_path};
use super::inquiries::{self, Inquiry};
use super::scrub::ScrubRunner;

/// All clients within this time get the same figures, so that several of them do not shorten the interval.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// More than a terminal shows. With [`inquiries::shorten`], this many fit into a message to a peer.
const PROGRAMS_MAX: usize = 24;

/// The end of the latest interval.
struct Reading {
    time: Instant,
    disk: Io,
    /// What a running scrub has read.
    scrubbed_bytes: Option<u64>,
    usage: Usage,
}

/// Holds no strong reference, because the cluster node keeps a copy.
#[derive(Clone)]
pub(crate) struct UsageMeter {
    fs: Weak<Fs>,
    requests: Weak<InFlightRequests>,
    scrubber: Weak<ScrubRunner>,
    latest: Arc<Mutex<Option<Reading>>>,
}

impl UsageMeter {
    pub(super) fn new(fs: &Arc<Fs>, requests: &Arc<InFlightRequests>, scrubber: &Arc<ScrubRunner>) -> Self {
        Self {
            fs: Arc::downgrade(fs),
            requests: Arc::downgrade(requests),
            scrubber: Arc::downgrade(scrubber),
            latest: Arc::default(),
        }
    }

    /// The usage of all nodes. Paths are prefixed with `mount_point`; without one, all names are omitted.
    pub(super) async fn all(&self, cluster: Option<&ClusterHandle>, mount_point: Option<&Path>) -> Usage {
        let (name, id) = cluster.map(ClusterHandle::identity).unwrap_or_default();
        let mut replies = vec![(name, Some(self.own(id)))];
        if let Some(cluster) = cluster {
            replies.extend(inquiries::ask(cluster, &Inquiry::Usage).await);
        }
        let mut all = Usage::default();
        for (node, reply) in replies {
            let Some(usage) = reply else {
                all.unanswered.push(node);
                continue;
            };
            all.disks.extend(usage.disks.into_iter().take(1));
            for mut program in usage.programs {
                program.node.clone_from(&node);
                program.path = mount_point.zip(program.path).map(|(point, path)| full_path(point, path.as_bytes()));
                all.programs.push(program);
            }
        }
        all.keep_busiest(PROGRAMS_MAX);
        if mount_point.is_none() {
            all.hide_names();
        }
        while exceeds_line(&all) && !all.programs.is_empty() {
            all.programs.pop();
        }
        all
    }

    /// The usage of this node, whose slot and generation are `id`. Its paths start at the root of the volume, and its
    /// programs name no node.
    pub(super) fn own(&self, id: String) -> Usage {
        let (Some(fs), Some(requests)) = (self.fs.upgrade(), self.requests.upgrade()) else { return Usage::default() };
        let mut latest = self.latest.lock();
        if let Some(reading) = latest.as_ref().filter(|reading| reading.time.elapsed() < INTERVAL_MIN) {
            return reading.usage.clone();
        }
        let scrubbed_bytes = self.scrubber.upgrade().and_then(|scrubber| scrubber.read_bytes());
        let mut reading =
            Reading { time: Instant::now(), disk: disk_totals(&fs), scrubbed_bytes, usage: Usage::default() };
        if let (Some(interval), Some(previous)) = (requests.begin_interval(reading.time), latest.as_ref()) {
            let seconds = (reading.time - previous.time).as_secs_f64();
            let usage = &mut reading.usage;
            usage.disks.push(disk_usage(id, previous.disk, reading.disk, seconds));
            usage.programs = interval.programs.iter().map(|(name, it)| program(&fs, name, it, seconds)).collect();
            if let Some(bytes) = scrubbed_bytes {
                let read = bytes.saturating_sub(previous.scrubbed_bytes.unwrap_or(0));
                // A scrub runs inside the daemon, so without its row the node's programs would seem to cause its load.
                let (name, call) = (Some("(scrub)".to_owned()), "READ".to_owned());
                let (bytes, inode) = (read as f64 / seconds, fs.root().get());
                usage.programs.push(Program { name, call, bytes, inode, ..Program::default() });
            }
            usage.keep_busiest(PROGRAMS_MAX);
            for program in &mut usage.programs {
                let path = fs.path_of_lock(Name { kind: Kind::Inode, number: program.inode });
                program.path = path.as_deref().map(inquiries::shorten);
            }
        }
        latest.insert(reading).usage.clone()
    }
}

fn disk_totals(fs: &Fs) -> Io {
    let io = fs.stats().io;
    let kinds = [io.reads, io.writes, io.flushes];
    Io {
        requests: kinds.iter().map(|it| it.requests).sum(),
        bytes: kinds.iter().map(|it| it.bytes).sum(),
        time: kinds.iter().map(|it| it.time).sum(),
    }
}

fn disk_usage(id: String, before: Io, after: Io, seconds: f64) -> DiskUsage {
    let requests = after.requests.saturating_sub(before.requests) as f64;
    let latency = (requests > 0.0).then(|| after.time.saturating_sub(before.time).as_secs_f64() / requests);
    DiskUsage { id, requests: requests / seconds, seconds: latency }
}

fn program(fs: &Fs, (name, user): &ProgramKey, account: &Account, seconds: f64) -> Program {
    let mut program = Program {
        name: Some(name.to_string()),
        user: user.map(|id| id.to_string()),
        requests: account.requests as f64 / seconds,
        bytes: account.bytes as f64 / seconds,
        wait: account.calls.iter().map(|call| call.time.as_secs_f64()).sum::<f64>() / seconds,
        ..Program::default()
    };
    if let Some(longest) = account.calls.iter().max_by_key(|call| call.time) {
        longest.call.clone_into(&mut program.call);
        program.process = longest.process;
        program.inode = if longest.node == FuseNodeId::ROOT { fs.root().get() } else { longest.node.0 };
    }
    program
}

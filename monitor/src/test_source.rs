//! A source with fixed data, for the tests of the views.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use control::activity::{Activity, ContendedLock, Contention, Holder, Latency, Waiter};
use control::faults::Faults;
use control::quotas::QuotaUsage;
use control::roster::Roster;
use control::symptoms::Symptoms;
use control::usage::{Program, Usage};

use crate::snapshot::{Event, Health, Node, Source, Space, Status};

#[derive(Default)]
pub(crate) struct TestSource {
    pub(crate) health: Health,
    pub(crate) status_queries: Arc<AtomicU32>,
}

impl Source for TestSource {
    fn mount_point(&self) -> String {
        "/m".to_owned()
    }

    fn status(&self) -> Status {
        self.status_queries.fetch_add(1, Ordering::Relaxed);
        let node = Node {
            name: "x\"} 1".to_owned(),
            id: "0.1".to_owned(),
            state: "member",
            local: true,
            reachable: true,
            heartbeat_age_ms: 5,
            addresses: Vec::new(),
        };
        Status {
            health: self.health,
            summary: "1 node".to_owned(),
            epoch: Some(1),
            nodes: vec![node],
            ..Status::default()
        }
    }

    fn space(&self) -> Option<Space> {
        Some(Space { label: String::new(), size_bytes: 100, free_bytes: 50, inodes_used: 1 })
    }

    fn activity(&self) -> Option<Activity> {
        let requests = [("READ".to_owned(), Latency { seconds: 0.5, buckets: vec![1, 2] })].into();
        Some(Activity { requests, ..Activity::default() })
    }

    fn contention(&self) -> Option<Contention> {
        let lock = ContendedLock {
            kind: "inode".to_owned(),
            number: 7,
            path: Some("/secret".to_owned()),
            demote_rate: 12.0,
            holders: vec![Holder { node: "a".to_owned(), mode: Some("EX".to_owned()) }],
            waiters: vec![Waiter { node: "b".to_owned(), share: 0.5, waiting_ms: Some(2500) }],
        };
        Some(Contention { locks: vec![lock], nodes: Vec::new() })
    }

    fn node_counters(&self) -> Option<Vec<control::activity::NodeCounters>> {
        None
    }

    fn usage(&self) -> Option<Usage> {
        let program = Program {
            name: Some("secret-program".to_owned()),
            user: Some("secret-u".to_owned()),
            process: Some(41),
            path: Some("/secret".to_owned()),
            ..Program::default()
        };
        Some(Usage { programs: vec![program], ..Usage::default() })
    }

    fn faults(&self) -> Option<Faults> {
        None
    }

    fn symptoms(&self) -> Option<Symptoms> {
        None
    }

    fn quotas(&self) -> Option<Vec<QuotaUsage>> {
        None
    }

    fn roster(&self) -> Option<Roster> {
        None
    }

    fn readiness(&self) -> Result<BTreeMap<String, bool>, String> {
        Err("this node runs no services".to_owned())
    }

    fn events(&self) -> Option<Vec<Event>> {
        None
    }
}

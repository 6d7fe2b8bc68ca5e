//! Runs the placement of several nodes against a model lock, with outdated views and random faults.

use std::collections::VecDeque;

use cluster::id::Tick;
use dlm::NodeId;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use crate::catalog::{Catalog, Change};
use crate::definition::{Definition, Program};
use crate::placement::{Action, Candidate, FAILURES_MAX, Placement, Situation};
use crate::status::{Cause, Entry, Phase};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const COUNT: usize = NAMES.len();

#[derive(Default)]
struct Node {
    placement: Placement,
    is_down: bool,
    is_draining: bool,
    has_supervisor: bool,
    is_stop_ordered: bool,
    /// The last status that it has read of each node.
    view: [(bool, Entry); COUNT],
}

struct Cluster {
    nodes: [Node; COUNT],
    /// The head holds the lock.
    queue: VecDeque<usize>,
    catalog: Catalog,
    now: Tick,
    starts: usize,
}

#[derive(Debug, Clone)]
enum Event {
    Step(usize),
    Poll(usize, usize),
    Progress(usize),
    Fail(usize),
    Crash(usize),
    Return(usize),
    Drain(usize),
    Move(usize),
    Disable,
    Enable,
}

fn id(node: usize) -> NodeId {
    NodeId { slot: node.try_into().unwrap(), generation: 1 }
}

impl Cluster {
    fn new(nodes: &[&str], failback: bool) -> Self {
        let definition = Definition {
            name: "web".to_owned(),
            nodes: nodes.iter().map(ToString::to_string).collect(),
            addresses: Vec::new(),
            failback,
            check: None,
            program: Program::Unit("web".to_owned()),
        };
        let catalog = Catalog::default().with(&Change::Add(definition)).unwrap();
        Self { nodes: Default::default(), queue: VecDeque::new(), catalog, now: Tick(0), starts: 0 }
    }

    fn apply(&mut self, event: &Event) {
        let name = || "web".to_owned();
        match *event {
            Event::Step(index) => self.step(index),
            Event::Poll(index, peer) => {
                let seen = &self.nodes[peer];
                self.nodes[index].view[peer] = (!seen.is_down && !seen.is_draining, seen.placement.entry());
            }
            Event::Progress(index) | Event::Fail(index) if self.nodes[index].has_supervisor => {
                let (node, failure) = (&mut self.nodes[index], matches!(event, Event::Fail(_)).then_some(Cause::Exit));
                if node.is_stop_ordered || failure.is_some() {
                    node.has_supervisor = false;
                    node.placement.on_end(failure, self.now);
                } else {
                    node.placement.on_ready();
                }
            }
            Event::Progress(_) | Event::Fail(_) => {}
            Event::Crash(index) => {
                self.nodes[index] = Node { is_down: true, ..Node::default() };
                self.queue.retain(|queued| *queued != index);
            }
            Event::Return(index) => (self.nodes[index].is_down, self.nodes[index].is_draining) = (false, false),
            Event::Drain(index) => self.nodes[index].is_draining = true,
            Event::Move(index) => self.change(&Change::Move { name: name(), node: NAMES[index].to_owned() }),
            Event::Disable => self.change(&Change::Disable(name())),
            Event::Enable => self.change(&Change::Enable(name())),
        }
    }

    fn change(&mut self, change: &Change) {
        if let Ok(catalog) = self.catalog.with(change) {
            self.catalog = catalog;
        }
    }

    fn step(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let candidate =
            |(peer, (is_available, entry))| Candidate { id: id(peer), name: NAMES[peer], is_available, entry };
        let peers: Vec<_> =
            node.view.into_iter().enumerate().filter(|(peer, _)| *peer != index).map(candidate).collect();
        for _ in 0..10 {
            let is_granted = self.queue.front() == Some(&index);
            let is_available = !node.is_down && !node.is_draining;
            let service = self.catalog.services.first().filter(|_| is_available);
            let (name, now) = (NAMES[index], self.now);
            let situation = Situation { service, id: id(index), name, is_available, peers: &peers, is_granted, now };
            match node.placement.step(&situation) {
                None => return,
                Some(Action::Request) => self.queue.push_back(index),
                Some(Action::Release) => {
                    assert!(!node.has_supervisor, "released the lock of a live service");
                    self.queue.retain(|queued| *queued != index);
                }
                Some(Action::Start) => {
                    assert!(is_granted && !node.has_supervisor && service.unwrap().definition.allows(name));
                    (node.has_supervisor, node.is_stop_ordered) = (true, false);
                    self.starts += 1;
                }
                Some(Action::Stop) => node.is_stop_ordered = true,
            }
        }
        panic!("the steps do not end");
    }

    /// Runs for four seconds without faults, and returns the owner.
    fn settle(&mut self) -> Option<&'static str> {
        for _ in 0..20 {
            self.now.0 += 200_000;
            for node in 0..COUNT {
                (0..COUNT).for_each(|peer| self.apply(&Event::Poll(node, peer)));
                self.apply(&Event::Step(node));
                self.apply(&Event::Progress(node));
            }
        }
        (0..COUNT).find(|node| self.nodes[*node].placement.entry().phase == Phase::Running).map(|node| NAMES[node])
    }

    fn after(&mut self, event: &Event) -> Option<&'static str> {
        self.apply(event);
        self.settle()
    }
}

#[test]
fn a_returning_node_gets_the_service_only_with_failback_and_a_higher_priority() {
    for (nodes, failback, expected) in [(&NAMES[..], true, "a"), (&NAMES[..], false, "b"), (&[][..], true, "b")] {
        let mut cluster = Cluster::new(nodes, failback);
        assert_eq!(cluster.settle(), Some("a"));
        assert_eq!(cluster.after(&Event::Crash(0)), Some("b"));
        assert_eq!(cluster.after(&Event::Return(0)), Some(expected));
        assert_eq!(cluster.after(&Event::Move(3)), Some("d"));
        assert!(cluster.after(&Event::Crash(3)).is_some());
        assert_eq!(cluster.after(&Event::Return(3)) == Some("d"), failback);
    }
}

#[test]
fn a_node_that_gave_up_tries_again_only_as_the_last_resort() {
    let mut cluster = Cluster::new(&["a", "b"], true);
    cluster.settle();
    for _ in 1..FAILURES_MAX {
        assert_eq!(cluster.after(&Event::Fail(0)), Some("a"));
    }
    assert_eq!(cluster.after(&Event::Fail(0)), Some("b"));
    assert_eq!(cluster.after(&Event::Crash(1)), None);
    assert_eq!(cluster.after(&Event::Return(1)), Some("b"));
    cluster.now.0 += 60_000_000;
    assert_eq!(cluster.settle(), Some("b"));
    assert_eq!(cluster.after(&Event::Crash(1)), Some("a"));
}

#[test]
fn failures_far_apart_do_not_relocate_the_service() {
    let mut cluster = Cluster::new(&NAMES, true);
    cluster.settle();
    for _ in 0..2 * FAILURES_MAX {
        cluster.now.0 += 400_000_000;
        assert_eq!(cluster.after(&Event::Fail(0)), Some("a"));
    }
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        10 => (0..COUNT).prop_map(Event::Step),
        10 => (0..COUNT, 0..COUNT).prop_map(|(node, peer)| Event::Poll(node, peer)),
        5 => (0..COUNT).prop_map(Event::Progress),
        2 => (0..COUNT).prop_map(Event::Fail),
        1 => (0..COUNT).prop_map(Event::Crash),
        3 => (0..COUNT).prop_map(Event::Return),
        1 => (0..COUNT).prop_map(Event::Drain),
        1 => (0..COUNT).prop_map(Event::Move),
        1 => prop_oneof![Just(Event::Disable), Just(Event::Enable)],
    ]
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn any_history_has_one_instance_and_settles_on_the_best_node(
        nodes in prop::sample::subsequence(&NAMES[..], 0..=COUNT).prop_shuffle(),
        failback: bool,
        events in prop::collection::vec(event(), 0..200),
    ) {
        let mut cluster = Cluster::new(&nodes, failback);
        for event in &events {
            cluster.now.0 += 50_000;
            cluster.apply(event);
            prop_assert!(cluster.nodes.iter().filter(|node| node.has_supervisor).count() <= 1);
        }
        let owner = cluster.after(&Event::Enable);
        let service = cluster.catalog.services[0].clone();
        let available = (0..COUNT).filter(|node| !cluster.nodes[*node].is_down && !cluster.nodes[*node].is_draining);
        let best = available.filter_map(|node| service.rank(NAMES[node])).min();
        prop_assert_eq!(owner.is_some(), best.is_some());
        prop_assert!(!failback || owner.and_then(|owner| service.rank(owner)) == best);
        let starts = cluster.starts;
        prop_assert_eq!((cluster.settle(), cluster.starts), (owner, starts));
    }
}

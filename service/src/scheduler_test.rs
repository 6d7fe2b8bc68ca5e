//! Runs the schedulers of several nodes against model locks, with outdated views and random faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cluster::id::Tick;
use dlm::NodeId;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use crate::catalog::{Catalog, Change, Key};
use crate::edit::Edit;
use crate::edit_test::{apply, spec};
use crate::group::Candidate;
use crate::options::Spec;
use crate::placement::{Action, FAILURES_MAX};
use crate::protocol::End;
use crate::scheduler::{Input, SETTLING, Scheduler};
use crate::status::{Cause, Phase, Status};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const COUNT: usize = NAMES.len();
/// The second one, if it is defined, starts after the first.
const SERVICES: [&str; 2] = ["db", "web"];
const DB: usize = 0;
const WEB: usize = 1;

#[derive(Default)]
struct Node {
    scheduler: Scheduler,
    is_down: bool,
    is_draining: bool,
    /// For each supervisor, whether it has been told to stop.
    supervisors: BTreeMap<Key, bool>,
    ready: BTreeSet<Key>,
    published: Option<Status>,
    /// The last status that it has read of each node.
    view: [Option<Status>; COUNT],
}

#[derive(Default)]
struct Cluster {
    nodes: [Node; COUNT],
    /// The head holds the lock.
    queues: BTreeMap<Key, VecDeque<usize>>,
    catalog: Catalog,
    now: Tick,
    starts: usize,
    log: Vec<String>,
}

#[derive(Debug, Clone)]
enum Event {
    Step(usize),
    Poll(usize, usize),
    Progress(usize, usize),
    Fail(usize, usize),
    Crash(usize),
    Return(usize),
    Drain(usize),
    Link(usize, bool),
    Standby(usize, bool),
    Move(usize),
    Unmove,
    Edit(usize),
    Restart(usize),
    Disable(usize),
    Enable(usize),
    Unmanage,
    Manage,
}

fn id(node: usize) -> NodeId {
    NodeId { slot: node.try_into().unwrap(), generation: 1 }
}

fn key(service: usize) -> Key {
    Key::of(SERVICES[service])
}

impl Cluster {
    fn of(specs: &[Spec]) -> Self {
        Self { catalog: Catalog::default().edited(&apply(specs)).unwrap(), ..Self::default() }
    }

    fn new(nodes: &[&str], failback: bool, has_dependent: bool) -> Self {
        let mut specs = vec![spec("db", nodes, &[])];
        specs[0].definition.failback = failback;
        specs.extend(has_dependent.then(|| spec("web", &[], &["db"])));
        Self::of(&specs)
    }

    fn apply(&mut self, event: &Event) {
        let name = |service: usize| SERVICES[service].to_owned();
        match *event {
            Event::Step(index) => self.step(index),
            Event::Poll(index, peer) => self.nodes[index].view[peer] = self.nodes[peer].published.clone(),
            Event::Progress(index, service) | Event::Fail(index, service) => {
                let (node, key) = (&mut self.nodes[index], key(service));
                let end = match (node.supervisors.get(&key), event) {
                    (None, _) => return,
                    (Some(_), Event::Fail(..)) => End::Failed(Cause::Exit, String::new()),
                    (Some(true), _) => End::Stopped,
                    (Some(false), _) => {
                        node.ready.insert(key);
                        let scheduled = node.scheduler.services.get_mut(&key).unwrap();
                        scheduled.is_managed_by_supervisor = scheduled.is_managed;
                        return scheduled.placement.set_healthy(true);
                    }
                };
                node.supervisors.remove(&key);
                node.ready.remove(&key);
                node.scheduler.on_end(key, &end, NAMES[index], self.now);
            }
            Event::Crash(index) => {
                self.nodes[index] = Node { is_down: true, ..Node::default() };
                self.queues.values_mut().for_each(|queue| queue.retain(|queued| *queued != index));
            }
            Event::Return(index) => (self.nodes[index].is_down, self.nodes[index].is_draining) = (false, false),
            Event::Drain(index) => self.nodes[index].is_draining = true,
            Event::Link(index, is_up) => {
                let scheduled = self.nodes[index].scheduler.services.get_mut(&key(WEB));
                scheduled.into_iter().for_each(|scheduled| scheduled.placement.is_link_down = !is_up);
            }
            Event::Standby(index, is_standby) => {
                self.edit(&Edit::Standby { node: NAMES[index].to_owned(), is_standby })
            }
            Event::Move(index) => self.change(Change::Move { name: name(DB), node: NAMES[index].to_owned() }),
            Event::Unmove => self.edit(&Edit::Unmove(name(DB))),
            Event::Edit(service) => {
                let Some(old) = self.catalog.service(SERVICES[service]).map(|it| self.catalog.spec(it)) else { return };
                let mut new = old.clone();
                new.options.env.insert("REVISION".to_owned(), self.catalog.revision.to_string());
                self.edit(&Edit::Set { old: old.into(), new: new.into() });
            }
            Event::Restart(service) => self.edit(&Edit::Restart(name(service))),
            Event::Disable(service) => self.change(Change::Disable(name(service))),
            Event::Enable(service) => self.change(Change::Enable(name(service))),
            Event::Unmanage => self.edit(&Edit::Unmanage(name(DB))),
            Event::Manage => self.edit(&Edit::Manage(name(DB))),
        }
    }

    fn change(&mut self, change: Change) {
        self.edit(&Edit::Change(change));
    }

    fn edit(&mut self, edit: &Edit) {
        if let Ok(catalog) = self.catalog.edited(edit) {
            self.catalog = catalog;
        }
    }

    fn step(&mut self, index: usize) {
        let (node, catalog, name) = (&mut self.nodes[index], &self.catalog, NAMES[index]);
        if node.is_down {
            return;
        }
        let candidate =
            |peer: usize| Some(Candidate { id: id(peer), name: NAMES[peer], status: node.view[peer].as_ref()? });
        let peers: Vec<_> = (0..COUNT).filter(|peer| *peer != index).filter_map(candidate).collect();
        node.scheduler.follow(catalog);
        for _ in 0..20 {
            let held = self.queues.iter().filter(|(_, queue)| queue.front() == Some(&index));
            let (startable, is_draining, now) = (held.map(|(key, _)| *key).collect(), node.is_draining, self.now);
            let input =
                Input { catalog, id: id(index), name, is_available: true, is_draining, peers: &peers, startable, now };
            let Some((service, action)) = node.scheduler.step(&input) else {
                node.published = Some(node.scheduler.status(&input));
                return self.log.extend(node.scheduler.events.drain(..).map(|event| event.to_string()));
            };
            let (queue, is_dependent) = (self.queues.entry(service).or_default(), catalog.groups().len() == 1);
            let has_dependent = is_dependent && service == key(DB) && node.supervisors.contains_key(&key(WEB));
            match action {
                Action::Request => queue.push_back(index),
                Action::Release => {
                    assert!(!node.supervisors.contains_key(&service) && !has_dependent, "released a lock too early");
                    queue.retain(|queued| *queued != index);
                }
                Action::Start => {
                    assert!(queue.front() == Some(&index) && !has_dependent && !catalog.standby.contains(name));
                    assert!(node.scheduler.services[&service].spec.definition.allows(name));
                    let is_db_ready = node.ready.contains(&key(DB)) && !node.supervisors[&key(DB)];
                    assert!(service == key(DB) || !is_dependent || is_db_ready, "started before its prerequisite");
                    assert!(catalog.unmanaged.is_empty(), "started an unmanaged service");
                    assert!(node.supervisors.insert(service, false).is_none());
                    self.starts += 1;
                }
                Action::Stop => {
                    assert!(!has_dependent, "stopped before its dependent");
                    node.supervisors.insert(service, true);
                }
            }
        }
        panic!("the steps do not end");
    }

    /// Runs for four seconds without faults, and returns the owner of the first service.
    fn settle(&mut self) -> Option<&'static str> {
        for _ in 0..20 {
            self.now.0 += 200_000;
            for node in 0..COUNT {
                (0..COUNT).for_each(|peer| self.apply(&Event::Poll(node, peer)));
                self.apply(&Event::Step(node));
                [DB, WEB].into_iter().for_each(|service| self.apply(&Event::Progress(node, service)));
            }
        }
        self.owner(DB)
    }

    fn owner(&self, service: usize) -> Option<&'static str> {
        let runs =
            |node: &Node| node.published.as_ref().is_some_and(|it| it.entry(key(service)).phase == Phase::Running);
        self.nodes.iter().position(runs).map(|node| NAMES[node])
    }

    /// Clears the log first.
    fn after(&mut self, event: &Event) -> Option<&'static str> {
        self.log.clear();
        self.apply(event);
        self.settle()
    }

    fn after_giving_up(&mut self, node: usize, service: usize) -> Option<&'static str> {
        (0..FAILURES_MAX).fold(None, |_, _| self.after(&Event::Fail(node, service)))
    }
}

#[test]
fn a_returning_node_gets_the_service_only_with_failback_and_a_higher_priority() {
    for (nodes, failback, expected) in [(&NAMES[..], true, "a"), (&NAMES[..], false, "b"), (&[][..], true, "b")] {
        let mut cluster = Cluster::new(nodes, failback, false);
        assert_eq!(cluster.settle(), Some("a"));
        assert_eq!(cluster.after(&Event::Crash(0)), Some("b"));
        cluster.now = cluster.now.after(SETTLING);
        assert_eq!(cluster.after(&Event::Return(0)), Some(expected));
        assert_eq!(cluster.after(&Event::Move(3)), Some("d"));
        assert!(cluster.after(&Event::Crash(3)).is_some());
        cluster.now = cluster.now.after(SETTLING);
        assert_eq!(cluster.after(&Event::Return(3)) == Some("d"), failback);
        let owner = cluster.owner(DB);
        assert_eq!(cluster.after(&Event::Unmove), if nodes.is_empty() { owner } else { Some("a") });
    }
}

#[test]
fn a_service_that_is_still_starting_does_not_fail_back() {
    let mut cluster = Cluster::new(&NAMES, true, false);
    cluster.settle();
    cluster.apply(&Event::Crash(0));
    for step in 0..100 {
        cluster.now.0 += 200_000;
        (step == 20).then(|| cluster.apply(&Event::Return(0)));
        for node in 0..COUNT {
            (0..COUNT).for_each(|peer| cluster.apply(&Event::Poll(node, peer)));
            cluster.apply(&Event::Step(node));
        }
    }
    assert_eq!(cluster.nodes[1].supervisors.get(&key(DB)), Some(&false), "it runs, and is not stopping");
    assert_eq!([(); 3].map(|()| cluster.settle()), ["b", "b", "a"].map(Some));
}

#[test]
fn the_failback_delay_starts_again_when_the_node_does_and_does_not_delay_a_move() {
    let mut db = spec("db", &NAMES, &[]);
    db.options.failback_delay_ms = Some(10_000);
    let mut cluster = Cluster::of(&[db]);
    cluster.settle();
    for _ in 0..2 {
        assert_eq!(cluster.after(&Event::Crash(0)), Some("b"));
        assert_eq!([cluster.after(&Event::Return(0)), cluster.settle()], [Some("b"); 2]);
    }
    assert_eq!(cluster.settle(), Some("a"));
    assert_eq!(cluster.after(&Event::Move(2)), Some("c"));
}

#[test]
fn a_node_that_gave_up_tries_again_only_as_the_last_resort() {
    let mut cluster = Cluster::new(&["a", "b"], true, false);
    cluster.settle();
    for _ in 1..FAILURES_MAX {
        assert_eq!(cluster.after(&Event::Fail(0, DB)), Some("a"));
    }
    assert_eq!(cluster.after(&Event::Fail(0, DB)), Some("b"));
    assert_eq!(cluster.after(&Event::Crash(1)), None);
    assert_eq!(cluster.after(&Event::Return(1)), Some("b"));
    cluster.now.0 += 60_000_000;
    assert_eq!(cluster.settle(), Some("b"));
    assert_eq!(cluster.after(&Event::Crash(1)), Some("a"));
}

#[test]
fn a_service_without_failback_can_be_moved_to_a_node_that_gave_up() {
    let mut cluster = Cluster::new(&["a", "b"], false, false);
    cluster.settle();
    assert_eq!(cluster.after_giving_up(0, DB), Some("b"));
    cluster.apply(&Event::Move(0));
    assert_eq!(cluster.after(&Event::Step(1)), Some("a"));
}

#[test]
fn failures_far_apart_do_not_relocate_the_service() {
    let mut cluster = Cluster::new(&NAMES, true, false);
    cluster.settle();
    for _ in 0..2 * FAILURES_MAX {
        cluster.now.0 += 400_000_000;
        assert_eq!(cluster.after(&Event::Fail(0, DB)), Some("a"));
    }
}

#[test]
fn a_dependent_that_fails_everywhere_moves_its_prerequisite_only_once_per_node() {
    let mut cluster = Cluster::new(&["a", "b"], true, true);
    cluster.settle();
    assert_eq!((cluster.after_giving_up(0, WEB), cluster.owner(WEB)), (Some("b"), Some("b")));
    assert_eq!((cluster.after_giving_up(1, WEB), cluster.owner(WEB)), (Some("b"), None));
    cluster.now.0 += 60_000_000;
    cluster.log.clear();
    assert_eq!((cluster.settle(), cluster.owner(WEB), cluster.log.len()), (Some("b"), Some("b"), 1));
}

#[test]
fn a_lost_link_moves_the_group_only_to_a_node_that_has_one() {
    let mut cluster = Cluster::new(&["a", "b"], true, true);
    cluster.settle();
    assert_eq!(cluster.after(&Event::Link(0, false)), Some("b"));
    assert_eq!(
        cluster.log.last().unwrap(),
        "service web moved from a to b: the network link of service web is down on a"
    );
    assert_eq!((cluster.after(&Event::Link(1, false)), cluster.owner(WEB)), (Some("b"), Some("b")));
    assert_eq!(cluster.after(&Event::Link(0, true)), Some("a"));
}

#[test]
fn a_new_dependency_moves_the_dependent_and_not_the_prerequisite() {
    let mut cluster = Cluster::of(&[spec("web", &[], &[]), spec("db", &[], &[])]);
    cluster.settle();
    cluster.after(&Event::Move(2));
    cluster.after(&Event::Unmove);
    assert_eq!((cluster.owner(DB), cluster.owner(WEB)), (Some("c"), Some("a")));
    cluster.edit(&apply(&[spec("web", &[], &["db"]), spec("db", &[], &[])]));
    let starts = cluster.starts;
    assert_eq!((cluster.settle(), cluster.owner(WEB), cluster.starts), (Some("c"), Some("c"), starts + 1));
}

#[test]
fn an_unmanaged_group_is_neither_restarted_nor_moved_until_it_is_handed_back() {
    let mut cluster = Cluster::new(&NAMES, true, true);
    cluster.settle();
    assert_eq!(cluster.after(&Event::Crash(0)), Some("b"));
    cluster.after(&Event::Unmanage);
    cluster.now = cluster.now.after(SETTLING);
    assert_eq!((cluster.after(&Event::Return(0)), cluster.log.len()), (Some("b"), 0));
    assert_eq!((cluster.after(&Event::Fail(1, DB)), cluster.owner(WEB)), (None, Some("b")));
    assert_eq!((cluster.after(&Event::Crash(1)), cluster.owner(WEB)), (None, None));
    assert!(cluster.queues.values().all(VecDeque::is_empty));
    assert_eq!((cluster.after(&Event::Manage), cluster.owner(WEB)), (Some("a"), Some("a")));
}

#[test]
fn a_hand_back_acts_only_on_the_state_that_the_supervisor_confirms() {
    let mut cluster = Cluster::new(&NAMES, true, true);
    cluster.settle();
    cluster.after(&Event::Unmanage);
    // The operator has stopped and started the prerequisite, and its supervisor has seen only the stop so far.
    cluster.nodes[0].scheduler.services.get_mut(&key(DB)).unwrap().placement.set_unready();
    for event in [Event::Manage, Event::Step(0), Event::Progress(0, WEB), Event::Step(0)] {
        cluster.apply(&event);
    }
    assert_eq!((cluster.settle(), cluster.owner(WEB), cluster.starts), (Some("a"), Some("a"), 2));
}

#[test]
fn each_start_and_stop_is_an_event_with_its_cause() {
    let mut cluster = Cluster::new(&NAMES, true, false);
    cluster.settle();
    assert_eq!(cluster.log, ["service db started on a: no node was running it"]);
    for (event, expected) in [
        (Event::Crash(0), "moved from a to b: node a has failed or left"),
        (
            Event::Return(0),
            "stopped on b: node a has a higher priority|moved from b to a: node a has a higher priority",
        ),
        (Event::Move(2), "stopped on a: the operator has moved it|moved from a to c: the operator has moved it"),
        (Event::Standby(2, true), "stopped on c: node c is in standby|moved from c to a: node c is in standby"),
        (Event::Fail(0, DB), "failed on a: the program exited|started on a: it is restarted after a failure"),
        (Event::Edit(DB), "stopped on a: its settings have changed|started on a: it was stopped for a restart"),
        (Event::Restart(DB), "stopped on a: the operator has restarted it|started on a: it was stopped for a restart"),
        (Event::Disable(DB), "stopped on a: the operator has disabled it"),
    ] {
        cluster.now = cluster.now.after(SETTLING);
        cluster.after(&event);
        assert_eq!(cluster.log.join("|").replace("service db ", ""), expected);
    }
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        10 => (0..COUNT).prop_map(Event::Step),
        10 => (0..COUNT, 0..COUNT).prop_map(|(node, peer)| Event::Poll(node, peer)),
        8 => (0..COUNT, DB..=WEB).prop_map(|(node, service)| Event::Progress(node, service)),
        3 => (0..COUNT, DB..=WEB).prop_map(|(node, service)| Event::Fail(node, service)),
        1 => (0..COUNT).prop_map(Event::Crash),
        3 => (0..COUNT).prop_map(Event::Return),
        1 => (0..COUNT).prop_map(Event::Drain),
        1 => (0..COUNT, any::<bool>()).prop_map(|(node, is_up)| Event::Link(node, is_up)),
        1 => (0..COUNT, any::<bool>()).prop_map(|(node, is_standby)| Event::Standby(node, is_standby)),
        1 => prop_oneof![(0..COUNT).prop_map(Event::Move), Just(Event::Unmove), (DB..=WEB).prop_map(Event::Edit)],
        1 => (DB..=WEB).prop_map(Event::Restart),
        1 => prop_oneof![1 => Just(Event::Unmanage), 3 => Just(Event::Manage)],
        1 => prop_oneof![(DB..=WEB).prop_map(Event::Disable), (DB..=WEB).prop_map(Event::Enable)],
    ]
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn any_history_has_one_instance_keeps_the_order_and_settles_on_the_best_node(
        nodes in prop::sample::subsequence(&NAMES[..], 0..=COUNT).prop_shuffle(),
        failback: bool,
        has_dependent: bool,
        events in prop::collection::vec(event(), 0..400),
    ) {
        let mut cluster = Cluster::new(&nodes, failback, has_dependent);
        for event in &events {
            cluster.now.0 += 50_000;
            cluster.apply(event);
            for service in [DB, WEB] {
                prop_assert!(cluster.nodes.iter().filter(|node| node.supervisors.contains_key(&key(service))).count() <= 1);
            }
        }
        (0..COUNT).for_each(|node| cluster.apply(&Event::Link(node, true)));
        cluster.apply(&Event::Manage);
        cluster.apply(&Event::Enable(WEB));
        cluster.after(&Event::Enable(DB));
        cluster.now = cluster.now.after(SETTLING);
        let owner = cluster.settle();
        let db = &cluster.catalog.services[0];
        let rank = |node: &str| (db.moved_to.as_deref() != Some(node), nodes.iter().position(|listed| *listed == node));
        let is_up = |node: &usize| !cluster.nodes[*node].is_down && !cluster.nodes[*node].is_draining;
        let usable = (0..COUNT).filter(is_up).map(|node| NAMES[node]);
        let best = usable.filter(|node| db.definition.allows(node) && !cluster.catalog.standby.contains(*node)).map(rank).min();
        prop_assert_eq!(owner.is_some(), best.is_some());
        prop_assert!(!failback || owner.map(rank) == best);
        prop_assert_eq!(cluster.owner(WEB), owner.filter(|_| has_dependent));
        let starts = cluster.starts;
        prop_assert_eq!((cluster.settle(), cluster.starts), (owner, starts));
    }
}

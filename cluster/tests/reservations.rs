//! Fencing by SCSI reservation, against a mock target that follows SPC-4 and can imitate the deviations of LIO and tgt.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use cluster::area::person::{Fences, Host, Person};
use cluster::fence::reservation::{Audit, Preempted, ReservationFence, Restored};
use cluster::fence::scsi::{Carrier, Refused, Scsi};
use cluster::fence::{FenceError, FenceMethod, Target};
use cluster::id::{Generation, NodeId, Nonce, SlotNo};

const PREEMPT: u8 = 4;
const PREEMPT_AND_ABORT: u8 = 5;
const APTPL: u8 = 1;
const ALL_TG_PT: u8 = 4;

/// A logical unit.
#[derive(Default)]
struct Unit {
    /// The key of each registered nexus.
    registered: BTreeMap<u32, u64>,
    /// The nexus that created the reservation.
    reserved_by: Option<u32>,
    /// The last APTPL value received.
    persists: bool,
    /// Unit attentions, by nexus.
    attentions: Vec<(u32, u16)>,
    failed_paths: BTreeSet<u32>,
    /// The number of commands that fail with a path error before the paths work.
    path_errors: u32,
    unsupported_actions: Vec<u8>,
    refused_flags: u8,
    required_flags: u8,
    /// Like tgt, it loses the reservation when the nexus that created it is preempted.
    is_tgt: bool,
    has_no_reservations: bool,
}

/// An I_T nexus to the unit.
struct Nexus {
    unit: Rc<RefCell<Unit>>,
    number: u32,
}

fn conflict<T>() -> io::Result<T> {
    Err(io::Error::other(Refused { status: 0x18, ..Refused::default() }))
}

fn check_condition<T>(key: u8, code: u16) -> io::Result<T> {
    let [code, qualifier] = code.to_be_bytes();
    let sense = vec![0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, qualifier, 0, 0, 0, 0];
    Err(io::Error::other(Refused { status: 2, sense, ..Refused::default() }))
}

impl Unit {
    fn accept(&mut self, nexus: u32) -> io::Result<()> {
        if self.failed_paths.contains(&nexus) || self.path_errors > 0 {
            self.path_errors = self.path_errors.saturating_sub(1);
            return Err(io::Error::other(Refused { host: 0x0f, ..Refused::default() }));
        }
        if self.has_no_reservations {
            return check_condition(5, 0x2000);
        }
        match self.attentions.iter().position(|(other, _)| *other == nexus) {
            Some(at) => check_condition(6, self.attentions.remove(at).1),
            None => Ok(()),
        }
    }

    fn register(&mut self, nexus: u32, key: u64, flags: u8) -> io::Result<()> {
        if key != 0 {
            self.registered.insert(nexus, key);
        } else if self.registered.remove(&nexus).is_none() {
            return Ok(());
        } else if self.reserved_by.is_some() {
            self.reserved_by = self.registered.keys().next().copied();
        }
        self.persists = flags & APTPL != 0;
        Ok(())
    }

    fn preempt(&mut self, nexus: u32, victim: u64) -> io::Result<()> {
        if !self.registered.values().any(|key| *key == victim) {
            return conflict();
        }
        let gone = self.registered.extract_if(.., |other, key| *key == victim && *other != nexus);
        for (other, _) in gone.collect::<Vec<_>>() {
            self.attentions.push((other, 0x2a05));
            self.reserved_by.take_if(|holder| self.is_tgt && *holder == other);
        }
        Ok(())
    }
}

impl Carrier for Nexus {
    fn send(&mut self, command: &[u8], data: &[u8]) -> io::Result<()> {
        let mut unit = self.unit.borrow_mut();
        unit.accept(self.number)?;
        assert_eq!((command[0], data.len(), command[8]), (0x5f, 24, 24));
        let key_at = |at: usize| u64::from_be_bytes(data[at..at + 8].try_into().unwrap());
        let (action, key, other, flags) = (command[1], key_at(0), key_at(8), data[20]);
        let is_register = matches!(action, 0 | 6);
        if unit.unsupported_actions.contains(&action) {
            return check_condition(5, 0x2400);
        }
        if flags & unit.refused_flags != 0 || is_register && flags & unit.required_flags != unit.required_flags {
            return check_condition(5, 0x2600);
        }
        let own = unit.registered.get(&self.number).copied();
        if action != 6 && own.unwrap_or(0) != key || !is_register && own.is_none() {
            return conflict();
        }
        assert_eq!(command[2], if is_register { 0 } else { 7 });
        match action {
            0 | 6 => return unit.register(self.number, other, flags),
            1 => drop(unit.reserved_by.get_or_insert(self.number)),
            2 if unit.is_tgt => unit.reserved_by = None,
            PREEMPT | PREEMPT_AND_ABORT => return unit.preempt(self.number, other),
            action => panic!("service action {action}"),
        }
        Ok(())
    }

    fn fetch(&mut self, command: &[u8], answer: &mut [u8]) -> io::Result<usize> {
        let mut unit = self.unit.borrow_mut();
        unit.accept(self.number)?;
        let body: Vec<u8> = match (command[0], command[1]) {
            (0x5e, 0) => unit.registered.values().flat_map(|key| key.to_be_bytes()).collect(),
            (0x5e, 1) => unit.reserved_by.iter().flat_map(|_| (7_u128 << 16).to_be_bytes()).collect(),
            (0x12, 0) => if unit.is_tgt { b"IET     " } else { b"LIO-ORG " }.to_vec(),
            other => panic!("command {other:?}"),
        };
        answer[4..8].copy_from_slice(&u32::try_from(body.len()).unwrap().to_be_bytes());
        answer[8..8 + body.len()].copy_from_slice(&body);
        Ok(8 + body.len())
    }

    fn reset(&mut self) -> io::Result<()> {
        panic!("a logical unit reset stalls the survivors")
    }
}

type Fence = ReservationFence<Scsi<Nexus>>;

#[derive(Default)]
struct Disk(Rc<RefCell<Unit>>);

impl Disk {
    fn with(unit: Unit) -> Self {
        Self(Rc::new(RefCell::new(unit)))
    }

    fn unit(&self) -> std::cell::RefMut<'_, Unit> {
        self.0.borrow_mut()
    }

    fn paths(&self, numbers: &[u32]) -> Vec<Scsi<Nexus>> {
        numbers.iter().map(|number| Scsi(Nexus { unit: Rc::clone(&self.0), number: *number })).collect()
    }

    fn node(&self, paths: &[u32], key: u64) -> Fence {
        ReservationFence::new(self.paths(paths), key).with_drain(Duration::ZERO)
    }

    fn join(&self, paths: &[u32], key: u64) -> Fence {
        let mut fence = self.node(paths, key);
        fence.probe().unwrap();
        fence
    }

    /// The nexuses among 1 to 4 that can write.
    fn writers(&self) -> Vec<u32> {
        let unit = self.unit();
        (1..=4).filter(|nexus| unit.reserved_by.is_none() || unit.registered.contains_key(nexus)).collect()
    }

    fn restart_without_keys(&self) {
        let mut unit = self.unit();
        (unit.registered, unit.reserved_by) = (BTreeMap::new(), None);
    }
}

fn target(key: u64) -> Target {
    Target { node: NodeId { slot: SlotNo(1), generation: Generation(1), nonce: Nonce(key) }, person: Person::default() }
}

/// A member that has registered on its own machine.
fn member(key: u8) -> (u64, Person) {
    let host = Host { machine: [key; 16], boot: [key; 16], ..Host::default() };
    (key.into(), Person { host, fences: Fences::RESERVATION, ..Person::default() })
}

#[test]
fn a_victim_loses_all_its_paths_cannot_fence_and_can_rejoin() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1, 2], 11), disk.join(&[3, 4], 22));
    one.fence(&target(22)).unwrap();
    assert_eq!(disk.writers(), [1, 2]);
    assert!(!two.is_in_force().unwrap());
    assert!(two.fence(&target(11)).is_err());
    assert!(one.fence(&target(11)).is_err());
    two.renew(33).unwrap();
    assert_eq!(disk.writers(), [1, 2, 3, 4]);
}

#[test]
fn fencing_waits_for_accepted_writes_and_does_not_reset() {
    let (disk, drain) = (Disk::default(), Duration::from_millis(30));
    let (mut one, _two) = (disk.join(&[1], 11).with_drain(drain), disk.join(&[2], 22));
    let started = Instant::now();
    one.fence(&target(22)).unwrap();
    assert!(started.elapsed() >= drain);
}

#[test]
fn a_reservation_that_is_lost_during_the_drain_confirms_nothing() {
    let disk = Disk::default();
    let (mut one, _two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    assert_eq!(one.preempt(22).unwrap(), Preempted::Draining);
    disk.restart_without_keys();
    assert!(matches!(one.confirm(22), Err(FenceError::NotProven { .. })));
}

#[test]
fn a_target_without_preempt_and_abort_fences_by_preempt() {
    for is_tgt in [false, true] {
        let unsupported_actions = vec![PREEMPT_AND_ABORT];
        let disk =
            Disk::with(Unit { unsupported_actions, refused_flags: APTPL | ALL_TG_PT, is_tgt, ..Unit::default() });
        // The victim created the reservation.
        let (_one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
        two.fence(&target(11)).unwrap();
        assert_eq!(disk.writers(), [2]);
    }
}

#[test]
fn the_probe_fails_on_a_disk_that_cannot_fence() {
    for (unit, reason) in [
        (Unit { unsupported_actions: vec![PREEMPT, PREEMPT_AND_ABORT], ..Unit::default() }, "neither PREEMPT"),
        (Unit { has_no_reservations: true, ..Unit::default() }, "does not support"),
        (Unit { failed_paths: [1].into(), ..Unit::default() }, "cannot read"),
    ] {
        let disk = Disk::with(unit);
        let error = disk.node(&[1], 11).probe().unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(disk.unit().reserved_by, None);
    }
    assert!(matches!(Disk::default().node(&[], 11).probe(), Err(FenceError::Unusable { .. })));
}

#[test]
fn a_missing_key_confirms_fencing_only_if_it_was_verified() {
    let disk = Disk::default();
    let (mut one, _two, mut three) = (disk.join(&[1], 11), disk.join(&[2], 22), disk.join(&[3], 33));
    one.fence(&target(22)).unwrap();
    assert_eq!(three.preempt(22).unwrap(), Preempted::Draining, "another survivor was faster");
    assert!(matches!(disk.join(&[4], 44).preempt(22), Err(FenceError::NotProven { .. })));
    three.retain_verified(|key| *key != 22);
    assert!(matches!(three.preempt(22), Err(FenceError::NotProven { .. })));
}

#[test]
fn a_failed_path_does_not_prevent_joining_fencing_or_leaving() {
    let disk = Disk::default();
    let mut two = disk.join(&[3, 4], 22);
    disk.unit().failed_paths = [1, 3].into();
    let mut one = disk.join(&[1, 2], 11);
    two.give_up().unwrap();
    assert_eq!(disk.writers(), [2], "the key of the failed path is removed too");
    disk.join(&[3, 4], 33);
    one.fence(&target(33)).unwrap();
    one.give_up().unwrap();
    assert!(disk.unit().registered.is_empty());
    assert_eq!(disk.writers(), [1, 2, 3, 4]);
}

#[test]
fn the_previous_key_of_a_failed_path_does_not_survive_fencing() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[3, 4], 22));
    disk.unit().failed_paths = [3].into();
    two.renew(33).unwrap();
    assert_eq!(disk.writers(), [1, 4]);
    one.fence(&target(33)).unwrap();
    assert_eq!(disk.writers(), [1]);
}

#[test]
fn a_member_registers_a_new_path_and_loses_it_when_fenced() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[3], 22));
    two.use_paths(disk.paths(&[3, 4]));
    assert_eq!(two.unregistered_paths(), [1]);
    assert_eq!(two.restore(&[1], &[11], || true).unwrap(), Restored::Paths(1));
    assert_eq!(disk.writers(), [1, 3, 4]);
    one.fence(&target(22)).unwrap();
    assert_eq!(disk.writers(), [1]);
}

#[test]
fn a_fenced_node_does_not_register_again() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[3, 4], 22));
    one.fence(&target(22)).unwrap();
    assert_eq!(two.restore(&[0, 1], &[11], || true).unwrap(), Restored::Fenced);
    assert_eq!(disk.writers(), [1]);
    disk.restart_without_keys();
    assert_eq!(two.restore(&[0, 1], &[11], || false).unwrap(), Restored::Fenced);
    assert!(disk.unit().registered.is_empty());
}

#[test]
fn a_node_that_is_fenced_while_it_registers_a_path_unregisters_or_reports_it() {
    for (path_fails, expected) in [(false, Restored::Fenced), (true, Restored::Unsafe)] {
        let disk = Disk::default();
        let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[3], 22));
        two.use_paths(disk.paths(&[3, 4]));
        let mut is_fenced = false;
        // The node is paused right after its first check.
        let is_member = || {
            if std::mem::replace(&mut is_fenced, true) {
                disk.unit().failed_paths.extend(path_fails.then_some(4));
                return false;
            }
            one.fence(&target(22)).is_ok()
        };
        assert_eq!(two.restore(&[1], &[11], is_member).unwrap(), expected);
        assert_eq!(disk.writers().contains(&4), path_fails);
    }
}

#[test]
fn a_lost_reservation_is_renewed_once_all_members_have_registered_again() {
    let (disk, members) = (Disk::default(), [member(11), member(22)]);
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    assert_eq!(one.audit(&members).unwrap(), Audit::InForce);
    disk.restart_without_keys();
    assert_eq!(one.audit(&members).unwrap(), Audit::KeysLost);
    assert_eq!(one.restore(&[0], &[22], || true).unwrap(), Restored::Paths(1));
    assert_eq!(one.audit(&members).unwrap(), Audit::Unreserved(vec![22]));
    assert!(one.fence(&target(22)).is_err());
    assert_eq!(two.restore(&[0], &[11], || true).unwrap(), Restored::Paths(1));
    // A same-host peer writes with its host's registration.
    let peer = (12, Person { fences: Fences::default(), ..member(11).1 });
    assert_eq!(one.audit(&[member(11), peer, member(22)]).unwrap(), Audit::InForce);
    assert_eq!(disk.writers(), [1, 2]);
}

#[test]
fn a_replaced_key_is_reported_by_its_owner_and_by_the_others() {
    let (disk, members) = (Disk::default(), [member(11), member(22), member(33)]);
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    assert_eq!(disk.node(&[3], 33).shared_initiator(&[11, 22]), None);
    assert_eq!(disk.node(&[2], 33).shared_initiator(&[11, 22]), Some(22));
    disk.join(&[2], 33);
    assert_eq!(one.audit(&members).unwrap(), Audit::KeysMissing(vec![22]));
    assert_eq!(two.audit(&members).unwrap(), Audit::Preempted);
}

#[test]
fn a_guest_that_migrates_to_the_host_of_a_peer_removes_its_own_key() {
    let disk = Disk::default();
    let (_one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    two.use_paths(disk.paths(&[1]));
    assert_eq!(two.unregistered_paths(), [0]);
    assert_eq!(two.restore(&[0], &[11], || true).unwrap(), Restored::SharedInitiator(11));
    assert_eq!(disk.unit().registered, [(1, 11)].into());
}

#[test]
fn aptpl_stays_set_after_an_unmount_and_after_a_path_error() {
    let disk = Disk::default();
    let (mut one, mut two) = (disk.join(&[1], 11), disk.join(&[2], 22));
    two.give_up().unwrap();
    assert!(disk.unit().persists);
    disk.unit().path_errors = 1;
    one.unregistered_paths();
    assert!(disk.unit().persists);
}

#[test]
fn a_target_that_requires_all_tg_pt_gets_it() {
    let disk = Disk::with(Unit { required_flags: ALL_TG_PT, ..Unit::default() });
    let mut one = disk.join(&[1, 2], 11);
    assert!(disk.unit().persists);
    one.give_up().unwrap();
    assert!(disk.unit().registered.is_empty());
}

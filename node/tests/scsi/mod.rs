//! A mock target that follows SPC-4 and can imitate the deviations of LIO and tgt.

pub mod rules;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::rc::Rc;

use cluster::area::descriptor::{Fences, HostProcess, NodeDescriptor};
use node::fence::FenceError;
use node::fence::reservation::{Preempted, ReservationFence};
use node::fence::scsi::{Carrier, Refused, Scsi};

pub const PREEMPT: u8 = 4;
pub const PREEMPT_AND_ABORT: u8 = 5;
pub const APTPL: u8 = 1;
pub const ALL_TG_PT: u8 = 4;

/// A logical unit.
#[derive(Default)]
pub struct Unit {
    /// The key of each registered nexus.
    pub registered: BTreeMap<u32, u64>,
    /// The nexus that created the reservation.
    pub reserved_by: Option<u32>,
    /// The last APTPL value received.
    pub persists: bool,
    /// Unit attentions, by nexus.
    pub attentions: Vec<(u32, u16)>,
    pub failed_paths: BTreeSet<u32>,
    /// The number of commands that fail with a path error before the paths work.
    pub path_errors: u32,
    pub unsupported_actions: Vec<u8>,
    pub refused_flags: u8,
    pub required_flags: u8,
    /// Like tgt, it loses the reservation when the nexus that created it is preempted.
    pub is_tgt: bool,
    pub has_no_reservations: bool,
    /// Replaces the vendor in the standard INQUIRY data.
    pub vendor: Option<[u8; 8]>,
    /// The Device Identification page. Empty: the target lacks it.
    pub identification: Vec<u8>,
    /// The service actions that have removed a key.
    pub preempts: Vec<u8>,
}

/// An I_T nexus to the unit.
pub struct Nexus {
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
        let preempted = self.registered.extract_if(.., |other, key| *key == victim && *other != nexus);
        for (other, _) in preempted.collect::<Vec<_>>() {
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
            1 => {
                unit.reserved_by.get_or_insert(self.number);
            }
            2 if unit.is_tgt => unit.reserved_by = None,
            PREEMPT | PREEMPT_AND_ABORT => {
                unit.preempt(self.number, other)?;
                unit.preempts.push(action);
            }
            action => panic!("service action {action}"),
        }
        Ok(())
    }

    fn fetch(&mut self, command: &[u8], mut reply: &mut [u8]) -> io::Result<usize> {
        let mut unit = self.unit.borrow_mut();
        unit.accept(self.number)?;
        let body: Vec<u8> = match (command[0], command[1]) {
            (0x5e, 0) => unit.registered.values().flat_map(|key| key.to_be_bytes()).collect(),
            (0x5e, 1) => unit.reserved_by.iter().flat_map(|_| (7_u128 << 16).to_be_bytes()).collect(),
            (0x12, 0) => unit.vendor.unwrap_or(if unit.is_tgt { *b"IET     " } else { *b"EXAMPLE " }).to_vec(),
            (0x12, 1) if unit.identification.is_empty() => return check_condition(5, 0x2400),
            (0x12, 1) => return reply.write(&unit.identification),
            other => panic!("command {other:?}"),
        };
        reply[4..8].copy_from_slice(&u32::try_from(body.len()).unwrap().to_be_bytes());
        reply[8..8 + body.len()].copy_from_slice(&body);
        Ok(8 + body.len())
    }
}

pub type Fence = ReservationFence<Scsi<Nexus>>;

#[derive(Default)]
pub struct Disk(Rc<RefCell<Unit>>);

impl Disk {
    pub fn with(unit: Unit) -> Self {
        Self(Rc::new(RefCell::new(unit)))
    }

    pub fn unit(&self) -> std::cell::RefMut<'_, Unit> {
        self.0.borrow_mut()
    }

    #[allow(clippy::vec_box)] // The type that `ReservationFence` takes.
    pub fn paths(&self, numbers: &[u32]) -> Vec<Box<Scsi<Nexus>>> {
        numbers.iter().map(|number| Box::new(Scsi(Nexus { unit: Rc::clone(&self.0), number: *number }))).collect()
    }

    pub fn node(&self, paths: &[u32], key: u64) -> Fence {
        ReservationFence::new(self.paths(paths), key)
    }

    pub fn join(&self, paths: &[u32], key: u64) -> Fence {
        let mut fence = self.node(paths, key);
        fence.renew(key).unwrap();
        fence
    }

    /// The nexuses among 1 to 4 that can write.
    pub fn writers(&self) -> Vec<u32> {
        let unit = self.unit();
        (1..=4).filter(|nexus| unit.reserved_by.is_none() || unit.registered.contains_key(nexus)).collect()
    }

    pub fn restart_without_keys(&self) {
        let mut unit = self.unit();
        (unit.registered, unit.reserved_by) = (BTreeMap::new(), None);
    }
}

/// Fences `victim` as a node does, but without the wait: this target has no write in flight.
pub fn fence(survivor: &mut Fence, victim: u64) -> Result<(), FenceError> {
    match survivor.preempt(victim)? {
        Preempted::Aborted => Ok(()),
        Preempted::Draining => survivor.confirm(victim),
    }
}

/// A member that has registered on its own machine.
pub fn member(key: u8) -> (u64, NodeDescriptor) {
    let host = HostProcess { machine: [key; 16], boot: [key; 16], ..HostProcess::default() };
    (key.into(), NodeDescriptor { host, fences: Fences::RESERVATION, ..NodeDescriptor::default() })
}

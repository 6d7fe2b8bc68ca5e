//! The simulated shared disk, and its fault model.
//!
//! * A request takes from 0.1 to 8 ms, and up to seconds on a slow path. Requests of one node may overtake each other.
//! * A write reaches the disk sector by sector, so a concurrent read may be torn.
//! * A request may fail. A failed write may have reached the disk, may reach it later, or never.
//! * When a machine is reset, each of its writes in flight reaches the disk, wholly or in part, within the drain time,
//!   or never. A killed process does not exit before its writes complete. Those that have failed reach the disk within
//!   the drain time of its exit, or never.
//! * A path may be cut: its requests fail after a delay.
//! * With reservations, the disk refuses writes under an unregistered key, and preempt-and-abort drops those in flight.
//!   A disk may lose all registrations, and then accepts every write until a node registers again.

use cluster::id::{NodeId, Nonce};

use super::Us;

/// What a write changes.
#[derive(Debug, Clone, PartialEq)]
pub enum WriteTarget {
    /// Bytes of the cluster area.
    Area { offset: u64, bytes: Vec<u8> },
    /// The journal of this node, or data under its locks.
    Journal(NodeId),
}

/// A write in flight.
#[derive(Debug, Clone)]
pub struct InFlightWrite {
    pub machine: usize,
    pub process: u64,
    pub key: Nonce,
    pub target: WriteTarget,
    /// The part of the process that awaits the completion. `None` if the write has been reported as failed already, or
    /// its machine was reset.
    pub submitter: Option<Submitter>,
    /// How many of the target's sectors have reached the disk.
    pub sectors_written: usize,
    /// Sectors that have not reached the disk by this time never will.
    pub lost_after: Us,
}

/// The part of a process that has submitted a write.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Submitter {
    /// The engine, with the token of its request.
    Engine(u64),
    /// The filesystem.
    Filesystem,
}

/// The medium.
pub struct Disk {
    pub bytes: Vec<u8>,
    pub has_reservations: bool,
    pub registered: std::collections::BTreeSet<Nonce>,
    /// The disk has lost its reservations, and no node has registered since.
    pub has_lost_keys: bool,
}

impl Disk {
    pub fn new(len: u64, has_reservations: bool) -> Self {
        let registered = std::collections::BTreeSet::new();
        Self { bytes: vec![0; len as usize], has_reservations, registered, has_lost_keys: false }
    }

    pub fn accepts(&self, key: Nonce) -> bool {
        !self.has_reservations || self.has_lost_keys || self.registered.contains(&key)
    }

    /// Copies sector `index` of a write to the medium, but at most `part` bytes of it.
    pub fn write_sector(&mut self, offset: u64, bytes: &[u8], index: usize, part: usize) {
        let start = index * 4096;
        let end = bytes.len().min(start + part.min(4096));
        let at = offset as usize + start;
        self.bytes[at..at + (end - start)].copy_from_slice(&bytes[start..end]);
    }
}

pub fn sectors(target: &WriteTarget) -> usize {
    match target {
        WriteTarget::Area { bytes, .. } => bytes.len().div_ceil(4096),
        WriteTarget::Journal(_) => 1,
    }
}

//! Simulates disk requests from their submission to their completion.

use std::ops::Range;

use cluster::engine::io::{Input, IoFailed, Token};
use cluster::id::{Nonce, SlotNo};

use super::disk::{InFlightWrite, Submitter, WriteTarget, sectors};
use super::machine::WriteFault;
use super::{Event, FenceMode, LAYOUT, MS, S, Simulation, Us};

impl Simulation {
    fn latency(&mut self, machine: usize) -> Us {
        let path = self.machines[machine].path;
        let base = self.rng.within(100..8 * MS);
        if self.now < path.slow_until { base + self.rng.within(0..3 * S) } else { base }
    }

    pub fn submit(&mut self, machine: usize, process: u64, target: WriteTarget, submitter: Submitter) {
        let Some(key) = self.process(machine, process).map(|process| process.key) else { return };
        let latency = self.latency(machine);
        let is_register = matches!(&target, WriteTarget::Area { bytes, .. } if bytes.len() > 4096);
        let fault = self.machines[machine].path.register.take_if(|_| is_register);
        let hang = match fault {
            Some(WriteFault::Hangs(span)) => Some(span),
            _ => self.machines[machine].path.hang.take(),
        };
        let path = self.machines[machine].path;
        let cut = hang.is_none() && self.now < path.cut_until;
        let fails = cut
            || fault == Some(WriteFault::Fails)
            || (hang.is_none() && self.now < path.failing_until && self.rng.permille(400));
        let latency = hang.unwrap_or(latency);
        self.flight_next += 1;
        let number = self.flight_next;
        let count = sectors(&target);
        let is_data = matches!(target, WriteTarget::Journal(_));
        let flight = InFlightWrite {
            machine,
            process,
            key,
            target,
            submitter: Some(submitter),
            sectors_written: 0,
            lost_after: Us::MAX,
        };
        self.flights.insert(number, flight);
        if !fails {
            let mut at = self.now + latency;
            for index in 0..count {
                self.schedule(at, Event::SectorArrives { flight: number, index });
                at += if self.rng.permille(200) { self.rng.within(0..20 * MS) } else { self.rng.within(0..200) };
            }
            let completed_at = at + self.rng.within(20..2 * MS);
            self.schedule(completed_at, Event::WriteCompleted { flight: number, failed: false });
            return;
        }
        let completed_at = self.now + if cut { self.rng.within(300 * MS..2 * S) } else { latency };
        self.schedule(completed_at, Event::WriteCompleted { flight: number, failed: true });
        // The failed write may have reached the disk, may reach it late, or never. While its process runs, the delay of
        // an area write may exceed the drain time.
        let latest = if is_data { self.drain() } else { self.drain() * 4 };
        let when = match self.rng.within(0..3) {
            0 => None,
            1 if !cut => Some(self.now + latency / 2),
            _ => Some(completed_at + self.rng.within(0..latest)),
        };
        if let Some(when) = when {
            for index in 0..count {
                self.schedule(when + index as u64 * 50, Event::SectorArrives { flight: number, index });
            }
        } else {
            self.schedule(completed_at, Event::SectorArrives { flight: number, index: usize::MAX });
        }
    }

    /// Sector `index` of a write reaches the disk. `usize::MAX` means that the whole write is lost.
    pub(super) fn deliver_sector(&mut self, number: u64, index: usize) {
        let Some(flight) = self.flights.get_mut(&number) else { return };
        let count = sectors(&flight.target);
        let is_lost = index == usize::MAX || self.now > flight.lost_after;
        // A lost write has no sectors left to arrive.
        flight.sectors_written = if is_lost { count } else { index + 1 };
        let (machine, is_completed) = (flight.machine, flight.submitter.is_none());
        let is_last = is_lost || index + 1 >= count;
        if is_lost {
            // Nothing of it reaches the disk.
        } else if index == 0 && !is_last && self.machines[machine].reset_in_write && !is_completed {
            self.machines[machine].reset_in_write = false;
            if let Some(flight) = self.flights.remove(&number) {
                self.put(&flight, 0, 4096);
            }
            return self.reset(machine);
        } else if let Some(flight) = self.flights.remove(&number) {
            self.put(&flight, index, 4096);
            if self.disk.accepts(flight.key) && !self.machines[machine].has_copy {
                self.check_write(&flight, index);
            }
            self.flights.insert(number, flight);
        }
        if is_last && is_completed {
            self.flights.remove(&number);
        }
    }

    /// `part` bytes of a sector reach the medium, if the disk accepts them.
    fn put(&mut self, flight: &InFlightWrite, index: usize, part: usize) {
        let copy = self.copy.as_mut().filter(|_| self.machines[flight.machine].has_copy);
        let disk = copy.unwrap_or(&mut self.disk);
        if let WriteTarget::Area { offset, bytes } = &flight.target
            && disk.accepts(flight.key)
        {
            disk.write_sector(*offset, bytes, index, part);
        }
    }

    /// Checks the invariants for a sector that has just reached the disk.
    fn check_write(&mut self, flight: &InFlightWrite, index: usize) {
        match &flight.target {
            WriteTarget::Area { offset, bytes } => {
                self.add_to_digest(self.now ^ *offset);
                if bytes.len() > 4096 && index == 0 {
                    let slot = SlotNo(((offset - LAYOUT.slots) / (20 << 10)) as u8);
                    let order = self.register_order.check_write(slot, bytes);
                    self.check(order);
                    let result = self.registers.check_write(slot, flight.key);
                    self.check(result);
                }
            }
            WriteTarget::Journal(journal) => {
                let writer = self.identities.iter().find(|(node, _)| node.nonce == flight.key).map(|(node, _)| *node);
                let result = self.journals.check_write(*journal, flight.process, writer);
                self.check(result);
            }
        }
    }

    pub(super) fn complete_write(&mut self, number: u64, failed: bool) {
        let Some(flight) = self.flights.get_mut(&number) else { return };
        let Some(submitter) = flight.submitter.take() else { return };
        let failed = failed || !self.disk.accepts(flight.key);
        let (machine, process) = (flight.machine, flight.process);
        let is_register = matches!(&flight.target, WriteTarget::Area { bytes, .. } if bytes.len() > 4096);
        if flight.sectors_written >= sectors(&flight.target) || !failed {
            self.flights.remove(&number);
        }
        let until = self.now + self.drain();
        if let Some(process) = self.process(machine, process) {
            process.engine_writes -= u32::from(is_register);
            if submitter == Submitter::Filesystem {
                process.outstanding -= 1;
                if failed {
                    process.drained_at = process.drained_at.max(until);
                    process.has_faulted = true;
                }
            }
        }
        if let Submitter::Engine(token) = submitter {
            let result = if failed { Err(IoFailed) } else { Ok(()) };
            self.input(machine, process, Input::Written { token: Token(token), result });
        }
        self.exit_if_done(machine);
        self.report_if_drained(machine);
    }

    pub(super) fn read_step(
        &mut self,
        machine: usize,
        number: u64,
        token: Token,
        pieces: Vec<Range<u64>>,
        mut got: Vec<Vec<u8>>,
    ) {
        let path = self.machines[machine].path;
        if self.process(machine, number).is_none() {
            return;
        }
        if self.now < path.cut_until || (self.now < path.failing_until && self.rng.permille(150)) {
            let later = self.now + self.rng.within(50 * MS..S);
            let input = Input::Read { token, result: Err(IoFailed) };
            return self.schedule(later, Event::Deliver { machine, process: number, input });
        }
        let copy = self.copy.as_ref().filter(|_| self.machines[machine].has_copy);
        let disk = copy.unwrap_or(&self.disk);
        let take = self.rng.within(1..2 * pieces.len() as u64 + 1) as usize;
        for piece in pieces.iter().skip(got.len()).take(take) {
            got.push(disk.bytes[piece.start as usize..piece.end as usize].to_vec());
        }
        let later = self.now + self.rng.within(20..1500);
        if got.len() < pieces.len() {
            self.schedule(later, Event::ReadStep { machine, process: number, token, pieces, got });
        } else {
            let input = Input::Read { token, result: Ok(got) };
            self.schedule(later, Event::Deliver { machine, process: number, input });
        }
    }

    pub(super) fn read(&mut self, machine: usize, number: u64, token: Token, pieces: Vec<Range<u64>>) {
        let soon = self.now + self.latency(machine);
        self.schedule(soon, Event::ReadStep { machine, process: number, token, pieces, got: Vec::new() });
    }

    pub fn has_incomplete_writes(&self, process: u64) -> bool {
        self.flights.values().any(|flight| flight.process == process && flight.submitter.is_some())
    }

    /// Whether any write of a process may still reach the disk.
    pub fn has_writes(&self, process: u64) -> bool {
        self.flights.values().any(|flight| flight.process == process)
    }

    /// After the exit of a process, its failed writes reach the disk within the drain time, or never.
    pub(super) fn limit_failed_writes(&mut self, process: u64) {
        let last = self.now + self.drain();
        for flight in self.flights.values_mut().filter(|flight| flight.process == process) {
            flight.lost_after = last;
        }
    }

    /// The disk drops all writes in flight under this key.
    pub(super) fn abort_writes(&mut self, key: Nonce) {
        self.flights.retain(|_, flight| flight.key != key || flight.submitter.is_some());
        for flight in self.flights.values_mut().filter(|flight| flight.key == key) {
            flight.lost_after = 0;
        }
    }

    /// After the reset of a machine, each of its writes reaches the disk wholly, in part, or not at all.
    pub(super) fn orphan_writes(&mut self, machine: usize) {
        let drain = self.drain();
        let numbers: Vec<u64> =
            self.flights.iter().filter(|(_, flight)| flight.machine == machine).map(|(number, _)| *number).collect();
        for number in numbers {
            let choice = if self.mode == FenceMode::Silence { 0 } else { self.rng.within(0..3) };
            let later = self.now + self.rng.within(0..drain);
            let part = self.rng.within(0..8) as usize * 512;
            let Some(flight) = self.flights.get_mut(&number) else { continue };
            flight.submitter = None;
            let (sectors_written, count) = (flight.sectors_written, sectors(&flight.target));
            if sectors_written >= count || choice == 0 {
                self.flights.remove(&number);
            } else if choice == 1 {
                // A torn write: the sectors so far, and a part of the next one.
                if let Some(flight) = self.flights.remove(&number) {
                    self.put(&flight, sectors_written, part);
                }
            } else {
                flight.lost_after = self.now + drain;
                for index in sectors_written..count {
                    self.schedule(later, Event::SectorArrives { flight: number, index });
                }
            }
        }
    }
}

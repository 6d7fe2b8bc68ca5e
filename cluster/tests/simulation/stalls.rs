//! Stall tolerance in the simulation: probes, services, nodes that resume, and a routine stall that must evict no node.

use cluster::engine::io::Input;
use cluster::id::{NodeId, Nonce, Tick};
use cluster::times::{DISK_STALL, DeadAfter};

use super::invariants::{resumed_before_fenced, services_stop_first};
use super::{Event, FenceMode, MS, S, Simulation};

/// A process that is resuming.
#[derive(Debug, Clone, Copy)]
pub struct Resuming {
    pub predecessor: NodeId,
    /// Its new incarnation, which does not write yet.
    pub successor: Option<NodeId>,
    pub reclaimed_at: Option<u64>,
}

impl Simulation {
    pub(super) fn stall_input(&mut self, machine: usize, number: u64, input: Input) {
        let (now, local) = (self.now, self.local_time(machine));
        let Some(process) = self.process(machine, number).filter(|process| !process.is_exiting) else { return };
        if let Some(until) = process.paused_until {
            return self.schedule(until + 1, Event::Stall { machine, process: number, input });
        }
        match (&input, &mut process.resuming) {
            (Input::Reclaimed(true), Some(resuming)) if resuming.successor.is_some() => {
                resuming.reclaimed_at.get_or_insert(now);
            }
            (Input::Reclaimed(_), _) if process.engine.member().is_none() => return,
            (Input::RunsServices(runs), _) => process.runs_services = *runs,
            _ => {}
        }
        process.engine.handle(input, local);
        self.process_outputs(machine);
    }

    /// Sends the probes of a process, and lets its services follow the deadline.
    pub(super) fn follow_stall(&mut self, machine: usize) {
        let local = self.local_time(machine);
        let Some(process) = &mut self.machines[machine].process else { return };
        let (from, deadline) = (process.engine.nonce(), process.engine.service_deadline());
        let stop_time = DeadAfter::MIN.stop_time();
        process.has_stopped_services |= process.service_deadline <= local;
        process.service_deadline = deadline;
        match (process.engine.member(), &mut process.services) {
            (Some(node), _) if deadline > local && process.runs_services && process.leave.is_none() => {
                process.services = Some((node, deadline.after(stop_time)));
            }
            (_, Some((_, until))) => *until = local.after(stop_time).min(*until),
            (_, None) => {}
        }
        let probes: Vec<_> = std::iter::from_fn(|| process.engine.poll_probe()).collect();
        for (to, probe) in probes {
            let Some((target, process)) = self.find(to).filter(|(target, _)| self.links[machine][*target]) else {
                continue;
            };
            if !self.rng.permille(self.loss_permille) {
                let delay = if self.rng.permille(self.loss_permille) { 5 * S } else { 5 * MS };
                let (when, input) = (self.now + self.rng.within(100..delay), Input::Probed { from, probe });
                self.schedule(when, Event::Stall { machine: target, process, input });
            }
        }
    }

    /// Stops the services of a process that has lost the disk, and lets it resign, if a peer could take them over.
    pub(super) fn resign_if_due(&mut self, machine: usize, number: u64) {
        let (may_resign, local) = (self.now < self.machines[machine].path.resigns_until, self.local_time(machine));
        let Some(process) = self.process(machine, number) else { return };
        let is_running = process.paused_until.is_none() && process.leave.is_none() && process.recovering.is_empty();
        if is_running && may_resign && !process.engine.successors(local).is_empty() {
            (process.leave, process.services) = (Some((false, false)), None);
            self.log(|| format!("m{machine}: process {number} resigns"));
            self.input(machine, number, Input::Resign);
        }
    }

    fn find(&self, nonce: Nonce) -> Option<(usize, u64)> {
        self.machines.iter().enumerate().find_map(|(index, machine)| {
            let process = machine.process.as_ref().filter(|process| process.engine.nonce() == nonce)?;
            Some((index, process.number))
        })
    }

    /// Checks that the services of `victim` have stopped when its recovery begins.
    pub(super) fn check_services(&mut self, victim: NodeId) {
        for machine in 0..self.machines.len() {
            let process = self.machines[machine].process.as_ref();
            // A machine whose clock stood still stops its services when it resumes.
            let services = process.filter(|process| !process.is_exiting && !process.clock_was_stopped);
            let until = services.and_then(|process| process.services).filter(|(node, _)| *node == victim);
            self.check(services_stop_first::check(
                victim,
                until.map_or(Tick(0), |(_, until)| until),
                self.local_time(machine),
            ));
        }
    }

    /// Schedules the result of the lock reclaim of a successor that has joined.
    pub(super) fn start_reclaim(&mut self, machine: usize, number: u64) {
        let when = self.now + if self.rng.permille(700) { self.rng.within(MS..S) } else { self.rng.within(S..25 * S) };
        let input = Input::Reclaimed(self.rng.permille(900));
        self.schedule(when, Event::Stall { machine, process: number, input });
    }

    /// Ends a resumption if `victim` is this process's predecessor. The successor may write from then on.
    pub(super) fn finish_resume(&mut self, machine: usize, number: u64, victim: NodeId) {
        let fenced_at = self.fenced_at.get(&victim).copied();
        let Some(process) = self.process(machine, number) else { return };
        let Some(resuming) = process.resuming.take_if(|resuming| resuming.predecessor == victim) else { return };
        process.services = None;
        self.resumed += 1;
        self.check(resumed_before_fenced::check(victim, resuming.reclaimed_at, fenced_at));
    }

    /// One stall within the limits, in a healthy cluster: no node is evicted and no service stops.
    pub(super) fn routine_stall(&mut self) {
        let epoch = |sim: &Self| sim.chain.last().map(|epoch| epoch.number);
        // A change of the lease also makes an epoch.
        let members = |sim: &Self| sim.chain.last().map(|epoch| epoch.members.clone());
        let (before, all) = (epoch(self), members(self));
        // So does the end of a failed bootstrap, after four of the longest leases.
        self.run_until(self.now + 18 * S, |_| false);
        let is_calm = |machine: &super::Machine| {
            let is_healthy = |process: &super::Process| {
                process.paused_until.is_none() && process.engine.has_lease() && process.engine_writes == 0
            };
            machine.process.as_ref().is_some_and(is_healthy) && !machine.reset_in_write
        };
        // A watchdog resets a machine whose write stays in flight.
        if self.mode == FenceMode::Watchdog || epoch(self) != before || !self.machines.iter().all(is_calm) {
            return;
        }
        let machine = self.rng.index(self.machines.len());
        let engine = &self.machines[machine].process.as_ref().unwrap().engine;
        let (dead_after, heartbeat_interval) = (engine.dead_after(), engine.epoch().lease.times().heartbeat());
        let outage = dead_after.span().0.saturating_sub(dead_after.stop_time().0 + heartbeat_interval.0 + 300 * MS);
        let stall = self.rng.within(6 * S..DISK_STALL.0 - 5 * S);
        self.machines.iter_mut().flat_map(|machine| &mut machine.process).for_each(|process| {
            process.has_stopped_services = false;
        });
        self.log(|| format!("== a routine stall of m{machine}"));
        self.stalls += 1;
        match self.rng.within(0..4) {
            0 => self.pause(machine, outage, false),
            1 => self.machines[machine].path.cut_until = self.now + stall,
            2 => self.machines.iter_mut().for_each(|machine| machine.path.cut_until = self.now + stall),
            _ => {
                self.machines[machine].path.cut_until = self.now + stall;
                self.run_until(self.now + stall / 2, |_| false);
                self.links[machine].fill(false);
                self.run_until(self.now + outage.min(stall / 2), |_| false);
                self.restore_network();
            }
        }
        self.run_until(self.now + stall.max(outage) + 3 * S, |_| false);
        let mut processes = self.machines.iter().flat_map(|machine| &machine.process);
        let has_stopped = processes.any(|process| process.runs_services && process.has_stopped_services);
        if members(self) != all {
            self.fail("a routine stall has evicted a node".to_owned());
        } else if has_stopped {
            self.fail("a routine stall has stopped a service".to_owned());
        }
    }
}

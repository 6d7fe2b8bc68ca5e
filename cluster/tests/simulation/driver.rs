//! The simulated driver of an engine. It executes the engine's requests and delivers their results, opens and closes
//! the lease gate, and pets the watchdog. It also stands in for the filesystem by writing to journals.

use cluster::engine::io::{Input, Output};
use cluster::epoch::Epoch;
use cluster::id::{NodeId, Nonce, Tick};

use super::disk::{Submitter, WriteTarget};
use super::invariants::lease_is_backed::{self, LastHeartbeat};
use super::invariants::{fenced_after_decided, lease_ends_first, lease_expiry_is_reported};
use super::machine::WATCHDOG;
use super::stalls::Resuming;
use super::{Event, LAYOUT, MS, Simulation};

impl Simulation {
    pub(super) fn input(&mut self, machine: usize, number: u64, input: Input) {
        let now = self.local_time(machine);
        let Some(process) = self.process(machine, number) else { return };
        if process.is_exiting {
            return;
        }
        if process.paused_until.is_some() {
            if !matches!(input, Input::DeadlinePassed) && process.inbox.len() < 4096 {
                process.inbox.push_back(input);
            }
            return;
        }
        process.engine.handle(input, now);
        self.process_outputs(machine);
    }

    /// Handles the engine's outputs after an input, and sets its next timer.
    pub(super) fn process_outputs(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else { return };
        let number = process.number;
        let outputs = process.outputs();
        let epoch = process.engine.epoch();
        if epoch.number != process.epoch_known {
            process.epoch_known = epoch.number;
            let epoch = epoch.clone();
            self.record_epoch(number, &epoch);
        }
        for output in outputs {
            self.handle_output(machine, number, output);
        }
        if let Some(read) = self.process(machine, number).and_then(|process| process.engine.poll_steady_read()) {
            self.steady_reads += 1;
            self.read(machine, number, read.token, read.ranges);
        }
        self.follow_stall(machine);
        let Some(process) = self.process(machine, number) else { return };
        if let Some(deadline) = process.engine.next_deadline()
            && process.timer != Some(deadline)
        {
            process.timer = Some(deadline);
            let when = self.machines[machine].clock.when(deadline);
            self.schedule(when, Event::Timer { machine, process: number });
        }
        self.report_if_drained(machine);
    }

    /// Polls until a same-host peer has exited, and then reports that to the engine of process `number`.
    pub(super) fn poll_exit(&mut self, machine: usize, number: u64, node: NodeId, pid: u32) {
        if self.has_exited(u64::from(pid)) {
            self.input(machine, number, Input::Gone { node });
        } else if self.process(machine, number).is_some() {
            self.schedule(self.now + 1000 * MS, Event::PollExit { machine, process: number, node, pid });
        }
    }

    fn record_epoch(&mut self, process: u64, epoch: &Epoch) {
        let before = self.chain.last().map_or(0, |last| last.number);
        let old = self.chain.last().cloned();
        let result = self.chain.check_decided(process, epoch);
        self.check(result);
        if epoch.number > before {
            for victim in epoch.victims.iter().filter(|victim| victim.fenced.is_some()) {
                self.fenced_at.entry(victim.node).or_insert(self.now);
            }
            let result = self.generations.decided(epoch, |node| self.identities.contains_key(&node));
            self.check(result);
            let result = old.as_ref().map_or(Ok(()), |old| self.departures.check_transition(old, epoch));
            self.check(result);
            self.log(|| format!("{epoch:?} (first known to process {process})"));
            for victim in old.iter().flat_map(|old| &old.victims) {
                if !epoch.victims.iter().any(|still| still.node == victim.node) {
                    self.journals.retired(victim.node);
                }
            }
        }
    }

    fn handle_output(&mut self, machine: usize, number: u64, output: Output) {
        let now = self.now;
        match output {
            Output::Register { nonce } => {
                let soon = now + self.rng.within(MS..20 * MS);
                self.schedule(soon, Event::Register { machine, process: number, nonce });
            }
            Output::Write { token, place: offset, bytes } => {
                let submitted = self.local_time(machine);
                let heartbeat = LastHeartbeat::of(submitted, &bytes);
                if let Some(process) = self.process(machine, number) {
                    process.last_heartbeat = heartbeat.or(process.last_heartbeat);
                    process.engine_writes += u32::from(bytes.len() > 4096);
                }
                self.submit(machine, number, WriteTarget::Area { offset, bytes }, Submitter::Engine(token.0));
            }
            Output::Read { token, pieces } => {
                let ranges = pieces.iter().map(|piece| piece.range(&LAYOUT)).map(|(start, len)| start..start + len);
                self.read(machine, number, token, ranges.collect());
            }
            Output::Send { to, message } => self.send(machine, to, message),
            Output::Joined { node, .. } => {
                self.identities.insert(node, number);
                self.log(|| format!("m{machine}: process {number} has joined as {node}"));
                if let Some(process) = self.process(machine, number) {
                    (process.node, process.has_lost_membership, process.has_reported_drained) =
                        (Some(node), false, false);
                    process.is_suspended = false;
                    let leaves = matches!(process.leave, Some((true, _)));
                    let reclaims = process.resuming.is_some();
                    if let Some(resuming) = &mut process.resuming {
                        resuming.successor = Some(node);
                    }
                    self.departures.left_cleanly.extend(leaves.then_some(node));
                    if reclaims {
                        self.start_reclaim(machine, number);
                    }
                }
            }
            Output::EpochChanged { epoch } => {
                let Some(node) = self.process(machine, number).and_then(|process| process.node) else { return };
                // A leaving node transfers its lock state, which takes a while and may never finish.
                if epoch.has(node) && epoch.leaving.contains(node.slot) && self.rng.permille(950) {
                    let input = Input::LocksTransferred { epoch: epoch.number };
                    let soon = now + self.rng.within(MS..200 * MS);
                    self.departures.transferred_locks.insert((node, epoch.number));
                    self.schedule(soon, Event::Deliver { machine, process: number, input });
                }
            }
            Output::LeaseUntil { until } => {
                let local = self.local_time(machine);
                let Some(process) = self.process(machine, number) else { return };
                let heartbeat = process.last_heartbeat;
                let reported = lease_expiry_is_reported::check(process.is_suspended, process.lease_until, local);
                process.gate_until = until;
                process.lease_until = heartbeat.map_or(until, |heartbeat| until.after(heartbeat.times.gate_guard()));
                self.check(reported);
                self.check(lease_is_backed::lease(until, heartbeat));
            }
            Output::PetWatchdog => self.pet(machine, number),
            Output::Suspended => {
                self.log(|| format!("m{machine}: process {number} is frozen"));
                if let Some(process) = self.process(machine, number) {
                    process.gate_until = Tick(0);
                    process.is_suspended = true;
                }
            }
            Output::Resumed => {
                self.log(|| format!("m{machine}: process {number} has thawed"));
                if let Some(process) = self.process(machine, number) {
                    process.is_suspended = false;
                }
            }
            Output::Evicted { node, reason } => {
                self.log(|| format!("m{machine}: process {number}, which was {node}, is expelled: {reason:?}"));
                if let Some(process) = self.process(machine, number) {
                    process.has_lost_membership = true;
                    process.is_suspended = true;
                    process.has_reported_drained = false;
                    process.recovering.clear();
                    process.node = None;
                    let resuming = Resuming { predecessor: node, successor: None, reclaimed_at: None };
                    process.resuming = process.engine.may_resume().then_some(resuming);
                }
            }
            Output::Fence { victim, method, descriptor } => {
                self.log(|| format!("m{machine}: fences {victim} by {method:?}"));
                let known = self.process(machine, number).map(|process| process.engine.epoch());
                let decided = known.map_or(Ok(()), |known| fenced_after_decided::check(victim, known));
                self.check(decided);
                let soon = now + self.rng.within(5 * MS..200 * MS);
                let pid = descriptor.host.pid;
                self.schedule(soon, Event::Fence { machine, process: number, victim, method, pid });
            }
            Output::AskPower { node, descriptor } => {
                let soon = now + self.rng.within(5 * MS..700 * MS);
                self.schedule(soon, Event::AskPower { machine, process: number, node, pid: descriptor.host.pid });
            }
            Output::AskGone { node, descriptor } => {
                self.schedule(now, Event::PollExit { machine, process: number, node, pid: descriptor.host.pid });
            }
            Output::Occupied { by } => self.log(|| format!("m{machine}: occupied by {by:?}")),
            Output::PrivateLayer { beside } => self.log(|| format!("m{machine}: cannot share with {beside:?}")),
            Output::OtherVersion { of } => self.log(|| format!("m{machine}: does not understand {of:?}")),
            Output::Recover { victim } => self.recover(machine, number, victim),
            Output::Blocked { nodes } => {
                self.log(|| format!("m{machine}: blocked by {nodes:?}"));
                let process = |name: &str| name.rsplit('p').next().and_then(|number| number.parse().ok());
                self.blocked.extend(nodes.iter().filter_map(|(node, name)| Some((*node, process(name)?))));
            }
            Output::Full(full) => self
                .log(|| format!("m{machine}: {}", full.map_or("a slot is free".to_owned(), |full| full.to_string()))),
            Output::Left { clean } => {
                self.log(|| format!("m{machine}: process {number} has left, clean: {clean}"));
                if let Some(process) = self.process(machine, number) {
                    process.leave = None;
                    process.is_exiting = true;
                }
                self.exit_if_done(machine);
            }
        }
    }

    pub(super) fn pet(&mut self, machine: usize, number: u64) {
        let local = self.local_time(machine);
        let Some(process) = self.process(machine, number) else { return };
        if process.is_exiting || !process.engine.may_pet(local) {
            return;
        }
        let heartbeat = process.last_heartbeat;
        self.check(lease_is_backed::pet(local, heartbeat));
        let fires = self.now + WATCHDOG;
        self.machines[machine].watchdog = Some(fires);
        self.schedule(fires, Event::Watchdog { machine });
    }

    fn recover(&mut self, machine: usize, number: u64, victim: NodeId) {
        self.takeovers += 1;
        self.finish_resume(machine, number, victim);
        self.check_services(victim);
        let Some(by) = self.machines[machine].process.as_ref().and_then(|process| process.node) else { return };
        self.log(|| format!("m{machine}: {by} recovers {victim}"));
        // The lease gates of the victim and of a previous recoverer must be closed.
        let mut owners = vec![(victim, self.identities.get(&victim).copied())];
        match self.journals.recovers(victim, number, by) {
            Ok(Some((process, node))) => owners.push((node, Some(process))),
            Ok(None) => {}
            Err(text) => self.fail(text),
        }
        for (node, process) in owners {
            let Some(process) = process.filter(|process| *process != number) else { continue };
            let Some(owner_machine) = self.machine_of.get(&process).copied() else { continue };
            let local = self.local_time(owner_machine);
            let open = self
                .process(owner_machine, process)
                .is_some_and(|process| process.node == Some(node) && process.gate_is_open(local));
            // A clock that stopped with its machine closes the gate too late. Only the disk's reservation then keeps
            // the node from writing.
            let clock_was_stopped =
                self.process(owner_machine, process).is_some_and(|process| process.clock_was_stopped);
            let cut = self.disk.has_reservations && !self.disk.registered.contains(&node.nonce);
            self.check(lease_ends_first::check(node, open && !(clock_was_stopped && cut)));
        }
        let writes = if self.rng.permille(200) { self.rng.within(20..80) } else { self.rng.within(1..5) } as u32;
        if let Some(process) = self.process(machine, number) {
            process.recovering.push((victim, writes));
        }
    }

    /// Tells the engine to continue after a loss of membership, or to leave, once no filesystem write is in flight.
    /// Disarms an idle watchdog.
    pub(super) fn report_if_drained(&mut self, machine: usize) {
        let now = self.now;
        let local = self.local_time(machine);
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.paused_until.is_some() || process.is_exiting {
            return;
        }
        let number = process.number;
        let drained = process.is_drained(now);
        let idle = drained && process.engine_writes == 0;
        // The watchdog then has nothing to guard. As in the daemon, a closed gate is not enough: that of a resuming node
        // opens within its lease, and so without a pet.
        if !process.gate_is_open(local) && !process.engine.has_lease() && idle {
            process.engine.note_writes_stopped();
            self.machines[machine].watchdog = None;
        }
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.has_lost_membership && drained && !process.has_reported_drained {
            (process.has_reported_drained, process.services) = (true, None);
            if process.resuming.is_some() {
                return self.stall_input(machine, number, Input::Resume);
            }
            return self.input(machine, number, Input::Drained);
        }
        if let Some((clean, false)) = process.leave
            && drained
        {
            (process.leave, process.services, process.resuming) = (Some((clean, true)), None, None);
            let node = process.node.filter(|_| clean);
            self.departures.left_cleanly.extend(node);
            self.input(machine, number, Input::Leave { clean });
        }
    }

    pub(super) fn work(&mut self, machine: usize, number: u64) {
        let local = self.local_time(machine);
        let busy = self.rng.permille(500);
        let Some(process) = self.process(machine, number) else { return };
        let mut targets = Vec::new();
        let mut done = Vec::new();
        if process.paused_until.is_none() && process.gate_is_open(local) && process.outstanding < 4 {
            if let Some(node) = process.node.filter(|_| busy) {
                targets.push(WriteTarget::Journal(node));
            }
            let idle = process.outstanding == 0;
            for (victim, left) in &mut process.recovering {
                if *left > 0 {
                    *left -= 1;
                    targets.push(WriteTarget::Journal(*victim));
                } else if idle && targets.is_empty() {
                    done.push(*victim);
                }
            }
            process.recovering.retain(|(victim, _)| !done.contains(victim));
            process.outstanding += targets.len() as u32;
        }
        for target in targets {
            self.submit(machine, number, target, Submitter::Filesystem);
        }
        // A recoverer that was suspended after its last write, and fenced meanwhile, reports the completion to its
        // engine only now. Another node has restarted the recovery, and the report reaches no peer.
        let is_fenced =
            self.process(machine, number).map(|process| process.key).is_some_and(|key| !self.disk.accepts(key));
        for victim in done {
            if !is_fenced {
                self.departures.recovered.insert(victim);
                let result = self.journals.recovered(victim, number);
                self.check(result);
                self.log(|| format!("m{machine}: {victim} is recovered"));
            }
            self.input(machine, number, Input::Recovered { victim });
        }
        self.check_registration(machine, number);
        self.resign_if_due(machine, number);
        self.report_if_drained(machine);
        let next = self.now + self.rng.within(60 * MS..150 * MS);
        self.schedule(next, Event::Work { machine, process: number });
    }

    /// A disk that has lost its reservations fences no node. A member that notices this leaves, and joins under a new
    /// key.
    fn check_registration(&mut self, machine: usize, number: u64) {
        let has_lost_keys = self.disk.has_lost_keys;
        let Some(process) = self.process(machine, number) else { return };
        if has_lost_keys && process.node.is_some() && process.paused_until.is_none() {
            self.leave(machine, false);
        }
    }

    pub(super) fn register(&mut self, machine: usize, number: u64, nonce: Nonce) {
        let cut = self.now < self.machines[machine].path.cut_until;
        let Some(process) = self.process(machine, number) else { return };
        if cut || process.paused_until.is_some() {
            let later = self.now + 300 * MS;
            return self.schedule(later, Event::Register { machine, process: number, nonce });
        }
        let old = std::mem::replace(&mut process.key, nonce);
        self.disk.registered.remove(&old);
        self.disk.registered.insert(nonce);
        self.disk.has_lost_keys = false;
        self.input(machine, number, Input::Registered);
    }
}

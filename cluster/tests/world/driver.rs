//! The simulated driver of an engine. It executes the engine's requests and delivers their results, opens and closes
//! the lease gate, and pets the watchdog. It also stands in for the filesystem by writing to journals.

use cluster::engine::io::{Input, Output};
use cluster::engine::stall::StallInput;
use cluster::epoch::Epoch;
use cluster::id::{NodeId, Nonce, Tick};

use super::disk::{Answer, Target};
use super::invariants::lease_is_backed::{self, LastBeat};
use super::invariants::{end_of_lease_is_told, fenced_after_decided, lease_ends_first};
use super::machine::WATCHDOG;
use super::stalls::Resuming;
use super::{Event, LAYOUT, MS, World};

impl World {
    pub(super) fn input(&mut self, machine: usize, number: u64, input: Input) {
        let now = self.local(machine);
        let Some(process) = self.process(machine, number) else { return };
        if process.is_dying {
            return;
        }
        if process.paused_until.is_some() {
            if !matches!(input, Input::DeadlinePassed) && process.inbox.len() < 4096 {
                process.inbox.push_back(input);
            }
            return;
        }
        process.engine.handle(input, now);
        self.after(machine);
    }

    /// Handles the engine's outputs after an input, and sets its next timer.
    pub(super) fn after(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else { return };
        let number = process.number;
        let outputs = process.outputs();
        let epoch = process.engine.epoch();
        if epoch.number != process.epoch_known {
            process.epoch_known = epoch.number;
            let epoch = epoch.clone();
            self.learn(number, &epoch);
        }
        for output in outputs {
            self.obey(machine, number, output);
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
            self.at(when, Event::Timer { machine, process: number });
        }
        self.settle(machine);
    }

    /// Polls until a same-host peer has exited, and then reports that to the engine of process `number`.
    pub(super) fn look_for_exit(&mut self, machine: usize, number: u64, node: NodeId, pid: u32) {
        if self.is_gone(u64::from(pid)) {
            self.input(machine, number, Input::Gone { node });
        } else if self.process(machine, number).is_some() {
            self.at(self.now + 1000 * MS, Event::LookForExit { machine, process: number, node, pid });
        }
    }

    fn learn(&mut self, process: u64, epoch: &Epoch) {
        let before = self.chain.last().map_or(0, |last| last.number);
        let old = self.chain.last().cloned();
        let result = self.chain.knows(process, epoch);
        self.check(result);
        if epoch.number > before {
            for victim in epoch.victims.iter().filter(|victim| victim.fenced.is_some()) {
                self.fenced_at.entry(victim.node).or_insert(self.now);
            }
            let result = self.generations.decided(epoch, |node| self.identities.contains_key(&node));
            self.check(result);
            let result = old.as_ref().map_or(Ok(()), |old| self.remembered.follows(old, epoch));
            self.check(result);
            self.say(|| format!("{epoch:?} (first known to process {process})"));
            for victim in old.iter().flat_map(|old| &old.victims) {
                if !epoch.victims.iter().any(|still| still.node == victim.node) {
                    self.journals.retired(victim.node);
                }
            }
        }
    }

    fn obey(&mut self, machine: usize, number: u64, output: Output) {
        let now = self.now;
        match output {
            Output::Register { nonce } => {
                let soon = now + self.rng.within(MS..20 * MS);
                self.at(soon, Event::Register { machine, process: number, nonce });
            }
            Output::Write { token, place, bytes } => {
                let submitted = self.local(machine);
                let beat = LastBeat::of(submitted, &bytes);
                if let Some(process) = self.process(machine, number) {
                    process.last_beat = beat.or(process.last_beat);
                    process.engine_writes += u32::from(bytes.len() > 4096);
                }
                self.submit(machine, number, Target::Area { place, bytes }, Answer::Engine(token.0));
            }
            Output::Read { token, pieces } => {
                let ranges = pieces.iter().map(|piece| piece.range(&LAYOUT)).map(|(start, len)| start..start + len);
                self.read(machine, number, token, ranges.collect());
            }
            Output::Send { to, message } => self.send(machine, to, message),
            Output::Joined { node, .. } => {
                self.identities.insert(node, number);
                self.say(|| format!("m{machine}: process {number} has joined as {node}"));
                if let Some(process) = self.process(machine, number) {
                    (process.node, process.is_expelled, process.drained_said) = (Some(node), false, false);
                    process.is_frozen = false;
                    let leaves = matches!(process.leave, Some((true, _)));
                    let reclaims = process.resuming.is_some();
                    if let Some(resuming) = &mut process.resuming {
                        resuming.successor = Some(node);
                    }
                    self.remembered.left_cleanly.extend(Some(node).filter(|_| leaves));
                    if reclaims {
                        self.start_reclaim(machine, number);
                    }
                }
            }
            Output::EpochChanged { epoch } => {
                let Some(node) = self.process(machine, number).and_then(|process| process.node) else { return };
                // A leaving node transfers its lock state, which takes a while and may never finish.
                if epoch.has(node) && epoch.leaving.contains(node.slot) && self.rng.permille(950) {
                    let input = Input::HandedOver { epoch: epoch.number };
                    let soon = now + self.rng.within(MS..200 * MS);
                    self.remembered.handed_over.insert((node, epoch.number));
                    self.at(soon, Event::Deliver { machine, process: number, input });
                }
            }
            Output::LeaseUntil { until } => {
                let local = self.local(machine);
                let Some(process) = self.process(machine, number) else { return };
                let beat = process.last_beat;
                let told = end_of_lease_is_told::check(process.is_frozen, process.lease_until, local);
                process.gate_until = until;
                process.lease_until = beat.map_or(until, |beat| until.after(beat.times.gate_guard()));
                self.check(told);
                self.check(lease_is_backed::lease(until, beat));
            }
            Output::PetWatchdog => self.pet(machine, number),
            Output::Frozen => {
                self.say(|| format!("m{machine}: process {number} is frozen"));
                if let Some(process) = self.process(machine, number) {
                    process.gate_until = Tick(0);
                    process.is_frozen = true;
                }
            }
            Output::Thawed => {
                self.say(|| format!("m{machine}: process {number} has thawed"));
                if let Some(process) = self.process(machine, number) {
                    process.is_frozen = false;
                }
            }
            Output::Expelled { node, reason } => {
                self.say(|| format!("m{machine}: process {number}, which was {node}, is expelled: {reason:?}"));
                if let Some(process) = self.process(machine, number) {
                    process.is_expelled = true;
                    process.is_frozen = true;
                    process.drained_said = false;
                    process.recovering.clear();
                    process.node = None;
                    let resuming = Resuming { predecessor: node, successor: None, reclaimed_at: None };
                    process.resuming = Some(resuming).filter(|_| process.engine.may_resume());
                }
            }
            Output::Fence { victim, rung, person } => {
                self.say(|| format!("m{machine}: fences {victim} by {rung:?}"));
                let known = self.process(machine, number).map(|process| process.engine.epoch());
                let decided = known.map_or(Ok(()), |known| fenced_after_decided::check(victim, known));
                self.check(decided);
                let soon = now + self.rng.within(5 * MS..200 * MS);
                let pid = person.host.pid;
                self.at(soon, Event::Fence { machine, process: number, victim, rung, pid });
            }
            Output::AskGone { node, person } => {
                self.at(now, Event::LookForExit { machine, process: number, node, pid: person.host.pid });
            }
            Output::Occupied { by } => self.say(|| format!("m{machine}: occupied by {by:?}")),
            Output::OtherVersion { of } => self.say(|| format!("m{machine}: does not understand {of:?}")),
            Output::Recover { victim } => self.recover(machine, number, victim),
            Output::Blocked { nodes } => {
                self.say(|| format!("m{machine}: blocked by {nodes:?}"));
                let process = |name: &str| name.rsplit('p').next().and_then(|number| number.parse().ok());
                self.blocked.extend(nodes.iter().filter_map(|(node, name)| Some((*node, process(name)?))));
            }
            Output::Full(full) => self
                .say(|| format!("m{machine}: {}", full.map_or("a slot is free".to_owned(), |full| full.to_string()))),
            Output::Left { clean } => {
                self.say(|| format!("m{machine}: process {number} has left, clean: {clean}"));
                if let Some(process) = self.process(machine, number) {
                    process.leave = None;
                    process.is_dying = true;
                }
                self.exit_if_done(machine);
            }
        }
    }

    pub(super) fn pet(&mut self, machine: usize, number: u64) {
        let local = self.local(machine);
        let Some(process) = self.process(machine, number) else { return };
        if process.is_dying || !process.engine.may_pet(local) {
            return;
        }
        let beat = process.last_beat;
        self.check(lease_is_backed::pet(local, beat));
        let fires = self.now + WATCHDOG;
        self.machines[machine].watchdog = Some(fires);
        self.at(fires, Event::Watchdog { machine });
    }

    fn recover(&mut self, machine: usize, number: u64, victim: NodeId) {
        self.takeovers += 1;
        self.finish_resume(machine, number, victim);
        self.check_services(victim);
        let Some(by) = self.machines[machine].process.as_ref().and_then(|process| process.node) else { return };
        self.say(|| format!("m{machine}: {by} recovers {victim}"));
        // The lease gates of the victim and of a previous recoverer must be closed.
        let mut owners = vec![(victim, self.identities.get(&victim).copied())];
        match self.journals.recovers(victim, number, by) {
            Ok(Some((process, node))) => owners.push((node, Some(process))),
            Ok(None) => {}
            Err(text) => self.fail(text),
        }
        for (node, process) in owners {
            let Some(process) = process.filter(|process| *process != number) else { continue };
            let Some(home) = self.homes.get(&process).copied() else { continue };
            let local = self.local(home);
            let open = self
                .process(home, process)
                .is_some_and(|process| process.node == Some(node) && process.gate_is_open(local));
            // A clock that stopped with its machine closes the gate too late. Only the disk's reservation then keeps
            // the node from writing.
            let has_stood = self.process(home, process).is_some_and(|process| process.clock_has_stood);
            let cut = self.disk.has_reservations && !self.disk.registered.contains(&node.nonce);
            self.check(lease_ends_first::check(node, open && !(has_stood && cut)));
        }
        let writes = if self.rng.permille(200) { self.rng.within(20..80) } else { self.rng.within(1..5) } as u32;
        if let Some(process) = self.process(machine, number) {
            process.recovering.push((victim, writes));
        }
    }

    /// Tells the engine to continue after a loss of membership, or to leave, once no filesystem write is in flight.
    /// Disarms an idle watchdog.
    pub(super) fn settle(&mut self, machine: usize) {
        let now = self.now;
        let local = self.local(machine);
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.paused_until.is_some() || process.is_dying {
            return;
        }
        let number = process.number;
        let drained = process.is_drained(now);
        let idle = drained && process.engine_writes == 0;
        if !process.gate_is_open(local) && idle {
            // With the gate closed and no write in flight, the watchdog has nothing to guard.
            self.machines[machine].watchdog = None;
        }
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.is_expelled && drained && !process.drained_said {
            (process.drained_said, process.services) = (true, None);
            if process.resuming.is_some() {
                return self.stall_input(machine, number, StallInput::Resume);
            }
            return self.input(machine, number, Input::Drained);
        }
        if let Some((clean, false)) = process.leave
            && drained
        {
            (process.leave, process.services, process.resuming) = (Some((clean, true)), None, None);
            let node = process.node.filter(|_| clean);
            self.remembered.left_cleanly.extend(node);
            self.input(machine, number, Input::Leave { clean });
        }
    }

    pub(super) fn work(&mut self, machine: usize, number: u64) {
        let local = self.local(machine);
        let busy = self.rng.permille(500);
        let Some(process) = self.process(machine, number) else { return };
        let mut targets = Vec::new();
        let mut done = Vec::new();
        if process.paused_until.is_none() && process.gate_is_open(local) && process.outstanding < 4 {
            if let Some(node) = process.node.filter(|_| busy) {
                targets.push(Target::Journal(node));
            }
            let idle = process.outstanding == 0;
            for (victim, left) in &mut process.recovering {
                if *left > 0 {
                    *left -= 1;
                    targets.push(Target::Journal(*victim));
                } else if idle && targets.is_empty() {
                    done.push(*victim);
                }
            }
            process.recovering.retain(|(victim, _)| !done.contains(victim));
            process.outstanding += targets.len() as u32;
        }
        for target in targets {
            self.submit(machine, number, target, Answer::Data);
        }
        // A recoverer that was suspended after its last write, and fenced meanwhile, reports the completion to its
        // engine only now. Another node has restarted the recovery, and the report reaches no peer.
        let is_fenced =
            self.process(machine, number).map(|process| process.key).is_some_and(|key| !self.disk.accepts(key));
        for victim in done {
            if !is_fenced {
                self.remembered.recovered.insert(victim);
                let result = self.journals.recovered(victim, number);
                self.check(result);
                self.say(|| format!("m{machine}: {victim} is recovered"));
            }
            self.input(machine, number, Input::Recovered { victim });
        }
        self.look_after_registration(machine, number);
        self.settle(machine);
        let next = self.now + self.rng.within(60 * MS..150 * MS);
        self.at(next, Event::Work { machine, process: number });
    }

    /// A disk that has lost its reservations fences no node. A member that notices this leaves, and joins under a new
    /// key.
    fn look_after_registration(&mut self, machine: usize, number: u64) {
        let forgets = self.disk.has_forgotten;
        let Some(process) = self.process(machine, number) else { return };
        if forgets && process.node.is_some() && process.paused_until.is_none() {
            self.leave(machine, false);
        }
    }

    pub(super) fn register(&mut self, machine: usize, number: u64, nonce: Nonce) {
        let cut = self.now < self.machines[machine].path.cut_until;
        let Some(process) = self.process(machine, number) else { return };
        if cut || process.paused_until.is_some() {
            let later = self.now + 300 * MS;
            return self.at(later, Event::Register { machine, process: number, nonce });
        }
        let old = std::mem::replace(&mut process.key, nonce);
        self.disk.registered.remove(&old);
        self.disk.registered.insert(nonce);
        self.disk.has_forgotten = false;
        self.input(machine, number, Input::Registered);
    }
}

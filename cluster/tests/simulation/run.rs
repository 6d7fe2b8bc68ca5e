//! The phases of one simulation run. Faults are injected, and then stop so that the cluster heals. Some runs continue
//! with a routine stall, a lasting partition, or the departure of all nodes but one.

use std::collections::BTreeMap;

use cluster::times::Lease;
use test_kit::Rng;

use super::disk::Disk;
use super::faults::{self, Fault};
use super::invariants::heals::NodeView;
use super::invariants::{heals, last_node_serves, leave_completes, survivors_are_connected};
use super::machine::{Clock, Machine, Path};
use super::{FenceMode, LAYOUT, MS, S, Simulation, Us};

/// How a run ended.
pub struct Outcome {
    pub failure: Option<String>,
    pub digest: u64,
    pub timeline: Vec<String>,
    pub epochs: u64,
    pub takeovers: u64,
    pub mode: FenceMode,
    pub resumed: u64,
    pub stalls: u64,
    pub steady_reads: u64,
}

/// How long healing may take: some leases, the wait of the fencing method, and the time to join.
fn time_limit(mode: FenceMode) -> Us {
    match mode {
        FenceMode::Silence => 260 * S,
        // A long pause may have begun just before.
        _ => 200 * S,
    }
}

impl Simulation {
    fn new(seed: u64, focus: &Focus, verbose: bool) -> Self {
        let mut rng = Rng::from_state(seed);
        let mode = [
            FenceMode::Reservation,
            FenceMode::Agent,
            FenceMode::Watchdog,
            FenceMode::SameHost,
            FenceMode::Silence,
            FenceMode::Nothing,
        ][rng.index(6)];
        let mode = focus.mode.unwrap_or(mode);
        let count = rng.within(2..6) as usize;
        let lease = Lease::from_ms(if rng.permille(700) { 2500 } else { 1500 }).unwrap();
        let machines = (0..count)
            .map(|_| Machine {
                // Clocks start late enough to be stopped for as long as a run takes.
                clock: Clock {
                    offset: if mode == FenceMode::SameHost { 10_000 * S } else { rng.within(10_000 * S..11_000 * S) },
                    rate: if mode == FenceMode::SameHost { 1_000_000 } else { rng.within(996_000..1_004_000) },
                },
                boot: 1,
                process: None,
                path: Path::default(),
                watchdog: None,
                down_until: 0,
                should_run: true,
                reset_in_write: false,
                has_copy: false,
            })
            .collect();
        // Each run has only some kinds of faults, so that each of them is frequent in some runs.
        let mut kinds: Vec<Fault> = faults::ALL.into_iter().filter(|_| rng.permille(400)).collect();
        if !focus.faults.is_empty() {
            kinds = focus.faults.to_vec();
        }
        if mode == FenceMode::Silence {
            // Missing heartbeats prove nothing: a node that stalls for longer than the timeout writes late.
            kinds.retain(|kind| *kind != Fault::FailingDisk);
        }
        kinds.extend([Fault::Start, Fault::MendNetwork, Fault::MendDisk, Fault::Pause]);
        Self {
            mode,
            lease,
            shortest: if kinds.contains(&Fault::ChangeLease) { Lease::from_ms(1500).unwrap() } else { lease },
            now: 0,
            machines,
            disk: Disk::new(LAYOUT.len, mode == FenceMode::Reservation),
            copy: None,
            links: vec![vec![true; count]; count],
            loss_permille: if rng.permille(300) { 50 } else { 0 },
            flights: BTreeMap::new(),
            events: BTreeMap::new(),
            event_next: 0,
            flight_next: 0,
            process_next: 0,
            machine_of: BTreeMap::new(),
            identities: BTreeMap::new(),
            chain: Default::default(),
            blocked: BTreeMap::new(),
            journals: Default::default(),
            registers: Default::default(),
            register_order: Default::default(),
            generations: Default::default(),
            departures: Default::default(),
            faults: kinds,
            healing: false,
            quiet_until: if focus.has_twins { 15 * S } else { 0 },
            has_twins: focus.has_twins,
            failure: None,
            digest: 0xcbf2_9ce4_8422_2325,
            verbose,
            timeline: Vec::new(),
            steps: 0,
            takeovers: 0,
            fenced_at: BTreeMap::new(),
            resumed: 0,
            stalls: 0,
            steady_reads: 0,
            rng,
        }
    }

    /// Runs up to `end`, or until `done`.
    pub(super) fn run_until(&mut self, end: Us, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        let mut next_check = self.now;
        while self.failure.is_none() && self.now < end {
            if self.now >= next_check {
                if done(self) {
                    return true;
                }
                next_check = self.now + 100 * MS;
            }
            if !self.step() {
                // Time advances even if no event is pending.
                self.now += 100 * MS;
            }
        }
        false
    }

    fn views(&mut self) -> Vec<NodeView> {
        let mut views = Vec::new();
        for machine in 0..self.machines.len() {
            let local = self.local_time(machine);
            let Some(process) = &self.machines[machine].process else { continue };
            let epoch = process.engine.epoch();
            views.push(NodeView {
                name: format!("m{machine}p{}", process.number),
                state: process.engine.state(),
                serves: process.engine.member().is_some() && process.gate_is_open(local),
                epoch: epoch.number,
                members: epoch.members.len(),
                victims: epoch.victims.len(),
            });
        }
        views
    }

    fn heal(&mut self) {
        self.log(|| "== no more faults".to_owned());
        self.healing = true;
        self.restore_network();
        self.restore_disk();
        self.loss_permille = 0;
        let end = self.now + time_limit(self.mode);
        let healed = self.run_until(end, |sim| {
            for machine in 0..sim.machines.len() {
                if sim.machines[machine].should_run {
                    sim.start(machine);
                }
            }
            let up = sim.machines.iter().filter(|machine| machine.process.is_some()).count();
            up == sim.machines.len() && heals::check(&sim.views()).is_ok()
        });
        if !healed && self.failure.is_none() {
            let views = self.views();
            let text = heals::check(&views).err().unwrap_or_else(|| format!("not everybody is up: {views:?}"));
            self.fail(text);
        }
        let waiting: Vec<String> = self
            .machines
            .iter()
            .filter_map(|machine| machine.process.as_ref())
            .filter(|process| process.leave.is_some())
            .map(|process| process.number.to_string())
            .collect();
        self.check(leave_completes::check(&waiting));
    }

    /// Cuts random links, without other faults, and runs until the survivors reach each other.
    fn split(&mut self) {
        self.log(|| "== a split that lasts".to_owned());
        for a in 0..self.links.len() {
            for b in 0..self.links.len() {
                self.links[a][b] &= !self.rng.permille(250);
            }
        }
        let end = self.now + time_limit(self.mode);
        let settled = self.run_until(end, |sim| {
            let serving = sim.serving();
            survivors_are_connected::check(&serving, &sim.links).is_ok()
        });
        if !settled && self.failure.is_none() {
            let result = survivors_are_connected::check(&self.serving(), &self.links);
            self.check(result);
        }
        self.restore_network();
    }

    fn serving(&self) -> Vec<usize> {
        let is_serving = |machine: &usize| {
            let process = self.machines[*machine].process.as_ref();
            process.is_some_and(|process| process.gate_is_open(self.local_time(*machine)))
        };
        (0..self.machines.len()).filter(is_serving).collect()
    }

    /// Removes all nodes but one, each in a random way, and checks that the last one serves.
    fn shrink(&mut self) {
        self.log(|| "== down to one".to_owned());
        let last = self.rng.index(self.machines.len());
        for machine in 0..self.machines.len() {
            self.machines[machine].should_run = machine == last;
            if machine == last {
                continue;
            }
            match self.rng.within(0..4) {
                0 => self.leave(machine, true),
                1 => self.kill(machine),
                2 if self.mode != FenceMode::SameHost => self.reset(machine),
                _ => self.leave(machine, false),
            }
            let pause = self.now + self.rng.within(0..4 * S);
            self.run_until(pause, |_| false);
        }
        let end = self.now + time_limit(self.mode);
        let mut confirmed_at = 0;
        let served = self.run_until(end, |sim| {
            // Without a fencing method, the operator confirms the dead nodes every ten seconds.
            if matches!(sim.mode, FenceMode::Nothing | FenceMode::Silence) && sim.now >= confirmed_at + 10 * S {
                confirmed_at = sim.now;
                sim.confirm_dead();
            }
            for machine in 0..sim.machines.len() {
                let is_overdue = machine != last && sim.now + 60 * S > end;
                if is_overdue && sim.machines[machine].process.is_some() {
                    sim.kill(machine);
                }
            }
            sim.start(last);
            let views = sim.views();
            views.len() == 1 && last_node_serves::check(&views[0]).is_ok()
        });
        if !served && self.failure.is_none() {
            let views = self.views();
            self.fail(format!("the last node does not serve: {views:?}"));
        }
    }
}

/// Restricts a run, so that it is likely to reach a particular case.
#[derive(Debug, Clone, Copy, Default)]
pub struct Focus {
    pub mode: Option<FenceMode>,
    /// The kinds of faults. Empty means a random subset.
    pub faults: &'static [Fault],
    /// All machines have the same identity, like clones of one image. A node that starts while its twin is paused
    /// cannot detect it, so all nodes start before the first fault.
    pub has_twins: bool,
    /// The run always includes a lasting partition.
    pub has_split: bool,
}

/// Runs one seed without restrictions.
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    run_focused(seed, &Focus::default(), verbose)
}

/// Runs one seed under the restrictions of `focus`.
pub fn run_focused(seed: u64, focus: &Focus, verbose: bool) -> Outcome {
    let mut sim = Simulation::new(seed, focus, verbose);
    let (mode, lease, count) = (sim.mode, sim.lease, sim.machines.len());
    sim.log(|| format!("seed {seed}: {count} nodes, fenced by {mode:?}, lease {} ms", lease.as_ms()));
    for machine in 0..count {
        if sim.has_twins || sim.rng.permille(800) {
            sim.start(machine);
        }
        let pause = sim.now + if sim.rng.permille(500) { 0 } else { sim.rng.within(0..S) };
        sim.run_until(pause, |_| false);
    }
    sim.schedule_fault();
    sim.run_until(sim.quiet_until, |_| false);
    let end = sim.now + sim.rng.within(20 * S..90 * S);
    sim.run_until(end, |_| false);
    if sim.failure.is_none() {
        sim.heal();
    }
    if sim.failure.is_none() && sim.rng.permille(250) {
        sim.routine_stall();
    }
    if sim.failure.is_none() && (focus.has_split || sim.rng.permille(200)) {
        sim.split();
    }
    if sim.failure.is_none() && sim.rng.permille(500) {
        sim.shrink();
    }
    Outcome {
        failure: sim.failure.take(),
        digest: sim.digest,
        epochs: sim.chain.last().map_or(0, |epoch| epoch.number),
        takeovers: sim.takeovers,
        resumed: sim.resumed,
        stalls: sim.stalls,
        steady_reads: sim.steady_reads,
        timeline: sim.timeline,
        mode,
    }
}

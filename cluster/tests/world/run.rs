//! The phases of one simulation run. Faults are injected, and then stop so that the cluster heals. Some runs continue
//! with a routine stall, a lasting partition, or the departure of all nodes but one.

use std::collections::BTreeMap;

use cluster::times::Lease;
use test_kit::Rng;

use super::disk::Disk;
use super::faults::{self, Fault};
use super::invariants::heals::NodeView;
use super::invariants::{answered, heals, last_node_serves, survivors_hear_each_other};
use super::machine::{Clock, Machine, Path};
use super::stalls::Release;
use super::{LAYOUT, MS, Mode, S, Us, World};

/// How a run ended.
pub struct Outcome {
    pub failure: Option<String>,
    pub digest: u64,
    pub timeline: Vec<String>,
    pub epochs: u64,
    pub takeovers: u64,
    pub mode: Mode,
    pub resumed: u64,
    pub stalls: u64,
    pub steady_reads: u64,
}

/// How long healing may take: some leases, the wait of the fencing method, and the time to join.
fn patience(mode: Mode) -> Us {
    match mode {
        Mode::Silence => 260 * S,
        // A long pause may have begun just before.
        _ => 200 * S,
    }
}

impl World {
    fn new(seed: u64, focus: &Focus, verbose: bool) -> Self {
        let mut rng = Rng::from_state(seed);
        let mode = [Mode::Reservation, Mode::Agent, Mode::Watchdog, Mode::SameHost, Mode::Silence, Mode::Nothing]
            [rng.index(6)];
        let mode = focus.mode.unwrap_or(mode);
        let count = rng.within(2..6) as usize;
        let lease = Lease::from_ms(if rng.permille(700) { 2500 } else { 1500 }).unwrap();
        let machines = (0..count)
            .map(|_| Machine {
                // Clocks start late enough to be stopped for as long as a run takes.
                clock: Clock {
                    offset: if mode == Mode::SameHost { 10_000 * S } else { rng.within(10_000 * S..11_000 * S) },
                    rate: if mode == Mode::SameHost { 1_000_000 } else { rng.within(996_000..1_004_000) },
                },
                boot: 1,
                process: None,
                path: Path::default(),
                watchdog: None,
                down_until: 0,
                wanted: true,
                reset_in_write: false,
                has_copy: false,
            })
            .collect();
        // Each run has only some kinds of faults, so that each of them is frequent in some runs.
        let mut kinds: Vec<Fault> = faults::ALL.into_iter().filter(|_| rng.permille(400)).collect();
        if !focus.faults.is_empty() {
            kinds = focus.faults.to_vec();
        }
        if mode == Mode::Silence {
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
            disk: Disk::new(LAYOUT.len, mode == Mode::Reservation),
            copy: None,
            links: vec![vec![true; count]; count],
            loss_permille: if rng.permille(300) { 50 } else { 0 },
            flights: BTreeMap::new(),
            events: BTreeMap::new(),
            event_next: 0,
            flight_next: 0,
            process_next: 0,
            homes: BTreeMap::new(),
            identities: BTreeMap::new(),
            chain: Default::default(),
            blocked: BTreeMap::new(),
            journals: Default::default(),
            registers: Default::default(),
            forward: Default::default(),
            generations: Default::default(),
            remembered: Default::default(),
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
            release: focus.release,
            fenced_at: BTreeMap::new(),
            resumed: 0,
            stalls: 0,
            steady_reads: 0,
            rng,
        }
    }

    /// Runs up to `end`, or until `done`.
    pub(super) fn run_until(&mut self, end: Us, mut done: impl FnMut(&mut Self) -> bool) -> bool {
        let mut look = self.now;
        while self.failure.is_none() && self.now < end {
            if self.now >= look {
                if done(self) {
                    return true;
                }
                look = self.now + 100 * MS;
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
            let local = self.local(machine);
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
        self.say(|| "== no more faults".to_owned());
        self.healing = true;
        self.mend_network();
        self.mend_disk();
        self.loss_permille = 0;
        let end = self.now + patience(self.mode);
        let healed = self.run_until(end, |world| {
            for machine in 0..world.machines.len() {
                if world.machines[machine].wanted {
                    world.start(machine);
                }
            }
            let up = world.machines.iter().filter(|machine| machine.process.is_some()).count();
            up == world.machines.len() && heals::check(&world.views()).is_ok()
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
        self.check(answered::check(&waiting));
    }

    /// Cuts random links, without other faults, and runs until the survivors reach each other.
    fn split(&mut self) {
        self.say(|| "== a split that lasts".to_owned());
        for a in 0..self.links.len() {
            for b in 0..self.links.len() {
                self.links[a][b] &= !self.rng.permille(250);
            }
        }
        let end = self.now + patience(self.mode);
        let settled = self.run_until(end, |world| {
            let serving = world.serving();
            survivors_hear_each_other::check(&serving, &world.links).is_ok()
        });
        if !settled && self.failure.is_none() {
            let result = survivors_hear_each_other::check(&self.serving(), &self.links);
            self.check(result);
        }
        self.mend_network();
    }

    fn serving(&self) -> Vec<usize> {
        let is_serving = |machine: &usize| {
            let process = self.machines[*machine].process.as_ref();
            process.is_some_and(|process| process.gate_is_open(self.local(*machine)))
        };
        (0..self.machines.len()).filter(is_serving).collect()
    }

    /// Removes all nodes but one, each in a random way, and checks that the last one serves.
    fn shrink(&mut self) {
        self.say(|| "== down to one".to_owned());
        let last = self.rng.index(self.machines.len());
        for machine in 0..self.machines.len() {
            self.machines[machine].wanted = machine == last;
            if machine == last {
                continue;
            }
            match self.rng.within(0..4) {
                0 => self.leave(machine, true),
                1 => self.kill(machine),
                2 if self.mode != Mode::SameHost => self.reset(machine),
                _ => self.leave(machine, false),
            }
            let pause = self.now + self.rng.within(0..4 * S);
            self.run_until(pause, |_| false);
        }
        let end = self.now + patience(self.mode);
        let mut asked = 0;
        let served = self.run_until(end, |world| {
            // Without a fencing method, the operator confirms the dead nodes every ten seconds.
            if matches!(world.mode, Mode::Nothing | Mode::Silence) && world.now >= asked + 10 * S {
                asked = world.now;
                world.confirm_dead();
            }
            for machine in 0..world.machines.len() {
                let resigned = machine != last && world.now + 60 * S > end;
                if resigned && world.machines[machine].process.is_some() {
                    world.kill(machine);
                }
            }
            world.start(last);
            let views = world.views();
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
    pub mode: Option<Mode>,
    /// The kinds of faults. Empty means a random subset.
    pub faults: &'static [Fault],
    /// All machines have the same identity, like clones of one image. A node that starts while its twin is paused
    /// cannot detect it, so all nodes start before the first fault.
    pub has_twins: bool,
    /// The run always includes a lasting partition.
    pub has_split: bool,
    pub release: Release,
}

/// Runs one seed, mostly with nodes of the current release.
pub fn play(seed: u64, verbose: bool) -> Outcome {
    let release = match seed % 7 {
        0 => Release::First,
        1 => Release::Mixed,
        _ => Release::Current,
    };
    play_in(seed, &Focus { release, ..Focus::default() }, verbose)
}

/// Runs one seed under the restrictions of `focus`.
pub fn play_in(seed: u64, focus: &Focus, verbose: bool) -> Outcome {
    let mut world = World::new(seed, focus, verbose);
    let (mode, lease, count) = (world.mode, world.lease, world.machines.len());
    world.say(|| format!("seed {seed}: {count} nodes, fenced by {mode:?}, lease {} ms", lease.as_ms()));
    for machine in 0..count {
        if world.has_twins || world.rng.permille(800) {
            world.start(machine);
        }
        let pause = world.now + if world.rng.permille(500) { 0 } else { world.rng.within(0..S) };
        world.run_until(pause, |_| false);
    }
    world.schedule_fault();
    world.run_until(world.quiet_until, |_| false);
    let end = world.now + world.rng.within(20 * S..90 * S);
    world.run_until(end, |_| false);
    if world.failure.is_none() {
        world.heal();
    }
    if world.failure.is_none() && focus.release == Release::Current && world.rng.permille(250) {
        world.routine_stall();
    }
    if world.failure.is_none() && (focus.has_split || world.rng.permille(200)) {
        world.split();
    }
    if world.failure.is_none() && world.rng.permille(500) {
        world.shrink();
    }
    Outcome {
        failure: world.failure.take(),
        digest: world.digest,
        epochs: world.chain.last().map_or(0, |epoch| epoch.number),
        takeovers: world.takeovers,
        resumed: world.resumed,
        stalls: world.stalls,
        steady_reads: world.steady_reads,
        timeline: world.timeline,
        mode,
    }
}

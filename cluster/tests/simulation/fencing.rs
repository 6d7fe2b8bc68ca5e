//! Simulates the fencing methods, which sometimes fail.

use cluster::engine::io::{FenceMethodKind, Input, PowerState};
use cluster::id::NodeId;

use super::{Event, MS, Simulation};

impl Simulation {
    /// Samples the state of the machine that ran process `pid`. It may change before the reply arrives.
    pub(super) fn report_power(&mut self, machine: usize, number: u64, node: NodeId, pid: u32) {
        let state = match self.machine_of.get(&u64::from(pid)).filter(|_| self.rng.permille(850)) {
            Some(asked) if self.now < self.machines[*asked].down_until => PowerState::Off,
            Some(_) => PowerState::On,
            None => PowerState::Unknown,
        };
        let soon = self.now + self.rng.within(MS..700 * MS);
        self.schedule(soon, Event::Deliver { machine, process: number, input: Input::Power { node, state } });
    }

    pub(super) fn fence(&mut self, machine: usize, number: u64, victim: NodeId, method: FenceMethodKind, pid: u32) {
        if self.process(machine, number).is_none_or(|process| process.is_exiting) {
            return;
        }
        let roll = self.rng.within(0..100);
        let result = |succeeded| Input::Fenced { victim, method, is_confirmed: succeeded };
        let victim_machine = self.machine_of.get(&u64::from(pid)).copied();
        match method {
            FenceMethodKind::Reservation => {
                let key = self.process(machine, number).map(|process| process.key);
                let cut = self.now < self.machines[machine].path.cut_until;
                let can_preempt = key.is_some_and(|key| self.disk.registered.contains(&key)) && !cut && roll >= 10;
                if can_preempt {
                    self.disk.registered.remove(&victim.nonce);
                    self.abort_writes(victim.nonce);
                }
                for other in 0..self.machines.len() {
                    self.exit_if_done(other);
                }
                self.input(machine, number, result(can_preempt && roll >= 15));
            }
            FenceMethodKind::Agent => {
                if roll < 25 {
                    return self.input(machine, number, result(false));
                }
                if let Some(victim_machine) = victim_machine {
                    self.reset(victim_machine);
                }
                self.schedule(self.now + 5 * MS, Event::Deliver { machine, process: number, input: result(true) });
            }
            FenceMethodKind::SameHost => {
                if let Some(victim_machine) = victim_machine
                    && self.process(victim_machine, u64::from(pid)).is_some()
                {
                    self.kill(victim_machine);
                    let again = Event::Fence { machine, process: number, victim, method, pid };
                    return self.schedule(self.now + 50 * MS, again);
                }
                self.input(machine, number, result(true));
            }
        }
    }
}

//! Simulates the fencing methods, which sometimes fail.

use cluster::engine::io::{Input, Rung};
use cluster::id::NodeId;

use super::{Event, MS, World};

impl World {
    pub(super) fn fence(&mut self, machine: usize, number: u64, victim: NodeId, rung: Rung, pid: u32) {
        if self.process(machine, number).is_none_or(|process| process.is_dying) {
            return;
        }
        let luck = self.rng.within(0..100);
        let answer = |proven| Input::Fenced { victim, rung, proven };
        let home = self.homes.get(&u64::from(pid)).copied();
        match rung {
            Rung::Reservation => {
                let key = self.process(machine, number).map(|process| process.key);
                let cut = self.now < self.machines[machine].path.cut_until;
                let may = key.is_some_and(|key| self.disk.registered.contains(&key)) && !cut && luck >= 10;
                if may {
                    self.disk.registered.remove(&victim.nonce);
                    self.abort_writes(victim.nonce);
                }
                for other in 0..self.machines.len() {
                    self.exit_if_done(other);
                }
                self.input(machine, number, answer(may && luck >= 15));
            }
            Rung::Agent => {
                if luck < 25 {
                    return self.input(machine, number, answer(false));
                }
                if let Some(home) = home {
                    self.reset(home);
                }
                self.at(self.now + 5 * MS, Event::Deliver { machine, process: number, input: answer(true) });
            }
            Rung::SameHost => {
                if let Some(home) = home
                    && self.process(home, u64::from(pid)).is_some()
                {
                    self.kill(home);
                    let again = Event::Fence { machine, process: number, victim, rung, pid };
                    return self.at(self.now + 50 * MS, again);
                }
                self.input(machine, number, answer(true));
            }
        }
    }
}

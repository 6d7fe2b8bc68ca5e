//! The simulated workload: each node's random lock operations, and its reactions to grants, refusals and callbacks.

use dlm::{Input, LockId, Manner, Mode, NodeId, ResourceName, Value};

use super::invariants::values::Truth;
use super::invariants::{exclusion, replay, values};
use super::user::Used;
use super::{Event, World};

impl World {
    /// A lock of a live node. A failed node demotes nothing and sets no LVB.
    fn used(&mut self, id: NodeId, lock: LockId) -> Option<&mut Used> {
        self.nodes.get_mut(&id).filter(|node| node.alive)?.user.locks.get_mut(&lock)
    }

    /// Performs one random operation on a node, and schedules the next.
    pub fn act(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id).filter(|node| node.alive) else { return };
        if self.faults_over() || node.user.leaving || node.space.epoch().0 == 0 {
            if self.faults_over() {
                self.finish_ranges(id);
            } else {
                self.at(3_000, Event::Act(id));
            }
            return;
        }
        let (mut idle, waiting, count) = (node.user.idle(), node.user.waiting(), node.user.locks.len());
        idle.retain(|lock| !self.files.contains(&node.user.locks[lock].name));
        let resigned = node.user.resigned;
        let after = self.rng.between(300, 8_000);
        self.at(after, Event::Act(id));
        if !self.files.is_empty() && self.rng.chance(75) {
            return self.use_ranges(id);
        }
        match self.rng.below(100) {
            0..35 if count < 8 => {
                let name = self.some_name(id);
                self.request(id, name);
            }
            35..39 if !idle.is_empty() => {
                let lock = *self.rng.pick(&idle);
                self.use_again(id, lock, 30);
            }
            39..55 if !idle.is_empty() => {
                let lock = *self.rng.pick(&idle);
                let mode = self.some_mode();
                self.convert(id, lock, mode);
            }
            55..65 if !idle.is_empty() => {
                let lock = *self.rng.pick(&idle);
                self.release(id, lock);
            }
            65..85 if !idle.is_empty() => {
                let lock = *self.rng.pick(&idle);
                self.change(id, lock);
            }
            85..92 if !waiting.is_empty() => {
                let lock = *self.rng.pick(&waiting);
                if let Some(used) = self.used(id, lock) {
                    used.cancelled = true;
                }
                self.input(id, Input::Cancel { lock });
            }
            92..96 if count < 8 && !resigned => self.create(id),
            96..100 => {
                let name = self.some_name(id);
                self.glimpse(id, name);
            }
            _ => (),
        }
    }

    /// Repeatedly converts a lock to EX, changes the protected data, and converts down again.
    pub fn use_again(&mut self, id: NodeId, lock: LockId, times: u64) {
        let Some(used) = self.used(id, lock) else { return };
        let (name, held, waits) = (used.name, used.held, used.wanted.is_some());
        let changed = self.nodes.get(&id).is_some_and(|node| node.user.journal.contains_key(&name));
        match held {
            Some(Mode::Null) if !waits => self.convert(id, lock, Mode::Exclusive),
            Some(Mode::Exclusive) if !waits && !changed => self.change(id, lock),
            Some(_) if !waits => self.convert(id, lock, Mode::Null),
            _ => (),
        }
        if times > 0 && !self.faults_over() {
            let after = self.rng.between(50, 800);
            self.at(after, Event::UseAgain(id, lock, times - 1));
        }
    }

    fn some_name(&mut self, id: NodeId) -> ResourceName {
        let known = self.nodes.get(&id).and_then(|node| node.user.names_known).unwrap_or(self.names.len());
        if self.apart && self.rng.chance(85) {
            return self.names[usize::from(id.slot) % known];
        }
        *self.rng.pick(&self.names[..known])
    }

    fn some_mode(&mut self) -> Mode {
        const OFTEN: [Mode; 10] = [
            Mode::Null,
            Mode::ConcurrentRead,
            Mode::ConcurrentWrite,
            Mode::ProtectedRead,
            Mode::ProtectedRead,
            Mode::ProtectedRead,
            Mode::ProtectedWrite,
            Mode::Exclusive,
            Mode::Exclusive,
            Mode::Exclusive,
        ];
        *self.rng.pick(&OFTEN)
    }

    fn manner(&mut self) -> Manner {
        let alternate = self.rng.chance(10).then(|| self.some_mode());
        Manner { try_only: self.rng.chance(15), alternate }
    }

    fn request(&mut self, id: NodeId, name: ResourceName) {
        let (mode, manner) = (self.some_mode(), self.manner());
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let lock = node.user.fresh();
        node.user.locks.insert(lock, Used { name, held: None, wanted: Some(mode), asked: None, cancelled: false });
        self.input(id, Input::Request { lock, name, mode, manner });
    }

    fn create(&mut self, id: NodeId) {
        self.number_next += 1;
        let name = ResourceName { class: dlm::Class(1), number: self.number_next, generation: 1 };
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let lock = node.user.fresh();
        let mode = Mode::Exclusive;
        node.user.locks.insert(lock, Used { name, held: None, wanted: Some(mode), asked: None, cancelled: false });
        self.secrets.insert(name, id);
        self.input(id, Input::Create { lock, name, mode });
        self.change(id, lock);
    }

    /// Changes the data that a lock protects, which adds the resource to the node's journal.
    fn change(&mut self, id: NodeId, lock: LockId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.alive) else { return };
        if let Some(used) = node.user.locks.get(&lock)
            && let Some(mode) = used.effective().filter(|mode| mode.writes())
        {
            let before = node.user.journal.get(&used.name).copied().unwrap_or(Mode::Null);
            node.user.journal.insert(used.name, before.join(mode));
        }
    }

    /// Writes back the changes under a lock before it is demoted to `to`. May return a new LVB.
    fn make_good(&mut self, id: NodeId, lock: LockId, to: Option<Mode>) -> Option<Vec<u8>> {
        let sets = self.rng.chance(70);
        let bytes = self.rng.next_u64().to_le_bytes().to_vec();
        let node = self.nodes.get_mut(&id)?;
        let used = node.user.locks.get_mut(&lock)?;
        let (name, held) = (used.name, used.held?);
        if held.writes() && to != Some(held) {
            node.user.journal.remove(&name);
        }
        used.held = to;
        used.asked = used.asked.filter(|_| to.is_some());
        if !sets || !held.sets_value() {
            return None;
        }
        self.truths.insert(name, Truth::Set(bytes.clone()));
        self.history.set(name, Some(bytes.clone()), self.now);
        Some(bytes)
    }

    pub fn convert(&mut self, id: NodeId, lock: LockId, mode: Mode) {
        let mut manner = self.manner();
        let Some(used) = self.used(id, lock) else { return };
        let Some(held) = used.held else { return };
        manner.alternate = manner.alternate.filter(|alternate| alternate.covers(held));
        let value = if held.covers(mode) {
            self.make_good(id, lock, Some(mode))
        } else {
            used.wanted = Some(mode);
            used.cancelled = false;
            // If the conversion drops write access, the changes must be written back first, too.
            if held.writes() && !held.meet(mode).writes() {
                let name = used.name;
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.user.journal.remove(&name);
                }
            }
            None
        };
        self.input(id, Input::Convert { lock, mode, manner, value });
    }

    pub fn release(&mut self, id: NodeId, lock: LockId) {
        let value = self.make_good(id, lock, None);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(used) = node.user.locks.remove(&lock) else { return };
        self.forget_ranges(id, used.name, None);
        if self.beliefs().iter().all(|belief| belief.name != used.name)
            && let Some(Truth::Set(bytes)) = self.truths.get(&used.name).cloned()
        {
            self.truths.insert(used.name, Truth::Fading(bytes));
        }
        self.input(id, Input::Unlock { lock, value });
    }

    pub fn demote(&mut self, id: NodeId, lock: LockId) {
        let Some(used) = self.used(id, lock).filter(|used| used.is_in_the_way()) else { return };
        let (held, asked) = (used.held, used.asked);
        let fitting: Vec<Mode> = Mode::ALL
            .into_iter()
            .filter(|mode| {
                held.is_some_and(|held| held.covers(*mode)) && asked.is_some_and(|asked| asked.compatible(*mode))
            })
            .collect();
        if self.rng.chance(40) || fitting.is_empty() {
            self.release(id, lock);
        } else {
            let mode = *self.rng.pick(&fitting);
            self.convert(id, lock, mode);
        }
    }

    fn make_room_soon(&mut self, id: NodeId, lock: LockId) {
        if self.used(id, lock).is_some_and(|used| used.is_in_the_way()) {
            let after = self.rng.between(50, 15_000);
            self.at(after, Event::Demote(id, lock));
        }
    }

    pub fn granted(&mut self, id: NodeId, lock: LockId, mode: Mode, value: Option<&Value>) {
        self.grants += 1;
        let Some(used) = self.used(id, lock) else {
            return self.violated(Err(format!("node {id} is granted lock {}, which it does not know", lock.0)));
        };
        if used.wanted.is_none() {
            return self.violated(Err(format!("node {id} is granted lock {} twice", lock.0)));
        }
        used.held = Some(mode);
        used.wanted = None;
        let name = used.name;
        self.violated(exclusion::check(&self.beliefs(), name));
        self.violated(replay::check(&self.unreplayed, name, mode));
        self.violated(values::check(&self.truths, name, mode, value));
        if self.gone == 0 {
            let others = self.beliefs().iter().any(|belief| belief.name == name && belief.lock != lock);
            self.violated(values::check_kept(&self.truths, name, mode, value, others));
        }
        self.make_room_soon(id, lock);
    }

    pub fn refused(&mut self, id: NodeId, lock: LockId, held: Option<Mode>) {
        let Some(used) = self.used(id, lock) else { return };
        used.wanted = None;
        used.held = held;
        let name = used.name;
        if held.is_none() {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.user.locks.remove(&lock);
            }
        } else {
            self.violated(exclusion::check(&self.beliefs(), name));
            self.make_room_soon(id, lock);
        }
    }

    pub fn blocking(&mut self, id: NodeId, lock: LockId, wanted: Mode) {
        let Some(used) = self.used(id, lock) else { return };
        used.asked = Some(used.asked.map_or(wanted, |asked| asked.join(wanted)));
        let waits = used.wanted.is_some() && !used.cancelled;
        if waits && self.rng.chance(30) {
            if let Some(used) = self.used(id, lock) {
                used.cancelled = true;
            }
            self.input(id, Input::Cancel { lock });
        } else {
            self.make_room_soon(id, lock);
        }
    }
}

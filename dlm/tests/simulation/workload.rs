//! The simulated workload: each node's random lock operations, and its reactions to grants, refusals and callbacks.

use dlm::{Input, LockId, LockValueBlock, Mode, NodeId, RequestFlags, ResourceName};

use super::invariants::values::ExpectedValue;
use super::invariants::{exclusion, replay, values};
use super::user::UserLock;
use super::{Event, Simulation};

impl Simulation {
    /// A lock of a live node. A failed node demotes nothing and sets no LVB.
    fn user_lock(&mut self, id: NodeId, lock: LockId) -> Option<&mut UserLock> {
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
                self.unlock(id, lock);
            }
            65..85 if !idle.is_empty() => {
                let lock = *self.rng.pick(&idle);
                self.change(id, lock);
            }
            85..92 if !waiting.is_empty() => {
                let lock = *self.rng.pick(&waiting);
                if let Some(user_lock) = self.user_lock(id, lock) {
                    user_lock.cancelled = true;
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
        let Some(user_lock) = self.user_lock(id, lock) else { return };
        let (name, held, waits) = (user_lock.name, user_lock.held, user_lock.wanted.is_some());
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
        if self.has_affinity && self.rng.chance(85) {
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

    fn flags(&mut self) -> RequestFlags {
        let alternate = self.rng.chance(10).then(|| self.some_mode());
        RequestFlags { try_only: self.rng.chance(15), alternate }
    }

    fn request(&mut self, id: NodeId, name: ResourceName) {
        let (mode, flags) = (self.some_mode(), self.flags());
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let lock = node.user.next_lock_id();
        node.user
            .locks
            .insert(lock, UserLock { name, held: None, wanted: Some(mode), blocked_mode: None, cancelled: false });
        self.input(id, Input::Request { lock, name, mode, flags });
    }

    fn create(&mut self, id: NodeId) {
        self.number_next += 1;
        let name = ResourceName { class: dlm::Class(1), number: self.number_next, generation: 1 };
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let lock = node.user.next_lock_id();
        let mode = Mode::Exclusive;
        node.user
            .locks
            .insert(lock, UserLock { name, held: None, wanted: Some(mode), blocked_mode: None, cancelled: false });
        self.unpublished.insert(name, id);
        self.input(id, Input::Create { lock, name, mode });
        self.change(id, lock);
    }

    /// Changes the data that a lock protects, which adds the resource to the node's journal.
    fn change(&mut self, id: NodeId, lock: LockId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.alive) else { return };
        if let Some(user_lock) = node.user.locks.get(&lock)
            && let Some(mode) = user_lock.effective().filter(|mode| mode.writes())
        {
            let before = node.user.journal.get(&user_lock.name).copied().unwrap_or(Mode::Null);
            node.user.journal.insert(user_lock.name, before.join(mode));
        }
    }

    /// Writes back the changes under a lock before it is demoted to `to`. May return a new LVB.
    fn write_back(&mut self, id: NodeId, lock: LockId, to: Option<Mode>) -> Option<Vec<u8>> {
        let sets = self.rng.chance(70);
        let bytes = self.rng.next_u64().to_le_bytes().to_vec();
        let node = self.nodes.get_mut(&id)?;
        let user_lock = node.user.locks.get_mut(&lock)?;
        let (name, held) = (user_lock.name, user_lock.held?);
        if held.writes() && to != Some(held) {
            node.user.journal.remove(&name);
        }
        user_lock.held = to;
        user_lock.blocked_mode = user_lock.blocked_mode.filter(|_| to.is_some());
        if !sets || !held.sets_value() {
            return None;
        }
        self.expected_values.insert(name, ExpectedValue::Set(bytes.clone()));
        self.history.set(name, Some(bytes.clone()), self.now);
        Some(bytes)
    }

    pub fn convert(&mut self, id: NodeId, lock: LockId, mode: Mode) {
        let mut flags = self.flags();
        let Some(user_lock) = self.user_lock(id, lock) else { return };
        let Some(held) = user_lock.held else { return };
        flags.alternate = flags.alternate.filter(|alternate| alternate.covers(held));
        let value = if held.covers(mode) {
            self.write_back(id, lock, Some(mode))
        } else {
            user_lock.wanted = Some(mode);
            user_lock.cancelled = false;
            // If the conversion drops write access, the changes must be written back first, too.
            if held.writes() && !held.meet(mode).writes() {
                let name = user_lock.name;
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.user.journal.remove(&name);
                }
            }
            None
        };
        self.input(id, Input::Convert { lock, mode, flags, value, payload: None });
    }

    pub fn unlock(&mut self, id: NodeId, lock: LockId) {
        let value = self.write_back(id, lock, None);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(user_lock) = node.user.locks.remove(&lock) else { return };
        self.forget_ranges(id, user_lock.name, None);
        if self.held_locks().iter().all(|holder| holder.name != user_lock.name)
            && let Some(ExpectedValue::Set(bytes)) = self.expected_values.get(&user_lock.name).cloned()
        {
            self.expected_values.insert(user_lock.name, ExpectedValue::MaybeFreed(bytes));
        }
        self.input(id, Input::Unlock { lock, value, payload: None });
    }

    pub fn demote(&mut self, id: NodeId, lock: LockId) {
        let Some(user_lock) = self.user_lock(id, lock).filter(|user_lock| user_lock.must_demote()) else { return };
        let (held, blocked_mode) = (user_lock.held, user_lock.blocked_mode);
        let fitting: Vec<Mode> = Mode::ALL
            .into_iter()
            .filter(|mode| {
                held.is_some_and(|held| held.covers(*mode))
                    && blocked_mode.is_some_and(|blocked_mode| blocked_mode.compatible(*mode))
            })
            .collect();
        if self.rng.chance(40) || fitting.is_empty() {
            self.unlock(id, lock);
        } else {
            let mode = *self.rng.pick(&fitting);
            self.convert(id, lock, mode);
        }
    }

    fn schedule_demotion(&mut self, id: NodeId, lock: LockId) {
        if self.user_lock(id, lock).is_some_and(|user_lock| user_lock.must_demote()) {
            let after = self.rng.between(50, 15_000);
            self.at(after, Event::Demote(id, lock));
        }
    }

    pub fn granted(&mut self, id: NodeId, lock: LockId, mode: Mode, value: Option<&LockValueBlock>) {
        self.grants += 1;
        let Some(user_lock) = self.user_lock(id, lock) else {
            return self.record_check(Err(format!("node {id} is granted lock {}, which it does not know", lock.0)));
        };
        if user_lock.wanted.is_none() {
            return self.record_check(Err(format!("node {id} is granted lock {} twice", lock.0)));
        }
        user_lock.held = Some(mode);
        user_lock.wanted = None;
        let name = user_lock.name;
        self.record_check(exclusion::check(&self.held_locks(), name));
        self.record_check(replay::check(&self.unreplayed, name, mode));
        self.record_check(values::check(&self.expected_values, name, mode, value));
        // An evicted node that still runs does not see the locks that members have taken since.
        if self.failures == 0 && self.cluster.members.contains(&id) {
            let others = self.held_locks().iter().any(|holder| holder.name == name && holder.lock != lock);
            self.record_check(values::check_kept(&self.expected_values, name, mode, value, others));
        }
        self.schedule_demotion(id, lock);
    }

    pub fn refused(&mut self, id: NodeId, lock: LockId, held: Option<Mode>) {
        let Some(user_lock) = self.user_lock(id, lock) else { return };
        user_lock.wanted = None;
        user_lock.held = held;
        let name = user_lock.name;
        if held.is_none() {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.user.locks.remove(&lock);
            }
        } else {
            self.record_check(exclusion::check(&self.held_locks(), name));
            self.schedule_demotion(id, lock);
        }
    }

    pub fn blocking(&mut self, id: NodeId, lock: LockId, wanted: Mode) {
        let Some(user_lock) = self.user_lock(id, lock) else { return };
        user_lock.blocked_mode = Some(user_lock.blocked_mode.map_or(wanted, |blocked_mode| blocked_mode.join(wanted)));
        let waits = user_lock.wanted.is_some() && !user_lock.cancelled;
        if waits && self.rng.chance(30) {
            if let Some(user_lock) = self.user_lock(id, lock) {
                user_lock.cancelled = true;
            }
            self.input(id, Input::Cancel { lock });
        } else {
            self.schedule_demotion(id, lock);
        }
    }
}

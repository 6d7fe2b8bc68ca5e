//! Decides whether the operations on one object are linearizable, given that a failed node loses unsynced changes.
//!
//! A change is durable once a node has synced the object, another node has taken its glock, or its own node has
//! unmounted cleanly. A peer's lookup makes only the changes of its name durable. Until then, a failure of its node can
//! return the object to any value since the last durable one. A program that outlives the failure must then get no
//! further result for what it has lost.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::executor::{Micros, Pid};

/// The number of names in a directory. A register is a directory with one name.
pub(super) const NAMES: usize = 4;
/// A stamp for each name. 0 is a hole, or a name that does not exist.
type Value = [u32; NAMES];
/// A file that came from another directory, and that no lookup has identified yet.
const UNKNOWN: u32 = u32::MAX;
/// Bounds the search, which is exponential in the number of concurrent operations.
const STATES_MAX: usize = 1_000_000;
/// After a wrong choice, the search tries each subset of the operations that never returned. If that exhausts it, it is
/// repeated with at most this many of them taking effect. An order that it finds is valid without the limit too.
const UNRETURNED_LIMITS: [usize; 2] = [0, 3];

/// An operation together with its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Nothing,
    Write(u32),
    /// Writes the value unless the current one is larger.
    Raise(u32),
    Add(u32),
    Read(u32),
    /// A read that leaves the glock with its holder.
    Glimpse(u32),
    /// A glimpse of a value that is no larger than this.
    AtMost(u32),
    Sync,
    Create {
        name: usize,
        stamp: u32,
    },
    Remove(usize),
    Rename {
        from: usize,
        to: usize,
    },
    /// The target of a rename from another directory.
    MoveIn(usize),
    Lookup {
        name: usize,
        stamp: u32,
    },
    /// A lookup that leaves the glock with its holder.
    Seen {
        name: usize,
        stamp: u32,
    },
    /// Whether a name exists. This too leaves the glock.
    Listed(usize, bool),
    Exists(usize),
    List([bool; NAMES]),
}

impl Action {
    /// The value afterwards, or `None` if the result contradicts `value`.
    fn apply(self, mut value: Value) -> Option<Value> {
        let is_possible = match self {
            Self::Nothing | Self::Sync => true,
            Self::Write(stamp) => {
                value[0] = stamp;
                true
            }
            Self::Raise(least) => {
                value[0] = value[0].max(least);
                true
            }
            Self::Add(more) => {
                value[0] += more;
                true
            }
            Self::AtMost(most) => value[0] <= most,
            Self::Read(stamp) | Self::Glimpse(stamp) => value[0] == stamp,
            Self::Create { name, stamp } => std::mem::replace(&mut value[name], stamp) == 0,
            Self::Remove(name) => std::mem::take(&mut value[name]) != 0,
            Self::Rename { from, to } => {
                value[to] = std::mem::take(&mut value[from]);
                value[to] != 0
            }
            Self::MoveIn(name) => {
                value[name] = UNKNOWN;
                true
            }
            Self::Lookup { name, stamp } | Self::Seen { name, stamp } => {
                let known = std::mem::replace(&mut value[name], stamp);
                known == stamp || (known == UNKNOWN && stamp != 0)
            }
            Self::Listed(name, exists) => (value[name] != 0) == exists,
            Self::Exists(name) => value[name] != 0,
            Self::List(names) => value.map(|stamp| stamp != 0) == names,
        };
        is_possible.then_some(value)
    }

    /// The name whose state the result reveals or builds on.
    const fn name(self) -> usize {
        match self {
            Self::Create { name, .. }
            | Self::Remove(name)
            | Self::Rename { from: name, .. }
            | Self::MoveIn(name)
            | Self::Lookup { name, .. }
            | Self::Seen { name, .. }
            | Self::Listed(name, _)
            | Self::Exists(name) => name,
            _ => 0,
        }
    }

    const fn takes_glock(self) -> bool {
        !matches!(self, Self::Glimpse(_) | Self::AtMost(_) | Self::Lookup { .. } | Self::Seen { .. } | Self::Listed(..))
    }

    pub(super) const fn is_change(self) -> bool {
        matches!(
            self,
            Self::Write(_)
                | Self::Raise(_)
                | Self::Add(_)
                | Self::Create { .. }
                | Self::Remove(_)
                | Self::Rename { .. }
                | Self::MoveIn(_)
        )
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Operation {
    pub(super) pid: Pid,
    /// The program that got the result, if that can outlive the daemon `pid`. Otherwise 0.
    pub(super) program: u32,
    pub(super) start: u64,
    /// `None`: it has failed or never returned, and may take effect at any later time or never.
    pub(super) end: Option<u64>,
    pub(super) at: Micros,
    pub(super) action: Action,
}

impl Operation {
    fn deadline(&self) -> u64 {
        self.end.unwrap_or(u64::MAX)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct State {
    value: Value,
    /// The process with unsynced changes, and the earlier values that its failure can restore.
    dirty: Option<(Pid, BTreeMap<Value, Loss>)>,
    /// The losses that have happened.
    losses: BTreeSet<Loss>,
}

impl State {
    fn has_lost(&self, operation: &Operation) -> bool {
        self.losses.iter().any(|(loser, names)| *loser == operation.program && names[operation.action.name()])
    }
}

/// A program, and for each name whether it loses an acknowledged change.
type Loss = (u32, [bool; NAMES]);

struct Search<'a> {
    /// In the order of their returns.
    operations: Vec<Operation>,
    loses_after: &'a BTreeMap<Pid, u64>,
    /// For each process, a change that has returned before this is durable at its failure. That spares many states.
    durable_before: BTreeMap<Pid, u64>,
    is_done: Vec<bool>,
    /// How many more operations that never returned may take effect.
    unreturned_left: usize,
    seen: HashSet<(Vec<bool>, State)>,
    /// The latest operation that no order could place.
    furthest: usize,
}

/// `loses_after` gives for each process the last invocation of an operation that succeeded. It had a lease afterwards,
/// so no operation that returned earlier can have seen its changes undone.
pub(super) fn check(operations: &[Operation], loses_after: &BTreeMap<Pid, u64>) -> Result<(), String> {
    // A write that has not returned need not take effect. Those that nothing reads multiply the orders to try.
    let is_read =
        |stamp| operations.iter().any(|it| [Action::Read(stamp), Action::Glimpse(stamp)].contains(&it.action));
    let is_optional = |it: &Operation| it.end.is_none() && matches!(it.action, Action::Write(stamp) if !is_read(stamp));
    let required: Vec<_> = operations.iter().copied().filter(|it| !is_optional(it)).collect();
    if required.len() < operations.len() && find_order(&required, loses_after).is_ok() {
        return Ok(());
    }
    find_order(operations, loses_after)
}

fn find_order(operations: &[Operation], loses_after: &BTreeMap<Pid, u64>) -> Result<(), String> {
    let mut operations: Vec<_> = operations.iter().copied().filter(|it| it.action != Action::Nothing).collect();
    operations.sort_by_key(Operation::deadline);
    let is_done = vec![false; operations.len()];
    let last_sync = |(&pid, &limit): (&Pid, &u64)| {
        let syncs = |it: &&Operation| {
            it.deadline() <= limit && (it.action == Action::Sync || it.pid != pid && it.action.takes_glock())
        };
        (pid, operations.iter().filter(syncs).map(|it| it.start).max().unwrap_or(0))
    };
    let durable_before = loses_after.iter().map(last_sync).collect();
    let (unreturned_left, seen) = (operations.len(), HashSet::new());
    let mut search = Search { operations, loses_after, durable_before, is_done, unreturned_left, seen, furthest: 0 };
    if search.extend(&State::default()) {
        return Ok(());
    }
    let Operation { pid, at, action, .. } = search.operations[search.furthest];
    let is_undecided = search.seen.len() > STATES_MAX;
    for limit in UNRETURNED_LIMITS.into_iter().filter(|_| is_undecided) {
        (search.unreturned_left, search.seen) = (limit, HashSet::new());
        if search.extend(&State::default()) {
            return Ok(());
        }
    }
    for operation in &search.operations {
        tracing::debug!(?operation, loses_after = loses_after[&operation.pid], "history without an order");
    }
    let verdict = if is_undecided { "no linearization was found" } else { "not linearizable" };
    Err(format!("{verdict}: {action:?}, invoked by process {pid} at {at} µs"))
}

impl Search<'_> {
    fn extend(&mut self, state: &State) -> bool {
        let first = self.is_done.iter().position(|is_done| !is_done);
        let Some((first, deadline)) = first.and_then(|first| Some((first, self.operations[first].end?))) else {
            return true;
        };
        self.furthest = self.furthest.max(first);
        if self.seen.len() > STATES_MAX || !self.seen.insert((self.is_done.clone(), state.clone())) {
            return false;
        }
        let candidates = (first..self.operations.len())
            .filter(|&index| !self.is_done[index] && self.operations[index].start < deadline)
            .filter(|&index| self.operations[index].end.is_some() || self.unreturned_left > 0);
        let mut steps: Vec<(usize, State)> =
            candidates.flat_map(|index| self.step(state, index).into_iter().map(move |next| (index, next))).collect();
        if self.is_needed(state.value[0], first) {
            steps.retain(|(_, next)| next.value == state.value || next.dirty.is_some());
        }
        // A program that gets another result has not lost its change.
        let gets_another_result = |next: &State| self.remaining(first).any(|it| it.end.is_some() && next.has_lost(&it));
        steps.retain(|(_, next)| next.losses == state.losses || !gets_another_result(next));
        let is_free = |(index, next): &(usize, State)| next == state && !self.operations[*index].action.is_change();
        if let Some(free) = steps.iter().position(is_free).filter(|_| state.dirty.is_none()) {
            // Placing a read that changes nothing excludes no order.
            steps = vec![steps.swap_remove(free)];
        }
        steps.sort_by_cached_key(|(index, next)| {
            let is_read = !self.operations[*index].action.is_change();
            (!(is_read && next == state), *index != first && self.step(next, first).is_empty())
        });
        steps.into_iter().any(|(index, next)| {
            let unreturned = usize::from(self.operations[index].end.is_none());
            self.is_done[index] = true;
            self.unreturned_left -= unreturned;
            let is_found = self.extend(&next);
            self.is_done[index] = false;
            self.unreturned_left += unreturned;
            is_found
        })
    }

    fn remaining(&self, first: usize) -> impl Iterator<Item = Operation> {
        self.operations.iter().zip(&self.is_done).skip(first).filter(|it| !*it.1).map(|it| *it.0)
    }

    /// Whether a remaining operation reads `stamp`, and none can write it again.
    fn is_needed(&self, stamp: u32, first: usize) -> bool {
        let remaining = || self.remaining(first);
        let restores =
            |action| matches!(action, Action::Add(_)) || [Action::Write(stamp), Action::Raise(stamp)].contains(&action);
        remaining().any(|it| it.end.is_some() && [Action::Read(stamp), Action::Glimpse(stamp)].contains(&it.action))
            && !remaining().any(|it| restores(it.action))
    }

    /// The states in which an operation can leave the object.
    fn step(&self, state: &State, index: usize) -> Vec<State> {
        let operation @ Operation { pid, program, action, .. } = self.operations[index];
        let mut before = vec![state.clone()];
        if let Some((owner, earlier)) = state.dirty.as_ref().filter(|(owner, _)| *owner != pid) {
            if action.takes_glock() {
                before[0].dirty = None;
            } else if let Action::Lookup { name, .. } = action {
                let mut kept = earlier.clone();
                kept.retain(|value, _| value[name] == state.value[name]);
                before[0].dirty = (!kept.is_empty()).then_some((*owner, kept));
            }
            if self.loses_after[owner] < operation.deadline() {
                before.extend(earlier.iter().map(|(value, loss)| {
                    let losses = state.losses.iter().chain([loss]).filter(|loss| loss.0 != 0).copied().collect();
                    State { value: *value, dirty: None, losses }
                }));
            }
        }
        let apply = |State { value: old, mut dirty, losses }| {
            let value = action.apply(old)?;
            if action == Action::Sync {
                dirty = None;
            } else if action.is_change()
                && self.loses_after[&pid] != u64::MAX
                && operation.deadline() > self.durable_before[&pid]
            {
                let earlier = &mut dirty.get_or_insert((pid, BTreeMap::new())).1;
                earlier.insert(old, Loss::default());
                for (restored, (loser, names)) in earlier.iter_mut().filter(|_| program != 0) {
                    let is_own = |name: usize| old[name] != value[name] || *loser == program && names[name];
                    (*loser, *names) =
                        (program, std::array::from_fn(|name| is_own(name) && restored[name] != value[name]));
                }
            }
            Some(State { value, dirty, losses })
        };
        before.into_iter().filter(|state| !state.has_lost(&operation)).filter_map(apply).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Create, Glimpse, Lookup, MoveIn, Read, Rename, Sync, Write};
    use super::*;

    /// Process 1 fails after `fails_after`; processes 2 and 3 unmount cleanly. An end of 0 is no return.
    fn is_accepted(fails_after: u64, operations: &[(Pid, u64, u64, Action)]) -> bool {
        let operation = |&(pid, start, end, action)| Operation {
            pid,
            program: 0,
            start,
            end: (end > 0).then_some(end),
            at: 0,
            action,
        };
        let loses_after = BTreeMap::from([(1, fails_after), (2, u64::MAX), (3, u64::MAX)]);
        check(&operations.iter().map(operation).collect::<Vec<_>>(), &loses_after).is_ok()
    }

    #[test]
    fn a_peers_change_that_a_node_has_seen_survives_the_failure_of_that_node() {
        let history = |end| [(1, 1, 2, Read(0)), (2, 3, end, Write(7)), (1, 5, 6, Read(7)), (3, 8, 9, Read(0))];
        assert!(!is_accepted(5, &history(0)) && !is_accepted(5, &history(10)));
    }

    #[test]
    fn a_read_may_be_old_only_while_it_overlaps_the_write() {
        assert!(is_accepted(0, &[(2, 1, 4, Write(7)), (3, 2, 3, Read(0))]));
        assert!(!is_accepted(0, &[(2, 1, 2, Write(7)), (3, 3, 4, Read(0))]));
        assert!(!is_accepted(0, &[(2, 1, 9, Write(7)), (3, 2, 3, Read(7)), (3, 4, 5, Read(0))]));
    }

    #[test]
    fn only_an_unsynced_and_unshared_write_of_a_failed_node_may_be_lost() {
        let lost_after = |between| is_accepted(3, &[(1, 1, 2, Write(7)), between, (3, 5, 6, Read(0))]);
        assert!(lost_after((1, 3, 4, Read(7))) && lost_after((2, 3, 4, Glimpse(7))));
        assert!(!lost_after((1, 3, 4, Sync)) && !lost_after((2, 3, 4, Read(7))));
        assert!(!is_accepted(9, &[(1, 1, 2, Write(7)), (3, 5, 6, Read(0))]), "the node had not failed yet");
    }

    #[test]
    fn a_program_must_not_see_the_loss_of_its_own_write() {
        let is_accepted = |program| {
            let write = Operation { pid: 1, program: 7, start: 1, end: Some(2), at: 0, action: Write(5) };
            let read = Operation { pid: 2, program, start: 3, end: Some(4), at: 0, action: Read(0) };
            check(&[write, read], &BTreeMap::from([(1, 1), (2, 3)])).is_ok()
        };
        assert!(is_accepted(8) && !is_accepted(7));
    }

    #[test]
    fn two_failures_can_undo_two_writes() {
        let write =
            |pid, start, stamp| Operation { pid, program: 0, start, end: Some(start + 1), at: 0, action: Write(stamp) };
        let operations = [write(1, 1, 7), write(2, 3, 8), Operation { action: Read(0), ..write(3, 5, 0) }];
        assert_eq!(check(&operations, &BTreeMap::from([(1, 1), (2, 3), (3, 5)])), Ok(()));
    }

    #[test]
    fn an_operation_without_a_result_takes_effect_at_most_once() {
        assert!(is_accepted(0, &[(1, 1, 0, Write(7)), (2, 2, 3, Read(0)), (2, 4, 5, Read(7))]));
        assert!(!is_accepted(0, &[(1, 1, 0, Write(7)), (2, 2, 3, Read(7)), (2, 4, 5, Write(8)), (2, 6, 7, Read(7))]));
    }

    #[test]
    fn a_name_keeps_its_file_across_renames() {
        let found = |name, stamp| {
            let (create, rename) = (Create { name: 0, stamp: 7 }, Rename { from: 0, to: 1 });
            is_accepted(0, &[(2, 1, 2, create), (2, 3, 4, rename), (3, 5, 6, Lookup { name, stamp })])
        };
        assert!(found(1, 7) && found(0, 0) && !found(0, 7) && !found(1, 8));
        let twice =
            [(2, 1, 2, MoveIn(0)), (2, 3, 4, Lookup { name: 0, stamp: 7 }), (3, 5, 6, Lookup { name: 0, stamp: 8 })];
        assert!(is_accepted(0, &twice[..2]) && !is_accepted(0, &twice));
    }

    #[test]
    fn unread_writes_that_never_return_do_not_exhaust_the_search() {
        let mut operations = Vec::from_iter((100..140).map(|stamp| (1, 1, 0, Write(stamp))));
        operations.extend([(1, 2, 10, Write(1)), (1, 3, 4, Write(2)), (1, 5, 6, Read(2)), (1, 11, 12, Read(2))]);
        assert!(is_accepted(20, &operations));
    }
}

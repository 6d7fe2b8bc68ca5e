//! Decides whether the operations on one object are linearizable, given that a failed node loses unsynced changes.
//!
//! A change is durable once a node has synced the object, another node has taken its glock, or its own node has
//! unmounted cleanly. Until then, a failure of its node can return the object to any value since the last durable one.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::executor::{Micros, Pid};

/// The names of a directory. A register is a directory with one name.
pub(super) const NAMES: usize = 4;
/// Stamps. 0 is a hole, or a name that does not exist.
type Value = [u32; NAMES];
/// A file that came from another directory, and that no lookup has identified yet.
const UNKNOWN: u32 = u32::MAX;
/// Bounds the search, which is exponential in the number of concurrent operations.
const STATES_MAX: usize = 1_000_000;

/// An operation together with its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Nothing,
    Write(u32),
    Read(u32),
    /// A read that leaves the glock with its holder.
    Glimpse(u32),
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
            Self::Lookup { name, stamp } => {
                let known = std::mem::replace(&mut value[name], stamp);
                known == stamp || (known == UNKNOWN && stamp != 0)
            }
            Self::Exists(name) => value[name] != 0,
            Self::List(names) => value.map(|stamp| stamp != 0) == names,
        };
        is_possible.then_some(value)
    }

    const fn is_change(self) -> bool {
        matches!(self, Self::Write(_) | Self::Create { .. } | Self::Remove(_) | Self::Rename { .. } | Self::MoveIn(_))
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Operation {
    pub(super) pid: Pid,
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
    /// The process with unsynced changes, and the earlier values that its failure can bring back.
    dirty: Option<(Pid, BTreeSet<Value>)>,
}

struct Search<'a> {
    /// In the order of their returns.
    operations: Vec<Operation>,
    loses_after: &'a BTreeMap<Pid, u64>,
    is_done: Vec<bool>,
    seen: HashSet<(Vec<bool>, State)>,
    /// The latest operation that no order could place.
    furthest: usize,
}

/// `loses_after` gives for each process the last invocation of an operation that succeeded. It had a lease afterwards,
/// so no operation that returned earlier can have seen its changes undone.
pub(super) fn check(operations: &[Operation], loses_after: &BTreeMap<Pid, u64>) -> Result<(), String> {
    let mut operations: Vec<_> = operations.iter().copied().filter(|it| it.action != Action::Nothing).collect();
    operations.sort_by_key(Operation::deadline);
    let is_done = vec![false; operations.len()];
    let mut search = Search { operations, loses_after, is_done, seen: HashSet::new(), furthest: 0 };
    if search.extend(&State::default()) {
        return Ok(());
    }
    let Operation { pid, at, action, .. } = search.operations[search.furthest];
    let verdict = if search.seen.len() > STATES_MAX { "no linearization was found" } else { "not linearizable" };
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
            .filter(|&index| !self.is_done[index] && self.operations[index].start < deadline);
        let mut steps: Vec<(usize, State)> =
            candidates.flat_map(|index| self.step(state, index).into_iter().map(move |next| (index, next))).collect();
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
            self.is_done[index] = true;
            let is_found = self.extend(&next);
            self.is_done[index] = false;
            is_found
        })
    }

    /// The states in which an operation can leave the object.
    fn step(&self, state: &State, index: usize) -> Vec<State> {
        let operation @ Operation { pid, action, .. } = self.operations[index];
        let mut before = vec![state.clone()];
        if let Some((owner, earlier)) = state.dirty.as_ref().filter(|(owner, _)| *owner != pid) {
            if !matches!(action, Action::Glimpse(_)) {
                before[0].dirty = None;
            }
            if self.loses_after[owner] < operation.deadline() {
                before.extend(earlier.iter().map(|value| State { value: *value, dirty: None }));
            }
        }
        let apply = |State { value: old, mut dirty }| {
            let value = action.apply(old)?;
            if action == Action::Sync {
                dirty = None;
            } else if action.is_change() && self.loses_after[&pid] != u64::MAX {
                dirty.get_or_insert((pid, BTreeSet::new())).1.insert(old);
            }
            Some(State { value, dirty })
        };
        before.into_iter().filter_map(apply).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Create, Glimpse, Lookup, MoveIn, Read, Rename, Sync, Write};
    use super::*;

    /// Process 1 fails after `fails_after`; processes 2 and 3 unmount cleanly. An end of 0 is no return.
    fn is_accepted(fails_after: u64, operations: &[(Pid, u64, u64, Action)]) -> bool {
        let operation =
            |&(pid, start, end, action)| Operation { pid, start, end: (end > 0).then_some(end), at: 0, action };
        let loses_after = BTreeMap::from([(1, fails_after), (2, u64::MAX), (3, u64::MAX)]);
        check(&operations.iter().map(operation).collect::<Vec<_>>(), &loses_after).is_ok()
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
    fn two_failures_can_undo_two_writes() {
        let write = |pid, start, stamp| Operation { pid, start, end: Some(start + 1), at: 0, action: Write(stamp) };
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
}

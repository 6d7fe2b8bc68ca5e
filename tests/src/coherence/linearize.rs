//! Searches for an order of operations that explains their results. This is just-in-time linearization, from Lowe,
//! "Testing for linearizability".

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;
use std::hash::Hash;

/// The maximum number of concurrent operations.
const IN_FLIGHT_MAX: usize = 64;
/// The number of most recent events that the report of a failure shows.
const SHOWN: usize = 12;

/// An operation on an object, together with its result.
pub trait Operation: Debug + Clone {
    /// The state of the object.
    type State: Clone + Eq + Hash + Debug + Default;

    /// The state afterwards, or `None` if the result contradicts `state`.
    fn after(&self, state: &Self::State) -> Option<Self::State>;
}

/// An operation of one node.
#[derive(Debug, Clone)]
pub struct Event<Op> {
    /// The index of the node.
    pub node: usize,
    /// The time of the invocation, in nanoseconds.
    pub began: u64,
    /// The time of the return.
    pub ended: u64,
    /// The operation and its result.
    pub operation: Op,
}

/// One possible linearization so far: the state, and a bit for each operation in flight that has taken effect.
type Candidate<State> = (State, u64);

/// Searches for an order that begins with the default state.
///
/// # Errors
/// The first operation that no order explains, and the events before it.
pub fn check<Op: Operation>(events: &[Event<Op>]) -> Result<(), String> {
    // At equal times invocations sort before returns, so the two operations count as concurrent.
    let mut moments: Vec<(u64, bool, usize)> = Vec::new();
    for (index, event) in events.iter().enumerate() {
        moments.extend([(event.began, false, index), (event.ended, true, index)]);
    }
    moments.sort_unstable();
    let mut in_flight = InFlight { events, slots: BTreeMap::new() };
    let mut candidates = HashSet::from([(Op::State::default(), 0)]);
    for (_, has_ended, index) in moments {
        if !has_ended {
            let slot = (0..IN_FLIGHT_MAX).find(|slot| !in_flight.slots.contains_key(slot)).expect("a free slot");
            in_flight.slots.insert(slot, index);
            continue;
        }
        let slot = in_flight.slots.iter().find(|(_, event)| **event == index).map(|(slot, _)| *slot).unwrap();
        let after = in_flight.with_effect(&candidates, 1 << slot);
        in_flight.slots.remove(&slot);
        if after.is_empty() {
            return Err(report(events, index, &candidates));
        }
        candidates = after;
    }
    Ok(())
}

struct InFlight<'a, Op> {
    events: &'a [Event<Op>],
    slots: BTreeMap<usize, usize>,
}

impl<Op: Operation> InFlight<'_, Op> {
    /// Extends the candidates until the operation with the bit `wanted` has taken effect, after other operations in
    /// flight where necessary. That operation has returned, so its bit is cleared in the results.
    fn with_effect(&self, candidates: &HashSet<Candidate<Op::State>>, wanted: u64) -> HashSet<Candidate<Op::State>> {
        let (mut seen, mut found) = (HashSet::new(), HashSet::new());
        let mut todo: Vec<_> = candidates.iter().cloned().collect();
        while let Some(candidate) = todo.pop() {
            let (state, done) = self.with_reads(candidate);
            if !seen.insert((state.clone(), done)) {
                continue;
            }
            if done & wanted != 0 {
                found.insert((state, done & !wanted));
                continue;
            }
            for (slot, index) in &self.slots {
                let bit = 1 << slot;
                if done & bit == 0
                    && let Some(after) = self.events[*index].operation.after(&state)
                {
                    todo.push((after, done | bit));
                }
            }
        }
        found
    }

    /// Lets each operation take effect that leaves the state unchanged. Placing a read as early as possible excludes no
    /// order.
    fn with_reads(&self, (state, mut done): Candidate<Op::State>) -> Candidate<Op::State> {
        for (slot, index) in &self.slots {
            if self.events[*index].operation.after(&state).as_ref() == Some(&state) {
                done |= 1 << slot;
            }
        }
        (state, done)
    }
}

fn report<Op: Operation>(events: &[Event<Op>], wrong: usize, candidates: &HashSet<Candidate<Op::State>>) -> String {
    let at = events[wrong].ended;
    let mut before: Vec<&Event<Op>> = events.iter().filter(|event| event.began <= at).collect();
    before.sort_unstable_by_key(|event| event.ended);
    let from = before.len().saturating_sub(SHOWN);
    let line = |event: &&Event<Op>| {
        let us = |time: u64| (at as f64 - time as f64) / 1000.0;
        let Event { node, began, ended, operation } = event;
        format!("  {:10.1} to {:8.1} µs before: node {node}: {operation:?}", us(*began), us(*ended))
    };
    let mut states: Vec<_> = candidates.iter().map(|(state, _)| format!("{state:?}")).collect();
    states.sort_unstable();
    states.dedup();
    format!(
        "nothing explains what node {} saw: {:?}. It can have been so far: {}\n{}",
        events[wrong].node,
        events[wrong].operation,
        states.join(" or "),
        before[from..].iter().map(line).collect::<Vec<_>>().join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Clone, Copy)]
    enum Register {
        Write(u8),
        Read(u8),
    }
    use Register::{Read, Write};

    impl Operation for Register {
        type State = u8;
        fn after(&self, state: &u8) -> Option<u8> {
            match self {
                Write(value) => Some(*value),
                Read(value) => (value == state).then_some(*state),
            }
        }
    }

    fn is_linearizable(events: &[(u64, u64, Register)]) -> bool {
        let event =
            |(began, ended, operation): &_| Event { node: 0, began: *began, ended: *ended, operation: *operation };
        check(&events.iter().map(event).collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn a_write_in_flight_may_or_may_not_be_seen() {
        assert!(is_linearizable(&[(0, 10, Write(1)), (2, 3, Read(0)), (4, 5, Read(1)), (11, 12, Read(1))]));
        assert!(is_linearizable(&[
            (0, 10, Write(1)),
            (1, 9, Write(2)),
            (2, 3, Read(1)),
            (4, 5, Read(2)),
            (11, 12, Read(2))
        ]));
        assert!(is_linearizable(&[(0, 5, Write(1)), (5, 6, Read(0))]));
    }

    #[test]
    fn stale_lost_early_and_reverted_values_are_rejected() {
        assert!(!is_linearizable(&[(0, 1, Write(1)), (2, 3, Read(0))]));
        assert!(!is_linearizable(&[(0, 1, Write(1)), (2, 3, Write(2)), (4, 5, Read(1))]));
        assert!(!is_linearizable(&[(0, 1, Read(1)), (2, 3, Write(1))]));
        // One read returns the new value, and a later read the old one.
        assert!(!is_linearizable(&[(0, 10, Write(1)), (2, 3, Read(1)), (4, 5, Read(0))]));
        assert!(!is_linearizable(&[(0, 10, Write(1)), (0, 10, Write(2)), (11, 12, Read(1)), (13, 14, Read(2))]));
    }
}

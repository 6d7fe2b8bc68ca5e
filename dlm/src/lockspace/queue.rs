//! The grant rule, as pure functions of the held and requested modes of one resource's locks, in order of arrival.
//!
//! * A conversion is granted once its mode is compatible with the held modes of all other locks. It may pass an earlier
//!   conversion only if that one waits for it anyway.
//! * A new lock is granted when no earlier request waits, no conversion waits, and its mode is compatible with all held
//!   modes. One that [overtakes](super::RequestFlags::overtaking) needs only the last of these, on its arrival.
//! * A conversion that would close a wait-for cycle of conversions is refused.

use crate::mode::Mode;

/// The held and the requested mode of a lock. A converting lock has both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LockEntry {
    pub(super) held: Option<Mode>,
    pub(super) wanted: Option<Mode>,
}

impl LockEntry {
    const fn converts(self) -> bool {
        self.held.is_some() && self.wanted.is_some()
    }
}

/// Whether `mode` is compatible with the held modes of all locks other than `entries[at]`.
pub(super) fn is_compatible(entries: &[LockEntry], at: usize, mode: Mode) -> bool {
    entries.iter().enumerate().all(|(other, entry)| {
        other == at || entry.held.is_none_or(|held| mode.compatible(held) || mutant!(OneHolderIgnored) && other == 0)
    })
}

/// Whether the conversion `entries[at]` must let the earlier conversion `entries[before]` go first.
fn is_behind(entries: &[LockEntry], at: usize, before: usize) -> bool {
    let (Some(this), Some(earlier)) = (entries.get(at), entries.get(before)) else { return false };
    before < at
        && earlier.converts()
        && matches!((this.held, earlier.wanted), (Some(held), Some(wanted)) if held.compatible(wanted))
}

/// Whether the waiting lock `entries[at]` can be granted `mode` at once.
pub(super) fn is_grantable(entries: &[LockEntry], at: usize, mode: Mode) -> bool {
    let Some(this) = entries.get(at) else { return false };
    if !is_compatible(entries, at, mode) {
        return false;
    }
    if this.held.is_some() {
        !(0..at).any(|before| is_behind(entries, at, before))
    } else {
        let waits_before = |(other, entry): (usize, &LockEntry)| {
            other != at && entry.wanted.is_some() && (entry.held.is_some() || other < at)
        };
        !entries.iter().enumerate().any(waits_before)
    }
}

/// The position of the next waiting lock that can be granted. Conversions go first.
pub(super) fn next_grantable(entries: &[LockEntry]) -> Option<usize> {
    let wants = |converts: bool| {
        let chosen = move |(_, entry): &(usize, &LockEntry)| entry.wanted.is_some() && entry.converts() == converts;
        entries.iter().enumerate().filter(chosen).map(|(at, _)| at)
    };
    let granted = |at: &usize| {
        entries.get(*at).and_then(|entry| entry.wanted).is_some_and(|mode| is_grantable(entries, *at, mode))
    };
    wants(true).find(granted).or_else(|| wants(false).next().filter(granted))
}

/// Whether the conversion `entries[at]`, which cannot be granted, is part of a wait-for cycle of conversions.
pub(super) fn is_deadlocked(entries: &[LockEntry], at: usize) -> bool {
    let waits_for = |waiting: usize, other: usize| {
        let (Some(this), Some(that)) = (entries.get(waiting), entries.get(other)) else { return false };
        let conflicts = matches!((this.wanted, that.held), (Some(wanted), Some(held)) if !wanted.compatible(held));
        waiting != other && that.converts() && (conflicts || is_behind(entries, waiting, other))
    };
    let mut reached = vec![false; entries.len()];
    let mut unvisited = vec![at];
    while let Some(waiting) = unvisited.pop() {
        for (other, seen) in reached.iter_mut().enumerate() {
            if !*seen && waits_for(waiting, other) {
                *seen = true;
                unvisited.push(other);
            }
        }
    }
    reached.get(at).copied().unwrap_or(false)
}

/// [`blocked_by`] for each lock. It is computed once for all locks with the same held and requested modes.
pub(super) fn blocked_by_each(entries: &[LockEntry]) -> Vec<Option<Mode>> {
    let mut known: Vec<(LockEntry, Option<Mode>)> = Vec::new();
    let of = |(at, entry): (usize, &LockEntry)| {
        known.iter().find(|(other, _)| other == entry).map(|(_, wanted)| *wanted).unwrap_or_else(|| {
            let wanted = blocked_by(entries, at);
            known.push((*entry, wanted));
            wanted
        })
    };
    entries.iter().enumerate().map(of).collect()
}

/// The weakest mode that covers all requests that the held mode of `entries[at]` blocks.
fn blocked_by(entries: &[LockEntry], at: usize) -> Option<Mode> {
    let held = entries.get(at)?.held?;
    let others = entries.iter().enumerate().filter(|(other, _)| *other != at);
    others.filter_map(|(_, entry)| entry.wanted).filter(|wanted| !wanted.compatible(held)).reduce(Mode::join)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Mode::{ConcurrentWrite, Exclusive, Null, ProtectedRead, ProtectedWrite};

    const fn holds(held: Mode) -> LockEntry {
        LockEntry { held: Some(held), wanted: None }
    }
    const fn converts(held: Mode, wanted: Mode) -> LockEntry {
        LockEntry { held: Some(held), wanted: Some(wanted) }
    }
    const fn wants(wanted: Mode) -> LockEntry {
        LockEntry { held: None, wanted: Some(wanted) }
    }

    #[test]
    fn readers_share_and_a_writer_waits() {
        assert_eq!(next_grantable(&[holds(ProtectedRead), wants(ProtectedRead)]), Some(1));
        assert_eq!(next_grantable(&[holds(ProtectedRead), wants(Exclusive)]), None);
        assert_eq!(blocked_by(&[holds(ProtectedRead), wants(Exclusive)], 0), Some(Exclusive));
    }

    #[test]
    fn reader_does_not_overtake_a_waiting_writer() {
        assert_eq!(next_grantable(&[holds(ProtectedRead), wants(Exclusive), wants(ProtectedRead)]), None);
        assert_eq!(next_grantable(&[wants(Exclusive), wants(ProtectedRead)]), Some(0));
    }

    #[test]
    fn conversions_go_before_new_locks() {
        assert_eq!(next_grantable(&[wants(ProtectedRead), converts(Null, ProtectedRead)]), Some(1));
        assert_eq!(next_grantable(&[holds(ProtectedRead), wants(ProtectedRead), converts(Null, Exclusive)]), None);
    }

    #[test]
    fn a_conversion_passes_only_one_that_waits_for_it() {
        // The first conversion waits for the holder, not for the second, so the second stays behind it.
        let behind = [holds(ProtectedRead), converts(Null, Exclusive), converts(Null, ProtectedRead)];
        assert_eq!(next_grantable(&behind), None);
        // The first conversion waits for the second, so it cannot proceed before the second has finished.
        let passes = [converts(ProtectedRead, Exclusive), converts(ProtectedRead, ProtectedWrite)];
        assert!(!is_behind(&passes, 1, 0));
    }

    #[test]
    fn conversion_deadlocks_are_detected() {
        let two = [converts(ProtectedRead, Exclusive), converts(ProtectedRead, Exclusive)];
        assert!(is_deadlocked(&two, 0) && is_deadlocked(&two, 1));
        let middle = [converts(ProtectedRead, ConcurrentWrite), converts(ProtectedRead, ConcurrentWrite)];
        assert!(is_deadlocked(&middle, 1));
        let one = [converts(ProtectedRead, Exclusive), holds(ProtectedRead)];
        assert!(!is_deadlocked(&one, 0));
    }

    /// Checks every state of three locks in which a request waits, none is grantable and there is no wait-for cycle.
    /// Some holder that does not itself wait must then block a request, so that a blocking callback can make progress.
    #[test]
    fn waiter_outside_a_cycle_waits_for_a_holder() {
        let all: Vec<LockEntry> = Mode::ALL
            .iter()
            .flat_map(|a| {
                let conversions = Mode::ALL.iter().filter(|b| !a.covers(**b)).map(|b| converts(*a, *b));
                [holds(*a), wants(*a)].into_iter().chain(conversions)
            })
            .collect();
        let mut seen = 0;
        for a in &all {
            for b in &all {
                for c in &all {
                    let entries = [*a, *b, *c];
                    let modes = entries.iter().map(|entry| entry.held);
                    let held: Vec<Mode> = modes.flatten().collect();
                    let is_consistent =
                        held.iter().enumerate().all(|(at, x)| held.iter().skip(at + 1).all(|y| x.compatible(*y)));
                    let waits = entries.iter().any(|entry| entry.wanted.is_some());
                    if !is_consistent || !waits || next_grantable(&entries).is_some() {
                        continue;
                    }
                    if (0..3).any(|at| entries[at].converts() && is_deadlocked(&entries, at)) {
                        continue;
                    }
                    seen += 1;
                    let has_blocking_holder =
                        (0..3).any(|at| entries[at].wanted.is_none() && blocked_by(&entries, at).is_some());
                    assert!(has_blocking_holder, "{entries:?}");
                }
            }
        }
        assert!(seen > 1000, "{seen}");
    }
}

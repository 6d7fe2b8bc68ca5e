//! Chooses the nodes that survive a network partition: the largest fully connected group.
//!
//! Every node reads the same connectivity matrix from the disk heartbeats and computes the same group. If results
//! differ because the matrix was changing, the agreement on the next epoch decides, so safety never depends on this
//! module.

use crate::id::{SlotNo, SlotSet};

/// The search examines at most this many groups. That makes it exact for any graph of 24 nodes, and for realistic
/// graphs of 64, which consist of a few groups with a few links missing.
const STEPS_MAX: u32 = 20_000;

/// The nodes of `alive` that stay: the largest fully connected group. Among groups of equal size the one with more
/// `preferred` members wins, and then the one with the node that comes first in `alive`. `receives_from(a)` gives the
/// nodes whose datagrams reach `a`; a link counts only if it works in both directions.
pub(crate) fn survivors_in_order(
    alive: &[SlotNo],
    preferred: SlotSet,
    receives_from: impl Fn(SlotNo) -> SlotSet,
) -> SlotSet {
    // The search runs on the nodes' positions in `alive` instead of their slots.
    let numbered = || (0..=u8::MAX).map(SlotNo).zip(alive.iter().copied());
    let positions = |slots: SlotSet| numbered().filter(|(_, slot)| slots.contains(*slot)).map(|it| it.0).collect();
    let senders = |position: SlotNo| alive.get(position.index()).map(|slot| positions(receives_from(*slot)));
    let all = numbered().map(|(position, _)| position).collect();
    let best = best_group(all, positions(preferred), |position| senders(position).unwrap_or_default());
    numbered().filter(|(position, _)| best.contains(*position)).map(|(_, slot)| slot).collect()
}

fn best_group(alive: SlotSet, preferred: SlotSet, receives_from: impl Fn(SlotNo) -> SlotSet) -> SlotSet {
    let slots: Vec<SlotNo> = alive.iter().collect();
    let senders: Vec<SlotSet> = slots.iter().map(|slot| receives_from(*slot).and(alive)).collect();
    let mut links = vec![SlotSet::default(); 128];
    for (slot, own_senders) in slots.iter().zip(&senders) {
        for (other, other_senders) in slots.iter().zip(&senders) {
            if slot != other
                && (own_senders.contains(*other) || mutant!(OneWayLinkCounts))
                && other_senders.contains(*slot)
                && let Some(link) = links.get_mut(slot.index())
            {
                link.insert(*other);
            }
        }
    }
    let mut search = CliqueSearch { links, preferred, best: SlotSet::default(), steps: 0 };
    search.extend(SlotSet::default(), alive, SlotSet::default());
    search.best
}

struct CliqueSearch {
    links: Vec<SlotSet>,
    preferred: SlotSet,
    best: SlotSet,
    steps: u32,
}

impl CliqueSearch {
    fn links(&self, slot: SlotNo) -> SlotSet {
        self.links.get(slot.index()).copied().unwrap_or_default()
    }

    /// Bron and Kerbosch's enumeration of maximal cliques, with a pivot and a bound.
    fn extend(&mut self, chosen: SlotSet, mut candidates: SlotSet, mut excluded: SlotSet) {
        self.steps += 1;
        if candidates.is_empty() && excluded.is_empty() {
            if rank(chosen, self.preferred) > rank(self.best, self.preferred) {
                self.best = chosen;
            }
            return;
        }
        if chosen.len() + candidates.len() < self.best.len() || self.steps > STEPS_MAX {
            return;
        }
        let either = SlotSet(candidates.0 | excluded.0);
        let pivot = either.iter().max_by_key(|slot| self.links(*slot).and(candidates).len());
        let pivot_links = pivot.map_or(SlotSet::default(), |slot| self.links(slot));
        for slot in candidates.without(pivot_links).iter() {
            let linked = self.links(slot);
            let mut with = chosen;
            with.insert(slot);
            self.extend(with, candidates.and(linked), excluded.and(linked));
            candidates.remove(slot);
            excluded.insert(slot);
        }
    }
}

/// Orders groups by size, then by preferred members, then by lowest slot. The greatest wins.
const fn rank(group: SlotSet, preferred: SlotSet) -> (u32, u32, u128) {
    (group.len(), group.and(preferred).len(), group.0.reverse_bits())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn set(slots: &[u8]) -> SlotSet {
        slots.iter().map(|slot| SlotNo(*slot)).collect()
    }

    fn survivors(alive: SlotSet, receives_from: impl Fn(SlotNo) -> SlotSet) -> SlotSet {
        survivors_in_order(&Vec::from_iter(alive.iter()), alive, receives_from)
    }

    fn survivors_of(alive: &[u8], links: &[(u8, u8)]) -> SlotSet {
        survivors(set(alive), |slot| {
            links
                .iter()
                .flat_map(|(a, b)| [(*a, *b), (*b, *a)])
                .filter_map(|(a, b)| (a == slot.0).then_some(SlotNo(b)))
                .collect()
        })
    }

    #[test]
    fn largest_group_survives_and_lowest_slot_breaks_ties() {
        assert_eq!(survivors_of(&[1, 2, 3, 4, 5], &[(1, 2), (3, 4), (3, 5), (4, 5)]), set(&[3, 4, 5]));
        assert_eq!(survivors_of(&[1, 2, 3, 4], &[(1, 2), (3, 4)]), set(&[1, 2]));
        assert_eq!(survivors_of(&[7, 9], &[]), set(&[7]));
        assert_eq!(survivors_of(&[7], &[]), set(&[7]));
        assert_eq!(survivors_of(&[], &[]), set(&[]));
        assert_eq!(survivors_of(&[1, 2, 3], &[(1, 2), (2, 3)]), set(&[1, 2]), "a chain loses one end");
    }

    #[test]
    fn one_way_link_does_not_count() {
        assert_eq!(survivors(set(&[1, 2]), |slot| if slot.0 == 1 { set(&[2]) } else { set(&[]) }), set(&[1]));
    }

    #[test]
    fn search_terminates_on_worst_case_graph() {
        let alive: Vec<u8> = (0..63).collect();
        let all = survivors(set(&alive), |slot| {
            alive.iter().filter(|other| **other / 3 != slot.0 / 3).map(|s| SlotNo(*s)).collect()
        });
        assert_eq!(all.len(), 21);
    }

    proptest! {
        #[test]
        fn survivors_are_the_best_ranked_clique(links in proptest::collection::vec((0_u8..9, 0_u8..9), 0..40)) {
            let alive: Vec<u8> = (0..9).collect();
            let best = survivors_of(&alive, &links);
            let linked = |a: u8, b: u8| links.contains(&(a, b)) || links.contains(&(b, a));
            let is_clique = |set: SlotSet| set.iter().all(|a| set.iter().all(|b| a == b || linked(a.0, b.0)));
            prop_assert!(is_clique(best));
            for bits in 0_u128..512 {
                prop_assert!(!is_clique(SlotSet(bits)) || rank(SlotSet(bits), SlotSet(0)) <= rank(best, SlotSet(0)));
            }
        }
    }
}

//! A map of bounded size for caches that are scanned in a loop.

use std::hash::Hash;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::types::fast::{HashMap, make_room, shrink};

/// When it is full, an insertion evicts a random entry. Evicting the oldest one would make every access of a loop miss
/// as soon as the loop has one key too many; here the misses grow gradually with the excess.
pub(crate) struct BoundedMap<K, V> {
    entries: Vec<(K, V)>,
    positions: HashMap<K, usize>,
    capacity: usize,
    /// The seed is fixed, so that simulations can be repeated.
    random: SplitMix64,
}

impl<K, V> Default for BoundedMap<K, V> {
    /// A map that keeps nothing.
    fn default() -> Self {
        Self::new(0)
    }
}

impl<K, V> BoundedMap<K, V> {
    /// Memory is allocated as entries are inserted.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { entries: Vec::new(), positions: HashMap::default(), capacity, random: SplitMix64::seed_from_u64(0) }
    }
}

impl<K: Copy + Eq + Hash, V> BoundedMap<K, V> {
    pub(crate) const fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, key: K) -> Option<&V> {
        self.entries.get(*self.positions.get(&key)?).map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        self.entries.get_mut(*self.positions.get(&key)?).map(|(_, value)| value)
    }

    /// Returns the key that was evicted, which may be `key` itself.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<K> {
        self.remove(key);
        let evicted = if self.entries.len() < self.capacity {
            None
        } else {
            let Some(victim) = self.random_key() else { return Some(key) };
            self.remove(victim);
            Some(victim)
        };
        make_room(&mut self.positions).insert(key, self.entries.len());
        self.entries.push((key, value));
        evicted
    }

    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        if self.entries.is_empty() {
            return None;
        }
        let position = self.positions.remove(&key)?;
        let (_, value) = self.entries.swap_remove(position);
        if let Some(moved) = self.entries.get(position).and_then(|(key, _)| self.positions.get_mut(key)) {
            *moved = position;
        }
        shrink(&mut self.positions);
        if self.entries.capacity() > 4 * self.entries.len().max(64) {
            self.entries.shrink_to(2 * self.entries.len());
        }
        Some(value)
    }

    fn random_key(&mut self) -> Option<K> {
        let position = usize::try_from(self.random.next_u32()).ok()?.checked_rem(self.entries.len())?;
        self.entries.get(position).map(|(key, _)| *key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_slightly_larger_than_the_map_mostly_hits() {
        let mut map = BoundedMap::new(1000);
        let mut misses = 0;
        for key in (0..1100).cycle().take(11 * 1100) {
            match map.get(key) {
                Some(value) => assert_eq!(*value, -key),
                None => {
                    misses += 1;
                    assert!(map.insert(key, -key).is_none_or(|evicted| map.get(evicted).is_none()));
                }
            }
        }
        assert_eq!((map.entries.len(), map.positions.len()), (1000, 1000));
        assert!(misses - 1100 < 10 * 1100 / 4, "{misses} misses");
    }

    #[test]
    fn a_map_without_capacity_evicts_the_new_key() {
        let mut map = BoundedMap::default();
        assert_eq!(map.insert(1, ()), Some(1));
        assert_eq!(map.remove(1), None);
    }
}

//! Cheaper forms of standard types, for the code that runs in each request.

use std::pin::Pin;

use foldhash::fast::RandomState;

/// The standard map with a faster hash. It is seeded but not cryptographic, so users must not choose the keys.
pub type HashMap<K, V> = std::collections::HashMap<K, V, RandomState>;
/// As [`HashMap`].
pub type HashSet<K> = std::collections::HashSet<K, RandomState>;

/// [`Box::pin`] without a copy. The future of an operation has up to 20 KiB, nearly all unused at its start; allocating
/// first lets the compiler build it in place.
#[inline(always)]
pub fn boxed<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}

/// Frees most of a large map that has become mostly empty. To be called after a removal.
pub fn shrink<K: Eq + std::hash::Hash, V>(map: &mut HashMap<K, V>) {
    if map.capacity() > 8 * map.len().max(1024) {
        map.shrink_to(2 * map.len());
    }
}

/// Keeps a large map from doubling while its length is steady. To be called before an insertion.
///
/// Removals leave tombstones, which use up the capacity. The standard map then doubles unless it is half empty.
pub fn make_room<K: Eq + std::hash::Hash, V>(map: &mut HashMap<K, V>) -> &mut HashMap<K, V> {
    if map.len() == map.capacity() && map.len() > 1024 {
        let entries: Vec<_> = map.drain().collect();
        // The spare capacity pays for the next pass.
        map.reserve(entries.len() + entries.len() / 32);
        map.extend(entries);
    }
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_of_steady_length_keeps_its_size_only_with_make_room() {
        const LEN: u32 = 12_800;
        let capacity_max = |prepare: fn(&mut HashMap<u32, ()>) -> &mut HashMap<u32, ()>| {
            let (mut map, mut most) = (HashMap::default(), 0);
            // Scattered keys, because consecutive ones can hash too evenly to leave tombstones.
            let key = |number: u32| number.wrapping_mul(0x9e37_79b9).swap_bytes().wrapping_mul(0x85eb_ca6b);
            for number in 0..20 * LEN {
                prepare(&mut map).insert(key(number), ());
                assert_eq!(map.remove(&key(number.wrapping_sub(LEN))).is_some(), number >= LEN);
                most = map.capacity().max(most);
            }
            most
        };
        assert!(capacity_max(make_room) < 15_000 && capacity_max(|map| map) > 25_000);
    }
}

//! Assigns resource names to directory nodes: a name hashes to a bucket, and each bucket belongs to one member.
//!
//! Rendezvous hashing picks the member with the highest hash of (bucket, slot). When a node leaves, only its own
//! buckets move; when one joins, only those that it receives.

use crate::name::{NodeId, ResourceName};

/// The number of buckets. Part of the protocol.
pub(crate) const BUCKETS: u16 = 1024;

/// The number of a bucket, below [`BUCKETS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bucket(pub u16);

/// Mixes all bits of a number into all others (the finalizer of SplitMix64).
pub(crate) const fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// A hash of a name, the same on every machine.
pub(crate) const fn hash_of(name: ResourceName) -> u64 {
    mix(mix(name.number.wrapping_add(0x9e37_79b9_7f4a_7c15)) ^ mix(name.generation ^ ((name.class.0 as u64) << 56)))
}

/// The bucket of a name.
#[must_use]
pub fn bucket_of(name: ResourceName) -> Bucket {
    // The in-memory hash tables use the low bits.
    Bucket(u16::try_from((hash_of(name) >> 48) % u64::from(BUCKETS)).unwrap_or(0))
}

/// The directory node of a bucket, or `None` if there are no members.
#[must_use]
pub fn directory_node_of(bucket: Bucket, members: impl Iterator<Item = NodeId>) -> Option<NodeId> {
    let weight = |node: &NodeId| (mix((u64::from(node.slot) << 16 | u64::from(bucket.0)).wrapping_add(1)), node.slot);
    members.max_by_key(weight)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::Class;

    fn members(count: u16) -> Vec<NodeId> {
        (0..count).map(|slot| NodeId { slot, generation: 1 }).collect()
    }

    #[test]
    fn only_the_buckets_of_a_lost_node_move() {
        let all = members(5);
        let fewer: Vec<_> = all.iter().copied().filter(|node| node.slot != 2).collect();
        let mut counts = [0_u32; 5];
        for bucket in (0..BUCKETS).map(Bucket) {
            let before = directory_node_of(bucket, all.iter().copied()).unwrap();
            let after = directory_node_of(bucket, fewer.iter().copied()).unwrap();
            counts[usize::from(before.slot)] += 1;
            assert!(before == after || before.slot == 2);
        }
        assert!(counts.iter().all(|count| (130..280).contains(count)), "{counts:?}");
    }

    #[test]
    fn names_fill_all_buckets_evenly() {
        let mut counts = vec![0_u32; usize::from(BUCKETS)];
        for number in 0..102_400 {
            let name = ResourceName { class: Class(2), number, generation: 7 };
            counts[usize::from(bucket_of(name).0)] += 1;
        }
        assert!(counts.iter().all(|count| (50..160).contains(count)));
    }
}

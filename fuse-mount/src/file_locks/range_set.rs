//! Stores the byte ranges that one lock owner holds in one file.

use std::collections::BTreeMap;

use fuse::LockKind;

/// The first byte, the last byte and how they are locked.
pub(super) type RangePart = (u64, u64, LockKind);

/// Disjoint ranges by their first byte. Adjacent ranges of one kind are merged.
#[derive(Debug, Default)]
pub(super) struct RangeSet(BTreeMap<u64, (u64, LockKind)>);

impl RangeSet {
    fn overlapping(&self, start: u64, end: u64) -> impl Iterator<Item = RangePart> {
        let before = self.0.range(..start).next_back().filter(|(_, (last, _))| *last >= start);
        before.into_iter().chain(self.0.range(start..=end)).map(|(first, (last, kind))| (*first, *last, *kind))
    }

    /// Divides `start..=end` into parts, in order. Bytes that are not locked have the kind `Unlock`.
    pub(super) fn parts(&self, start: u64, end: u64) -> Vec<RangePart> {
        let mut parts = Vec::new();
        let mut next = Some(start);
        for (first, last, kind) in self.overlapping(start, end) {
            parts.extend(next.filter(|next| *next < first).map(|next| (next, first - 1, LockKind::Unlock)));
            parts.push((first.max(start), last.min(end), kind));
            next = last.checked_add(1);
        }
        parts.extend(next.filter(|next| *next <= end).map(|next| (next, end, LockKind::Unlock)));
        parts
    }

    /// Sets the kind of lock on `start..=end`, and splits or merges the adjacent ranges.
    pub(super) fn set(&mut self, start: u64, end: u64, kind: LockKind) {
        let touching: Vec<RangePart> = self.overlapping(start.saturating_sub(1), end.saturating_add(1)).collect();
        let mut merged_start = start;
        let mut merged_end = end;
        for (first, last, old) in touching {
            self.0.remove(&first);
            if old == kind {
                merged_start = merged_start.min(first);
                merged_end = merged_end.max(last);
                continue;
            }
            if first < start {
                self.0.insert(first, (last.min(start - 1), old));
            }
            if last > end {
                self.0.insert(first.max(end + 1), (last, old));
            }
        }
        if kind != LockKind::Unlock {
            self.0.insert(merged_start, (merged_end, kind));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const BYTES: u64 = 24;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parts_agree_with_a_table_of_bytes(
            base in prop::sample::select(vec![0, u64::MAX - (BYTES - 1)]),
            steps in prop::collection::vec((0..BYTES, 0..BYTES, 0..BYTES, 0..3_usize), 1..40),
        ) {
            let (mut set, mut bytes) = (RangeSet::default(), BTreeMap::new());
            for (a, b, c, kind) in steps {
                let kind = [LockKind::Shared, LockKind::Exclusive, LockKind::Unlock][kind];
                set.set(base + a.min(b), base + a.max(b), kind);
                bytes.extend((base + a.min(b)..=base + a.max(b)).map(|byte| (byte, kind)));
                let (start, end) = (base + b.min(c), base + b.max(c));
                let mut expected: Vec<RangePart> = Vec::new();
                for byte in start..=end {
                    let kind = bytes.get(&byte).copied().unwrap_or(LockKind::Unlock);
                    match expected.last_mut() {
                        Some(part) if part.2 == kind => part.1 = byte,
                        _ => expected.push((byte, byte, kind)),
                    }
                }
                prop_assert_eq!(set.parts(start, end), expected);
            }
        }
    }
}

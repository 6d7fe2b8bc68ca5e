//! Finds leaked blocks: those that a bitmap marks as used and no inode references.

use super::VolumeChecker;
use super::rule::Rule;

/// Reports every leaked block of the volume, with one finding for adjacent blocks.
pub(super) fn check(checker: &VolumeChecker<'_>) {
    for group in checker.map.groups.iter().filter(|group| group.is_readable) {
        let mut leaked = group.leaked().peekable();
        while let Some(first) = leaked.next() {
            let mut count = 1;
            while leaked.next_if_eq(&(first + count)).is_some() {
                count += 1;
            }
            checker.tally.report_at(group.location.block_at(first), Rule::Leaked { count });
        }
    }
}

//! Finds leaked blocks: those that a bitmap marks as used and no inode references.

use super::Checker;
use super::rule::Rule;

/// Reports every leaked block of the volume, with one finding for adjacent blocks.
pub(super) fn check(checker: &Checker<'_>) {
    for group in checker.map.groups.iter().filter(|group| group.known) {
        let mut leaked = group.leaked().peekable();
        while let Some(first) = leaked.next() {
            let mut count = 1;
            while leaked.next_if_eq(&(first + count)).is_some() {
                count += 1;
            }
            checker.tally.at(group.place.block_at(first), Rule::Leaked { count });
        }
    }
}

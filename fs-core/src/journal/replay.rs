//! Decides which images of a log are replayed. It does no I/O: it takes the records in log order, and yields a plan.
//!
//! Invariant
//! * The last image of a block wins, unless a revoke of that block follows it. Neither the block's content in place nor
//!   a version in the image matters.
//!
//! A revoke voids all earlier images and no later one, so one pass suffices. It needs at most one entry for each image,
//! which itself takes a block of the log.

use std::collections::BTreeMap;

use super::owner::{Owner, Owners};
use crate::types::BlockAddr;

/// An image in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Image {
    /// Its position, in blocks from the tail.
    pub at: u32,
    /// The magic number in its first bytes was zeroed, and replay must restore it.
    pub escaped: bool,
    /// The glock that protects the block, according to the descriptor.
    pub owner: Owner,
}

/// One item of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Record {
    /// A new image of the block `home`.
    Logged {
        /// The block's address in the filesystem.
        home: BlockAddr,
        /// The image.
        image: Image,
    },
    /// Earlier images of the block `home` are void.
    Revoked {
        /// The block's address in the filesystem.
        home: BlockAddr,
    },
    /// A header, which commits all earlier records.
    Committed {
        /// Whether the owners of the images since the previous header can be trusted.
        owners_named: bool,
    },
}

/// Builds a [`Plan`] from the records of a log.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    latest: BTreeMap<BlockAddr, Image>,
    revoked: u64,
    skipped: u64,
    /// Whether there are images since the last header.
    uncommitted: bool,
    owners: Owners,
}

/// The images that a replay must write in place.
#[derive(Debug)]
pub struct Plan {
    /// Each image with its target address, sorted by position in the log. No address occurs twice.
    pub images: Vec<(BlockAddr, Image)>,
    /// Images that a revoke voided.
    pub revoked: u64,
    /// Images that a later one replaces.
    pub skipped: u64,
    /// The glocks that protect these blocks.
    pub owners: Owners,
}

impl Replay {
    /// Takes the next record.
    pub(crate) fn push(&mut self, record: Record) {
        match record {
            Record::Logged { home, image } => {
                self.uncommitted = true;
                if self.latest.insert(home, image).is_some() {
                    self.skipped += 1;
                }
            }
            Record::Revoked { home } => {
                if !mutant!(ReplayIgnoresRevokes) && self.latest.remove(&home).is_some() {
                    self.revoked += 1;
                }
            }
            Record::Committed { owners_named } => {
                if self.uncommitted && !owners_named {
                    self.owners = Owners::All;
                }
                self.uncommitted = false;
            }
        }
    }

    /// Returns the plan. The last record must have been `Committed`; the caller must not push uncommitted records.
    #[must_use]
    pub(crate) fn finish(self) -> Plan {
        let mut owners = self.owners;
        for image in self.latest.values() {
            owners.insert(image.owner);
        }
        let mut images: Vec<(BlockAddr, Image)> = self.latest.into_iter().collect();
        images.sort_unstable_by_key(|(_, image)| image.at);
        if mutant!(ReplayForgetsBlock) {
            images.pop();
        }
        Plan { images, revoked: self.revoked, skipped: self.skipped, owners }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::owner::OwnerKind;

    const COMMITTED: Record = Record::Committed { owners_named: true };

    fn logged(home: u64, at: u32) -> Record {
        let owner = Owner::new(OwnerKind::INODE, BlockAddr(home));
        Record::Logged { home: BlockAddr(home), image: Image { at, escaped: false, owner } }
    }

    fn revoked(home: u64) -> Record {
        Record::Revoked { home: BlockAddr(home) }
    }

    fn plan(records: &[Record]) -> Plan {
        let mut replay = Replay::default();
        for record in records {
            replay.push(*record);
        }
        replay.finish()
    }

    fn homes(plan: &Plan) -> Vec<(u64, u32)> {
        plan.images.iter().map(|(home, image)| (home.0, image.at)).collect()
    }

    #[test]
    fn a_revoke_voids_older_images_but_not_newer_ones() {
        let plan = plan(&[logged(1, 1), logged(2, 2), revoked(1), revoked(2), revoked(3), logged(2, 6), COMMITTED]);
        assert_eq!(homes(&plan), [(2, 6)]);
        assert_eq!((plan.revoked, plan.skipped), (2, 0));
        let inode = |number| Owner::new(OwnerKind::INODE, BlockAddr(number));
        assert!(plan.owners.concerns(inode(2)) && !plan.owners.concerns(inode(1)));
    }

    #[test]
    fn the_last_image_of_a_block_wins() {
        let plan = plan(&[logged(9, 1), logged(1, 2), COMMITTED, logged(9, 5), COMMITTED]);
        assert_eq!(homes(&plan), [(1, 2), (9, 5)]);
        assert_eq!((plan.revoked, plan.skipped), (0, 1));
    }

    #[test]
    fn a_flush_that_does_not_name_its_owners_concerns_every_lock() {
        let unnamed = Record::Committed { owners_named: false };
        assert_eq!(plan(&[logged(1, 1), unnamed, logged(2, 4), COMMITTED]).owners, Owners::All);
        // A bare header has no blocks whose owners it could hide.
        assert_ne!(plan(&[logged(1, 1), COMMITTED, unnamed]).owners, Owners::All);
    }
}

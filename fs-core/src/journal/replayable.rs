//! Tracks, by glock, the blocks that a replay of this journal would write. A glock must have none when it is demoted.

use std::collections::{BTreeMap, VecDeque};

use super::encode::LogImage;
use super::owner::Owner;
use crate::cache::AddrMap;
use crate::types::BlockAddr;

/// Has at most one entry per block of the log.
#[derive(Debug, Default)]
pub(super) struct Replayable {
    owners: AddrMap<BlockAddr, Owner>,
    /// The transaction with the latest image of each block.
    latest: BTreeMap<(Owner, BlockAddr), u64>,
    /// The blocks of each transaction that the tail has not passed, oldest first.
    transactions: VecDeque<(u64, Vec<BlockAddr>)>,
}

impl Replayable {
    /// Transaction `number` has committed these images.
    pub(super) fn commit<'a>(&mut self, number: u64, images: impl Iterator<Item = &'a LogImage>) {
        let mut addrs = Vec::new();
        for image in images {
            self.revoke(image.addr);
            self.owners.insert(image.addr, image.owner);
            self.latest.insert((image.owner, image.addr), number);
            addrs.push(image.addr);
        }
        if !addrs.is_empty() {
            self.transactions.push_back((number, addrs));
        }
    }

    /// A revoke of `addr` is durable.
    pub(super) fn revoke(&mut self, addr: BlockAddr) {
        if let Some(owner) = self.owners.remove(&addr) {
            self.latest.remove(&(owner, addr));
        }
    }

    /// The durable tail has passed the transactions up to `number`.
    pub(super) fn retire(&mut self, number: u64) {
        while let Some((retired, addrs)) = self.transactions.pop_front_if(|(oldest, _)| *oldest <= number) {
            for addr in addrs {
                if self.owners.get(&addr).and_then(|owner| self.latest.get(&(*owner, addr))) == Some(&retired) {
                    self.revoke(addr);
                }
            }
        }
    }

    /// The blocks of one glock, each with the transaction of its latest image.
    pub(super) fn of(&self, owner: Owner) -> impl Iterator<Item = (BlockAddr, u64)> {
        let blocks = self.latest.range((owner, BlockAddr(0))..=(owner, BlockAddr(u64::MAX)));
        blocks.map(|((_, addr), number)| (*addr, *number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::owner::OwnerKind;

    const A: Owner = Owner::new(OwnerKind::INODE, BlockAddr(1));
    const B: Owner = Owner::new(OwnerKind::INODE, BlockAddr(2));

    fn commit(log: &mut Replayable, number: u64, blocks: &[(u64, Owner)]) {
        let image = |(addr, owner): &(u64, Owner)| LogImage { addr: BlockAddr(*addr), image: [].into(), owner: *owner };
        log.commit(number, blocks.iter().map(image).collect::<Vec<_>>().iter());
    }

    fn blocks(log: &Replayable, owner: Owner) -> Vec<(u64, u64)> {
        log.of(owner).map(|(addr, number)| (addr.0, number)).collect()
    }

    #[test]
    fn block_belongs_to_its_latest_image_until_revoked_or_retired() {
        let mut log = Replayable::default();
        commit(&mut log, 1, &[(10, A), (11, A), (12, A), (13, A)]);
        commit(&mut log, 2, &[(10, A), (11, B)]);
        log.revoke(BlockAddr(12));
        assert_eq!((blocks(&log, A), blocks(&log, B)), (vec![(10, 2), (13, 1)], vec![(11, 2)]));
        log.retire(1);
        assert_eq!((blocks(&log, A), blocks(&log, B)), (vec![(10, 2)], vec![(11, 2)]));
        log.retire(2);
        assert!(log.owners.is_empty() && log.latest.is_empty() && log.transactions.is_empty());
    }
}

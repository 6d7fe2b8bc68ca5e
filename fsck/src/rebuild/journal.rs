//! Repairs one journal. Its log has been replayed, so a corrupt one can be reinitialized.

use fs_core::format::dinode::flags;
use fs_core::format::log::{self, NewHeader};
use fs_core::journal::extents::SIZE_BYTES_MIN;
use fs_core::types::attr::FileKind;

use super::{Pass, system, tree};
use crate::error::Result;
use crate::locate::journal::LocatedJournal;
use crate::report::Risk;
use crate::salvage::inode::{Inode, Link};
use crate::salvage::tree::{Extents, Tree};

/// A journal, and those of its blocks that it could claim because they had no other owner.
pub(super) struct ClaimedJournal {
    pub(super) journal: LocatedJournal,
    owned: Extents,
}

pub(super) fn claim(pass: &mut Pass<'_>, journal: LocatedJournal) -> ClaimedJournal {
    let mut owned = Extents::default();
    for (logical, addr) in journal.blocks.iter() {
        if pass.space.may_own(pass.disk, addr) && pass.space.claimed.insert(addr) {
            owned.push(logical, addr);
        }
    }
    pass.space.reserve(journal.tree.indirect.values().copied());
    ClaimedJournal { journal, owned }
}

/// Repairs the journal `found`, whose inode is `inode`. Without `found`, creates a journal of about `blocks` blocks.
pub(super) fn repair(
    pass: &mut Pass<'_>,
    jid: u32,
    inode: Option<Inode>,
    found: Option<&ClaimedJournal>,
    blocks: u64,
) -> Result<Link> {
    let writes = pass.disk.writes();
    let mut data = Extents::default();
    match found {
        Some(ClaimedJournal { journal, owned }) => {
            for logical in 0..journal.blocks.end() {
                data.push(logical, owned.addr_of(logical).map_or_else(|| pass.space.allocate(), Ok)?);
            }
        }
        None => data = allocate(pass, blocks)?,
    }
    let found = found.map(|claimed| &claimed.journal);
    let mut inode = system::prepare(pass, inode, FileKind::Regular)?;
    inode.set_flag(flags::JDATA, false);
    inode.dinode.size = data.count() << pass.disk.size.shift();
    let tree_blocks = tree::write(pass, &mut inode, &data, found.map_or(&Tree::default(), |journal| &journal.tree))?;
    pass.finish(&mut inode, tree_blocks);

    let is_usable = found.is_some_and(|journal| {
        journal.blocks == data
            && journal.head.is_some_and(|head| head.header.is_clean())
            && !pass.suspects.journals.contains(&jid)
            && !pass.suspects.unreadable.iter().any(|addr| journal.map.contains(*addr))
    });
    if !is_usable {
        initialize(pass, jid, &inode, &data)?;
    }
    if found.is_none_or(|journal| journal.head.is_none()) {
        let message = format!("recreate journal {jid}; if its node had crashed, that node's last changes are lost");
        pass.record_action(Risk::Review, "recreate-journal", inode.addr(), message);
    } else if pass.disk.writes() != writes {
        let verb = if is_usable { "correct the inode of" } else { "reinitialize" };
        pass.record_action(Risk::Safe, "repair-journal", inode.addr(), format!("{verb} journal {jid}"));
    }
    Ok(inode.link())
}

/// Allocates a contiguous run of `wanted` blocks, or else of half as many, and so on. Scattered blocks are the last
/// resort.
fn allocate(pass: &mut Pass<'_>, wanted: u64) -> Result<Extents> {
    let least = SIZE_BYTES_MIN >> pass.disk.size.shift();
    let mut data = Extents::default();
    let mut lengths = std::iter::successors(Some(wanted), |length| Some(length / 2)).take_while(|it| *it >= least);
    match lengths.find_map(|length| pass.space.allocate_run(length)) {
        Some(run) => {
            for (logical, addr) in (0..).zip(run) {
                data.push(logical, addr);
            }
        }
        None => (0..least).try_for_each(|logical| pass.space.allocate().map(|addr| data.push(logical, addr)))?,
    }
    Ok(data)
}

/// Fills the journal with clean log headers, as mkfs does.
fn initialize(pass: &Pass<'_>, jid: u32, inode: &Inode, data: &Extents) -> Result<()> {
    let mut block = pass.disk.zeroes();
    for (blkno, addr) in (0..).zip(data.addrs()) {
        let mut header = NewHeader::clean(jid, inode.addr(), blkno, addr, pass.now);
        header.flags |= log::flags::USERSPACE;
        log::write_header(&mut block, &header, pass.disk.checksums);
        pass.disk.write(addr, &block);
        pass.disk.proceed()?;
    }
    Ok(())
}

//! Lists the changes that a failed daemon has lost, before a new one has [settled](super::inheritance) them. This only
//! reads the ledger.

use std::collections::{BTreeMap, BTreeSet};

use control::loss::{Loss, LostFile, LostInode};
use fuse::FuseNodeId;
use mounts::faults::{now_s, shortened};

use super::super::authors;
use super::super::losses::{display_path, inode_of, path_of};
use super::super::subject::{ENTRY, LOST_CHANGES, LossSubject, PENDING};
use super::{FLAGS, GENERATION, ID, IS_DIRECTORY, NEW, NODE, STALE, UNSYNCED, untagged};
use crate::takeover::ledger::{HeaderField, Ledger, LedgerTable, state};

/// The files with a failed writeback, and those whose writes the disk may have dropped.
fn unwritten_files(ledger: &Ledger) -> BTreeSet<FuseNodeId> {
    let failed = ledger.requests().into_iter().filter(|slot| slot.has(state::FAILED) && slot.is_writeback());
    let mut files: BTreeSet<FuseNodeId> = failed.map(|slot| slot.node()).collect();
    if ledger.get(HeaderField::DiskCacheMayBeLost) != 0 {
        let inodes = ledger.records(LedgerTable::Inodes).into_iter();
        let unflushed = inodes.filter(|it| it.get(FLAGS) & (UNSYNCED | IS_DIRECTORY) == UNSYNCED);
        files.extend(unflushed.map(|it| FuseNodeId(it.get(ID))));
    }
    files
}

/// Whether only services have changed `nodes`, or have mapped them.
fn is_of_services(ledger: &Ledger, nodes: &BTreeSet<FuseNodeId>) -> bool {
    let handles = ledger.records(LedgerTable::Handles).into_iter();
    let handles: BTreeSet<u64> =
        handles.filter(|it| nodes.contains(&FuseNodeId(it.get(NODE)))).map(|it| it.get(ID)).collect();
    let writers = authors::with_role(ledger, authors::AUTHOR).filter(|(id, _)| nodes.contains(&FuseNodeId(*id)));
    let mappers = authors::with_role(ledger, authors::MAPPER).filter(|(handle, _)| handles.contains(handle));
    writers.chain(mappers).map(|(_, record)| authors::read(record).is_service).reduce(|all, one| all && one)
        == Some(true)
}

/// The changes that the ledger's last daemon has lost in its failure, with those of earlier daemons. `None` if it has
/// lost none, or only those of services, which recover as after a power cut.
pub fn unsettled_loss(ledger: &Ledger) -> Option<Loss> {
    let subjects = Vec::from_iter(LossSubject::all(ledger));
    let unwritten = unwritten_files(ledger);
    let pending = subjects.iter().filter(|it| it.has(PENDING)).map(|it| it.node());
    let nodes: BTreeSet<FuseNodeId> = pending.chain(unwritten.iter().copied()).collect();
    if nodes.is_empty() || is_of_services(ledger, &nodes) {
        return None;
    }
    let files: BTreeMap<_, _> = subjects.iter().filter(|it| !it.has(ENTRY)).map(|it| (it.node(), *it)).collect();
    // Another file can get the number and the generation of one whose creation is lost.
    let existing = ledger.records(LedgerTable::Inodes).into_iter().filter(|it| it.get(FLAGS) & (NEW | STALE) == 0);
    let generations: BTreeMap<_, _> = existing.map(|it| (FuseNodeId(it.get(ID)), it.get(GENERATION))).collect();
    let identify = |id| Some(LostInode { number: untagged(id).0, generation: *generations.get(&id)? });
    let path = |id| files.get(&id).map_or_else(|| display_path(untagged(id), b""), |it| path_of(*it));
    let lost = subjects.iter().filter(|it| it.has(PENDING | LOST_CHANGES)).map(|it| {
        let inode = if it.has(ENTRY | LOST_CHANGES) { inode_of(*it) } else { identify(it.node()) };
        (path_of(*it), inode)
    });
    let mut paths = BTreeMap::<String, Option<LostInode>>::new();
    for (path, inode) in lost.chain(unwritten.iter().map(|id| (path(*id), identify(*id)))) {
        let known = paths.entry(path).or_default();
        *known = inode.or(*known);
    }
    let unlisted = usize::try_from(ledger.get(HeaderField::LostUnlisted)).unwrap_or(0);
    let describe = |(path, inode): (String, _)| LostFile { path: shortened(&path), changes: true, locks: false, inode };
    Some(Loss {
        time_s: now_s(),
        file_count: paths.len().saturating_add(unlisted),
        files: paths.into_iter().take(Loss::LISTED_MAX).map(describe).collect(),
        ..Loss::default()
    })
}

//! Tracks the inodes and open files that the kernel holds. This is a state machine whose only output is the ledger.
//!
//! An inode that an earlier daemon gave to the kernel is *inherited*. Its file may be gone, and its block may hold
//! another file by now. That file then gets an *alias*, a node ID with a tag above the inode number, so that a request
//! for the old one can never reach it.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use fs_core::journal::Unsynced;
use fs_core::types::fast::{HashMap, make_room, shrink};
use fuse::native::Opcode;
use fuse::{AdvisoryLock, Errno, FuseNodeId, LockKind};

use super::authors;
use super::changes::Changes;
use super::locks::{self, RecordedLocks};
use super::losses::Losses;
use super::subject::{LossSubject, PENDING};
use crate::programs::Author;
use crate::takeover::ledger::{HeaderField, Ledger, LedgerRecord, LedgerTable, RequestSlot, state};
use crate::takeover::{DIRECTORY_LOCK, GrantedLock, InheritedInode, previous_release};

mod directory_locks;
mod inheritance;
mod invariants;
pub(super) mod inventory;
mod open_directories;
mod refused_handles;
mod revoked_mappings;
mod sync_errors;
pub(super) mod unsettled;

/// The bits of a node ID that hold the inode number. No disk has more blocks.
const NUMBER_BITS: u32 = 55;

/// The words of inode records (`ID`, `FLAGS`, `GENERATION`, `LOOKUPS`) and of handle records (`ID`, `FLAGS`, `NODE`).
const ID: usize = 0;
const FLAGS: usize = 1;
const GENERATION: usize = 2;
const LOOKUPS: usize = 3;
const NODE: usize = 2;

/// Inode flag: it may have changes that are not on the disk.
const UNSYNCED: u64 = 1;
/// Inode flag: its creation is not on the disk. A crash would let another file get the same number and generation.
const NEW: u64 = 2;
/// Inode flag: it was created by TMPFILE, and has never had a name.
const LINKABLE: u64 = 4;
/// Inode flag: its file is gone.
const STALE: u64 = 8;
/// Inode flag: changes were lost, so [syncs fail](sync_errors).
const HAS_LOSS: u64 = 16;
/// Inode flag: it is a directory.
const IS_DIRECTORY: u64 = 32;
/// Inode flag: a guardian has failed a write whose data is in the page cache.
const UNWRITTEN: u64 = 64;
/// Inode flag, with `HAS_LOSS`: a program that made the lost changes was running at the loss, and so learns of it
/// without an fsync.
const AUTHOR_INFORMED: u64 = 128;
/// Handle flag: it is open for writing.
const WRITABLE: u64 = 1;
/// Handle flag: it may hold a file lock.
const LOCKED: u64 = 2;
/// Handle flag: it may have lost writes or a lock, so every use fails.
const REVOKED: u64 = 4;
/// Handle flag: the reply that names it may not have been sent, in which case the kernel never releases it. A program
/// may still be using it, because the daemon can die between the reply and its confirmation.
const UNCONFIRMED: u64 = 8;
/// Handle flag: its last direct write was refused.
const REFUSED: u64 = 32;
/// Handle flag during a refusal: it was open when its file lost changes or locks.
const AT_LOSS: u64 = 64;
/// Handle flag during a refusal: no refused program has its file open for writing.
const CLEARED: u64 = 128;
/// Handle flag: it has lost a file lock, so every program of the node is refused.
const LOST_LOCK: u64 = 256;
/// Handle flag: it has tested a file lock or has requested an exclusive one, and has been granted none since.
const TESTED: u64 = 512;
/// Handle flags of a directory: its [style](crate::takeover::OpenStyle). Releases before 0.6.0 set neither.
const LISTING: u64 = 1024;
const KEEPER: u64 = 2048;
/// Handle flag: a peer's failure has revoked it, and its [holder](super::holders) is refused.
const REVOKED_MAPPING: u64 = 4096;
/// Handle flag: its open has created the file.
const CREATED: u64 = 8192;

/// Removes the tag of an alias. The result is the node ID by which the service knows the inode.
pub(super) const fn untagged(id: FuseNodeId) -> FuseNodeId {
    FuseNodeId(id.0 & ((1 << NUMBER_BITS) - 1))
}

/// Serialises the attempts to adopt one inherited inode.
pub(super) type Adoption = Arc<tokio::sync::Mutex<()>>;

#[derive(Debug)]
struct TrackedInode {
    record: LedgerRecord,
    /// The kernel's references that the service does not know of.
    inherited: u64,
    is_adopted: bool,
    adoption: Option<Adoption>,
    /// The number of running requests that change it.
    changing: u32,
    /// The transaction that creates it.
    created_in: u64,
    /// The directory in which this daemon has created it.
    created_under: Option<FuseNodeId>,
    handles: Vec<u64>,
    revoked: usize,
}

impl TrackedInode {
    fn new(record: LedgerRecord) -> Self {
        Self {
            record,
            inherited: 0,
            is_adopted: true,
            adoption: None,
            changing: 0,
            created_in: 0,
            created_under: None,
            handles: Vec::new(),
            revoked: 0,
        }
    }

    fn has(&self, flags: u64) -> bool {
        self.record.get(FLAGS) & flags != 0
    }
}

#[derive(Debug)]
struct Handle {
    record: LedgerRecord,
    /// The IDs of the program that can map the file through it.
    mapper: Vec<LedgerRecord>,
    /// The time of the test of [`TESTED`]; zero if an earlier daemon has served it.
    tested_at: Duration,
}

/// A new handle whose reply is about to be sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Opening(LedgerRecord);

impl Opening {
    pub(super) fn confirm(self) {
        self.0.mark(FLAGS, UNCONFIRMED, false);
    }

    pub(super) fn set_created(self, is_created: bool) {
        self.0.mark(FLAGS, CREATED, is_created);
    }
}

impl Handle {
    const fn new(record: LedgerRecord, mapper: Vec<LedgerRecord>) -> Self {
        Self { record, mapper, tested_at: Duration::ZERO }
    }

    fn has(&self, flags: u64) -> bool {
        self.record.get(FLAGS) & flags != 0
    }

    fn node(&self) -> FuseNodeId {
        FuseNodeId(self.record.get(NODE))
    }
}

/// Whether a process may have the inode open without a handle.
fn may_be_open_unseen(ledger: &Ledger, inode: LedgerRecord) -> bool {
    ledger.get(HeaderField::OmitsOpens) != 0
        && inode.get(LOOKUPS) > 0
        && inode.get(FLAGS) & IS_DIRECTORY == 0
        && inode.get(ID) != FuseNodeId::ROOT.0
}

/// The node IDs in a ledger.
pub struct ListedInodes {
    /// All inodes that the kernel references.
    pub all: Vec<FuseNodeId>,
    /// The inodes with an open file, in ascending order.
    pub open: Vec<FuseNodeId>,
}

pub fn listed_inodes(ledger: &Ledger) -> ListedInodes {
    let mut open: BTreeSet<u64> = ledger.records(LedgerTable::Handles).iter().map(|record| record.get(NODE)).collect();
    let inodes = ledger.records(LedgerTable::Inodes);
    open.extend(inodes.iter().filter(|it| may_be_open_unseen(ledger, **it)).map(|it| it.get(ID)));
    let all = inodes.into_iter().filter(|it| it.get(LOOKUPS) > 0).map(|it| FuseNodeId(it.get(ID)));
    ListedInodes { all: all.collect(), open: open.into_iter().map(FuseNodeId).collect() }
}

impl Ledger {
    /// The listed inodes that the kernel has evicted, according to the deferred requests.
    pub fn forgotten(&self) -> HashSet<FuseNodeId> {
        let mut counts = HashMap::<u64, u64>::default();
        for slot in self.requests().into_iter().filter(|slot| slot.has(state::DEFERRED)) {
            for [id, count] in self.forgets(slot) {
                let sum = counts.entry(id).or_default();
                *sum = sum.saturating_add(count);
            }
        }
        let is_forgotten = |it: &LedgerRecord| counts.get(&it.get(ID)).is_some_and(|count| *count >= it.get(LOOKUPS));
        self.records(LedgerTable::Inodes).into_iter().filter(is_forgotten).map(|it| FuseNodeId(it.get(ID))).collect()
    }

    /// The IDs of the requests in flight for which the kernel may have locked pages, or a name in `directory`.
    pub(crate) fn locking_requests(&self, directory: FuseNodeId) -> Vec<u64> {
        let is_locking = |slot: &RequestSlot| {
            slot.locks_pages()
                || slot.is_writeback()
                || slot.opcode() == Opcode::LOOKUP && untagged(slot.node()) == directory
        };
        self.requests().into_iter().filter(is_locking).map(RequestSlot::unique).collect()
    }

    /// The inodes that have a handle which may hold a file lock.
    pub(in super::super) fn locked(&self) -> impl Iterator<Item = FuseNodeId> {
        self.records(LedgerTable::Handles)
            .into_iter()
            .filter(|it| it.get(FLAGS) & LOCKED != 0)
            .map(|it| FuseNodeId(it.get(NODE)))
    }

    /// The recorded file locks, except those of files that have lost changes: other nodes must be able to recover such
    /// a file. `is_synced`: the daemon has written all changes.
    pub fn granted(&self, is_synced: bool) -> Vec<GrantedLock> {
        let gone = if is_synced { STALE } else { STALE | NEW };
        let inodes = self.records(LedgerTable::Inodes).into_iter().filter(|it| it.get(FLAGS) & gone == 0);
        let generations: HashMap<u64, u64> = inodes.map(|it| (it.get(ID), it.get(GENERATION))).collect();
        let generation = |id: FuseNodeId| generations.get(&id.0).copied();
        let pending = LossSubject::all(self).filter(|it| !is_synced && it.has(PENDING)).map(LossSubject::node);
        let failed = self.requests().into_iter().filter(|slot| slot.has(state::FAILED) && slot.is_writeback());
        let lost: HashSet<FuseNodeId> = pending.chain(failed.map(RequestSlot::node)).collect();
        let all = locks::recorded(self).filter(|(id, handle, _)| *handle == DIRECTORY_LOCK || !lost.contains(id));
        all.map(|(id, handle, lock)| GrantedLock { node: untagged(id), handle, lock, generation: generation(id) })
            .collect()
    }
}

/// Whether a ledger records changes that may not be on the disk, or a loss that fails SYNCFS.
pub(in super::super) fn has_unsynced(ledger: &Ledger) -> bool {
    ledger.get(HeaderField::SyncErrorPending) != 0
        || ledger.records(LedgerTable::Inodes).iter().any(|it| it.get(FLAGS) & UNSYNCED != 0)
}

/// Makes the next daemon drop the cached pages of a file.
pub(in super::super) fn mark_unwritten(ledger: &Ledger, id: FuseNodeId) {
    for it in ledger.records(LedgerTable::Inodes).iter().filter(|it| it.get(ID) == id.0) {
        it.mark(FLAGS, UNWRITTEN, true);
    }
}

#[derive(Debug)]
pub(super) struct Inodes {
    ledger: Arc<Ledger>,
    inodes: HashMap<FuseNodeId, Box<TrackedInode>>,
    handles: HashMap<u64, Handle>,
    /// The node ID of each existing file that has an alias.
    aliases: HashMap<FuseNodeId, FuseNodeId>,
    unsynced: HashSet<FuseNodeId>,
    /// The handles with [`LOST_LOCK`].
    lost_locks: HashSet<u64>,
    /// The handles with [`REVOKED_MAPPING`].
    revoked_mappings: BTreeSet<u64>,
    locks: RecordedLocks,
    sync_errors: sync_errors::SyncErrors,
    pub(super) changes: Changes,
    pub(super) losses: Losses,
}

impl Inodes {
    fn mark(&self, id: FuseNodeId, flags: u64, is_set: bool) {
        if let Some(inode) = self.inodes.get(&id) {
            inode.record.mark(FLAGS, flags, is_set);
        }
    }

    /// Revokes the inode's handles that have one of `flags`.
    fn revoke(&mut self, id: FuseNodeId, flags: u64) {
        let affected = self.handles_of(id).filter(|handle| handle.has(flags)).map(|handle| handle.record.get(ID));
        for number in affected.collect::<Vec<_>>() {
            self.revoke_handle(number);
        }
    }

    pub(super) fn revoke_handle(&mut self, number: u64) {
        if let Some(handle) = self.handles.get(&number).filter(|handle| !handle.has(REVOKED)) {
            handle.record.mark(FLAGS, REVOKED, true);
            self.inodes.entry(handle.node()).and_modify(|inode| inode.revoked += 1);
        }
    }

    fn handles_of(&self, id: FuseNodeId) -> impl Iterator<Item = &Handle> {
        self.inodes.get(&id).into_iter().flat_map(|inode| &inode.handles).filter_map(|handle| self.handles.get(handle))
    }

    /// The programs that may have stored to a mapping of the file. A writeback request does not identify them.
    pub(super) fn mappers(&self, id: FuseNodeId) -> Vec<Author> {
        self.handles_of(id).flat_map(|handle| &handle.mapper).copied().map(authors::read).collect()
    }

    /// The number of open files, and of those that are revoked.
    pub(super) fn count_handles(&self) -> (usize, usize) {
        (self.handles.len(), self.handles.values().filter(|handle| handle.has(REVOKED)).count())
    }

    fn is_open(&self, inode: &TrackedInode) -> bool {
        !inode.handles.is_empty() || may_be_open_unseen(&self.ledger, inode.record)
    }

    /// The inodes that are open.
    pub(super) fn open_inodes(&self) -> Vec<FuseNodeId> {
        self.inodes.iter().filter(|(_, inode)| self.is_open(inode)).map(|(id, _)| *id).collect()
    }

    /// The node ID by which the kernel knows, or would know, the existing file `node`. `None`: it knows another file
    /// by that number.
    pub(super) fn id_of(&self, node: FuseNodeId) -> Option<FuseNodeId> {
        self.aliases.get(&node).copied().or_else(|| (!self.is_stale(node)).then_some(node))
    }

    /// Counts a reply that names the file `node`, and returns its node ID. A new inode gets `wanted` if that is free.
    pub(super) fn bind(&mut self, node: FuseNodeId, generation: u64, wanted: Option<FuseNodeId>) -> FuseNodeId {
        let known = self.aliases.get(&node).copied().unwrap_or(node);
        if let Some(inode) = self.inodes.get(&known).filter(|inode| !inode.has(STALE)) {
            if inode.record.get(GENERATION) == generation {
                inode.record.set(LOOKUPS, inode.record.get(LOOKUPS).saturating_add(1));
                return known;
            }
            self.mark_stale(known);
        }
        self.remove_if_forgotten(known);
        let tagged = (0..=u64::MAX >> NUMBER_BITS).map(|tag| FuseNodeId(node.0 | tag << NUMBER_BITS));
        // If all tags are taken, the kernel notices the new generation and fails the old inode.
        let id = wanted.into_iter().chain(tagged).find(|id| !self.inodes.contains_key(id)).unwrap_or(node);
        let record = self.ledger.insert(LedgerTable::Inodes, &[id.0, 0, generation, 1]);
        if let Some(old) = make_room(&mut self.inodes).insert(id, Box::new(TrackedInode::new(record))) {
            self.ledger.free(LedgerTable::Inodes, old.record);
        }
        if id != node {
            self.aliases.insert(node, id);
        }
        id
    }

    /// Counts a [placeholder](fuse::Entry::placeholder), and returns its node ID. `None`: the kernel does not
    /// have that file.
    pub(super) fn bind_placeholder(&mut self, node: FuseNodeId, generation: u64) -> Option<FuseNodeId> {
        let id = self.id_of(node)?;
        let inode = self.inodes.get_mut(&id).filter(|inode| inode.record.get(GENERATION) == generation)?;
        inode.record.set(LOOKUPS, inode.record.get(LOOKUPS).saturating_add(1));
        inode.inherited += 1;
        Some(id)
    }

    fn mark_stale(&mut self, id: FuseNodeId) {
        self.mark(id, STALE, true);
        self.remove_alias(id);
    }

    fn remove_alias(&mut self, id: FuseNodeId) {
        if self.aliases.get(&untagged(id)) == Some(&id) {
            self.aliases.remove(&untagged(id));
        }
    }

    pub(super) fn is_stale(&self, id: FuseNodeId) -> bool {
        self.inodes.get(&id).is_some_and(|inode| inode.has(STALE))
    }

    /// Handles a FORGET. Returns how many of the dropped references belong to the service.
    pub(super) fn forget(&mut self, id: FuseNodeId, count: u64) -> u64 {
        let Some(inode) = self.inodes.get_mut(&id).filter(|_| id != FuseNodeId::ROOT) else { return 0 };
        let inherited = inode.inherited.min(count);
        let lookups = inode.record.get(LOOKUPS).saturating_sub(count);
        inode.inherited -= inherited;
        inode.record.set(LOOKUPS, lookups);
        // The record stays until the changes are on the disk, or their loss is cleared.
        if !inode.has(UNSYNCED | HAS_LOSS) {
            self.remove_if_forgotten(id);
        }
        count - inherited
    }

    fn remove_if_forgotten(&mut self, id: FuseNodeId) {
        let is_forgotten = self.inodes.get(&id).is_some_and(|inode| inode.record.get(LOOKUPS) == 0);
        if is_forgotten && let Some(inode) = self.inodes.remove(&id) {
            self.ledger.free(LedgerTable::Inodes, inode.record);
            shrink(&mut self.inodes);
            self.unsynced.remove(&id);
            self.changes.review(id, Unsynced::default(), false);
            self.remove_alias(id);
        }
    }

    /// Checks that a request may use the inode. Returns the lock for its adoption if that is still to be done.
    pub(super) fn check_inode(&mut self, id: FuseNodeId) -> Result<Option<Adoption>, Errno> {
        match self.inodes.get_mut(&id) {
            Some(inode) if inode.has(STALE) => Err(Errno::STALE),
            Some(inode) if !inode.is_adopted => Ok(Some(Arc::clone(inode.adoption.get_or_insert_default()))),
            _ => Ok(None),
        }
    }

    /// The facts that the service needs to adopt the inode. `None`: it has been adopted, or is unknown.
    pub(super) fn inherited(&self, id: FuseNodeId, is_inherited: impl Fn(u64) -> bool) -> Option<InheritedInode> {
        let inode = self.inodes.get(&id).filter(|inode| !inode.is_adopted)?;
        let generation = inode.record.get(GENERATION);
        let is_linkable = inode.has(LINKABLE);
        let handles = inode.handles.iter().copied().filter(|handle| is_inherited(*handle)).collect();
        Some(InheritedInode {
            node: untagged(id),
            generation,
            handles,
            is_open: self.is_open(inode),
            is_linkable,
            has_failed_write: inode.has(UNWRITTEN),
        })
    }

    /// Records an adoption, in which the service has taken one reference or found that the file is gone. Returns
    /// whether the service must drop that reference, because the kernel has forgotten the inherited ones meanwhile.
    pub(super) fn adopted(&mut self, id: FuseNodeId, exists: bool) -> bool {
        if !exists {
            self.mark_stale(id);
            return false;
        }
        let Some(inode) = self.inodes.get_mut(&id) else { return true };
        inode.record.mark(FLAGS, UNWRITTEN, false);
        let is_surplus = inode.inherited == 0;
        inode.is_adopted = true;
        inode.adoption = None;
        inode.inherited = inode.inherited.saturating_sub(1);
        is_surplus
    }

    /// Whether the inode's attributes must get no timeout. Each cached read then causes a request, which fails for a
    /// revoked handle or a lost file.
    pub(super) fn is_uncached(&self, id: FuseNodeId) -> bool {
        self.inodes.get(&id).is_some_and(|inode| inode.revoked > 0) || self.is_lost(id)
    }

    /// Whether the refusal covers the file.
    pub(super) fn is_lost(&self, id: FuseNodeId) -> bool {
        let is_lost = |inode: &TrackedInode| self.losses.has_file(untagged(id), inode.record.get(GENERATION));
        self.losses.is_refusing() && self.inodes.get(&id).map(Box::as_ref).is_some_and(is_lost)
    }

    /// Records whether the last direct write of a handle was refused. Returns the previous state.
    pub(super) fn set_refused(&self, handle: u64, is_refused: bool) -> bool {
        let Some(changed) = self.handles.get(&handle).filter(|handle| handle.has(REFUSED) != is_refused) else {
            return is_refused;
        };
        changed.record.mark(FLAGS, REFUSED, is_refused);
        !is_refused
    }

    pub(super) fn set_directory(&self, id: FuseNodeId) {
        self.mark(id, IS_DIRECTORY, true);
    }

    pub(super) fn is_directory(&self, id: FuseNodeId) -> bool {
        id == FuseNodeId::ROOT || self.inodes.get(&id).is_some_and(|inode| inode.has(IS_DIRECTORY))
    }

    pub(super) fn is_revoked(&self, handle: u64) -> bool {
        self.handles.get(&handle).is_some_and(|handle| handle.has(REVOKED))
    }

    /// Records that a request begins to change the inode. Returns whether it is the first unsynced inode.
    pub(super) fn begin_change(&mut self, id: FuseNodeId) -> bool {
        let Some(inode) = self.inodes.get_mut(&id) else { return false };
        inode.changing += 1;
        if inode.has(UNSYNCED) {
            return false;
        }
        inode.record.mark(FLAGS, UNSYNCED, true);
        self.unsynced.insert(id) && self.unsynced.len() == 1
    }

    pub(super) fn end_change(&mut self, id: FuseNodeId) {
        self.inodes.entry(id).and_modify(|inode| inode.changing = inode.changing.saturating_sub(1));
    }

    /// Records that `transaction` creates the inode; 0 if the creation is durable already.
    pub(super) fn created(&mut self, id: FuseNodeId, transaction: u64, is_linkable: bool) {
        self.mark(id, LINKABLE, is_linkable);
        if let Some(inode) = self.inodes.get_mut(&id).filter(|_| transaction != 0) {
            inode.created_in = transaction;
            inode.record.mark(FLAGS, UNSYNCED | NEW, true);
            self.unsynced.insert(id);
        }
    }

    pub(super) fn linked(&self, id: FuseNodeId) {
        self.mark(id, LINKABLE, false);
    }

    /// The inodes that may have changes which are not on the disk.
    pub(super) fn unsynced(&self) -> Vec<FuseNodeId> {
        self.unsynced.iter().copied().collect()
    }

    pub(super) fn count_unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// Gets the state of an unsynced inode from `query`, and removes the records of the changes that have reached the
    /// disk.
    pub(super) fn review(&mut self, id: FuseNodeId, query: impl FnOnce(FuseNodeId) -> Unsynced) {
        let Some(inode) = self.inodes.get(&id).filter(|inode| inode.has(UNSYNCED)) else { return };
        let state = query(untagged(id));
        self.changes.review(id, state, !inode.handles.is_empty());
        if state.durable >= inode.created_in {
            inode.record.mark(FLAGS, NEW, false);
        }
        if inode.changing == 0 && state.transaction == 0 && !state.has_data {
            inode.record.mark(FLAGS, UNSYNCED | NEW, false);
            let has_loss = inode.has(HAS_LOSS);
            self.unsynced.remove(&id);
            if !has_loss {
                self.remove_if_forgotten(id);
            }
        }
    }

    pub(super) fn open(&mut self, id: FuseNodeId, handle: u64, is_writable: bool, mapper: Option<&Author>) -> Opening {
        let flags = if is_writable { WRITABLE | UNCONFIRMED } else { UNCONFIRMED };
        let process = previous_release::opener_word(mapper);
        let mapper =
            mapper.map(|it| authors::record_all(&self.ledger, it, authors::MAPPER, handle)).unwrap_or_default();
        let record = self.ledger.insert(LedgerTable::Handles, &[handle, flags, id.0, process]);
        self.insert_handle(Handle::new(record, mapper));
        Opening(record)
    }

    fn insert_handle(&mut self, handle: Handle) {
        let number = handle.record.get(ID);
        if let Some(inode) = self.inodes.get_mut(&handle.node()) {
            inode.handles.push(number);
            inode.revoked += usize::from(handle.has(REVOKED));
        }
        if handle.has(LOST_LOCK) {
            self.lost_locks.insert(number);
        }
        if handle.has(REVOKED_MAPPING) {
            self.revoked_mappings.insert(number);
        }
        self.handles.insert(number, handle);
    }

    /// Handles a RELEASE. Returns whether the handle was open.
    pub(super) fn release(&mut self, number: u64) -> bool {
        let Some(handle) = self.handles.remove(&number) else { return false };
        self.locks.remove(number);
        if let Some(inode) = self.inodes.get_mut(&handle.node()) {
            // Recent handles are closed first.
            if let Some(index) = inode.handles.iter().rposition(|other| *other == number) {
                inode.handles.swap_remove(index);
            }
            inode.revoked = inode.revoked.saturating_sub(usize::from(handle.has(REVOKED)));
            if inode.handles.is_empty() {
                self.changes.closed(handle.node());
            }
        }
        self.lost_locks.remove(&number);
        self.revoked_mappings.remove(&number);
        self.ledger.free(LedgerTable::Handles, handle.record);
        self.ledger.free_all(LedgerTable::Processes, handle.mapper);
        true
    }

    /// Records a lock that has been granted, or an unlock.
    pub(super) fn lock(&mut self, number: u64, lock: AdvisoryLock) {
        let Some(id) = self.handles.get(&number).map(Handle::node) else { return };
        for number in self.locks.set(id, number, lock).into_iter().chain([number]) {
            self.mark_locked(number);
        }
    }

    /// Prepares for a lock request. flock(2) releases a shared lock before it waits for an exclusive one.
    pub(super) fn begin_lock(&mut self, number: u64, lock: AdvisoryLock) {
        let is_converted = |held: AdvisoryLock| held.flock && held.kind == LockKind::Shared;
        if lock.flock && lock.kind == LockKind::Exclusive && self.locks.through(number).any(is_converted) {
            self.lock(number, AdvisoryLock { kind: LockKind::Unlock, ..lock });
        }
    }

    /// Handles a FLUSH, which releases the owner's byte-range locks.
    pub(super) fn flush(&mut self, number: u64, owner: u64) {
        self.lock(
            number,
            AdvisoryLock { owner, start: 0, end: u64::MAX, kind: LockKind::Unlock, pid: 0, flock: false },
        );
    }

    pub(super) fn locked_files(&self) -> BTreeSet<FuseNodeId> {
        self.locks.files()
    }

    pub(super) fn has_locks(&self, id: FuseNodeId) -> bool {
        self.locks.handles(id).next().is_some()
    }

    /// Records that a request through the handle is about to reveal whether another process has a lock. The test of a
    /// handle that is locked itself does not count: its process has attached already.
    pub(super) fn note_test(&mut self, number: u64, now: Duration) {
        if let Some(handle) = self.handles.get_mut(&number).filter(|handle| !handle.has(LOCKED)) {
            handle.record.mark(FLAGS, TESTED, true);
            handle.tested_at = now;
        }
    }

    /// When the handle has made a test that no lock has followed. Ends that test.
    pub(super) fn take_test(&self, number: u64) -> Option<Duration> {
        let handle = self.handles.get(&number).filter(|handle| handle.has(TESTED))?;
        handle.record.mark(FLAGS, TESTED, false);
        Some(handle.tested_at)
    }

    pub(super) fn has_test_before(&self, time: Duration) -> bool {
        self.handles.values().any(|handle| handle.has(TESTED) && handle.tested_at < time)
    }

    /// Revokes the handles that hold a lock of the file, and returns them. It also revokes the writable ones, because a
    /// process may write through another handle than the one that it has locked.
    fn revoke_holders(&mut self, id: FuseNodeId) -> HashSet<u64> {
        let holders: HashSet<u64> = self.locks.handles(id).collect();
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for number in &holders {
            self.revoke_handle(*number);
        }
        self.revoke(id, WRITABLE | LOCKED);
        holders
    }

    /// Revokes every handle with a byte-range lock of a process that is about to lose its locks on `handles`. The lost
    /// locks may protect those other files: a running SQLite query would go on reading a database that a checkpoint is
    /// changing.
    fn revoke_dependants(&mut self, handles: &HashSet<u64>) {
        for number in self.locks.handles_of_owners(handles) {
            self.revoke_handle(number);
        }
    }

    fn end_locks(&mut self, id: FuseNodeId) {
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for number in self.revoke_holders(id) {
            self.locks.remove(number);
        }
        for handle in self.handles_of(id) {
            handle.record.mark(FLAGS, LOCKED, false);
        }
    }

    fn mark_locked(&self, number: u64) {
        if let Some(handle) = self.handles.get(&number) {
            handle.record.mark(FLAGS, LOCKED, self.locks.through(number).next().is_some());
        }
    }
}

#[cfg(test)]
#[path = "inodes_test.rs"]
mod tests;

//! Stores programs in the ledger. Each record gives one [`ProgramId`] a role, such as author of a change or refused.

use std::collections::HashSet;

use fuse::FuseNodeId;

use crate::programs::{Author, ProgramId};
use crate::takeover::ledger::{Ledger, LedgerRecord, LedgerTable};
use crate::takeover::previous_release;

/// The words of a record. `SUBJECT` is a node ID, or a handle for the role `MAPPER`.
const PID: usize = 0;
const ROLE: usize = 1;
const DETAIL: usize = 2;
const SUBJECT: usize = 3;

/// Role: the program has a change that is not on the disk.
pub(super) const AUTHOR: u64 = 1;
pub(super) const REFUSED: u64 = 2;
/// Role: the program has lost a change, and the search for its processes is still to come.
pub(super) const LOST: u64 = 4;
/// Role: the program can store to the file of a handle through a mapping.
pub(super) const MAPPER: u64 = 8;
const IS_SERVICE: u64 = 1 << 8;

/// The `PID` word of a control group's record. `DETAIL` is then the group's ID.
const GROUP: u32 = (1 << 22) + 4;
/// The low bits of the `PID` word. A record that a mount has kept across several releases can have others set.
const PID_MASK: u64 = (1 << 24) - 1;

pub(super) fn record(ledger: &Ledger, id: ProgramId, is_service: bool, role: u64, subject: u64) -> LedgerRecord {
    let (pid, detail) = match id {
        ProgramId::Process(pid) => (pid, previous_release::PROCESS_DETAIL),
        ProgramId::Group(id) => (GROUP, id),
    };
    ledger.insert(LedgerTable::Processes, &[pid.into(), role + u64::from(is_service) * IS_SERVICE, detail, subject])
}

pub(super) fn record_all(ledger: &Ledger, author: &Author, role: u64, subject: u64) -> Vec<LedgerRecord> {
    // A mapper is recorded by its control group alone if it has one: an open file can outlive its opener's PID by
    // months.
    let group = author.program.iter().find(|id| role == MAPPER && matches!(id, ProgramId::Group(_)));
    let ids = group.map_or(&*author.program, std::slice::from_ref);
    ids.iter().map(|id| record(ledger, *id, author.is_service, role, subject)).collect()
}

pub(super) fn read(record: LedgerRecord) -> Author {
    let pid = u32::try_from(record.get(PID) & PID_MASK).unwrap_or(0);
    let program = [if pid == GROUP { ProgramId::Group(record.get(DETAIL)) } else { ProgramId::Process(pid) }].into();
    Author { pid, program, is_service: record.get(ROLE) & IS_SERVICE != 0, ..Author::default() }
}

/// The records with `role`, each with its `SUBJECT` word.
pub(super) fn with_role(ledger: &Ledger, role: u64) -> impl Iterator<Item = (u64, LedgerRecord)> {
    let records = ledger.records(LedgerTable::Processes).into_iter();
    records.filter(move |it| it.get(ROLE) % IS_SERVICE == role).map(|it| (it.get(SUBJECT), it))
}

/// Resolves the authors of the previous daemon's changes. Those of the `lost` inodes get the role `LOST`, and the other
/// records are freed.
pub(super) fn settle(ledger: &Ledger, lost: &HashSet<FuseNodeId>) {
    for (id, record) in with_role(ledger, AUTHOR) {
        if lost.contains(&FuseNodeId(id)) {
            record.set(ROLE, record.get(ROLE) & !AUTHOR | LOST);
        } else {
            ledger.free(LedgerTable::Processes, record);
        }
    }
}

pub(super) fn forget_lost(ledger: &Ledger) {
    ledger.free_all(LedgerTable::Processes, with_role(ledger, LOST).map(|(_, record)| record));
}

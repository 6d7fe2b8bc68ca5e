//! The ledger's records of processes: the authors of changes, and the members of refused programs.

use std::sync::Arc;

use crate::kernel::NodeId;
use crate::programs::{Author, Store};
use crate::takeover::ledger::{Field, Ledger, Record, Table};

/// The words of a record. An author has an ancestor above the value in each of the first three, and a further one and
/// a flag above its role. Older daemons leave those 0.
const PID: usize = 0;
const ROLE: usize = 1;
const RUNNING_AT: usize = 2;
const NODE: usize = 3;

const ANCESTORS: [(usize, u32); 4] = [(PID, VALUE_BITS), (ROLE, VALUE_BITS), (RUNNING_AT, VALUE_BITS), (ROLE, 16)];
const VALUE_BITS: u32 = 40;
const PID_BITS: u32 = 24;
const IS_SERVICE: u64 = 1 << 8;

/// Roles: the process has a pending change, is refused, or has lost a change and has not been looked for yet.
const AUTHOR: u64 = 1;
const MEMBER: u64 = 2;
const LOST: u64 = 4;

fn pid_in(word: u64) -> u32 {
    u32::try_from(word % (1 << PID_BITS)).unwrap_or(0)
}

fn with_role(ledger: &Ledger, role: u64) -> impl Iterator<Item = Record> {
    ledger.records(Table::Processes).into_iter().filter(move |record| record.get(ROLE) % IS_SERVICE == role)
}

/// An author without its ancestors, in one word.
pub(super) fn to_word(author: Author) -> u64 {
    author.running_at << PID_BITS | u64::from(author.pid)
}

pub(super) fn from_word(word: u64) -> Author {
    Author { pid: pid_in(word), running_at: word >> PID_BITS, ..Author::default() }
}

/// Records that a process has a pending change of `id`.
pub(super) fn record(ledger: &Ledger, author: Author, id: NodeId) -> Record {
    let mut words = [author.pid.into(), AUTHOR + u64::from(author.is_service) * IS_SERVICE, author.running_at, id.0];
    for ((word, shift), pid) in ANCESTORS.into_iter().zip(author.ancestors) {
        words.get_mut(word).into_iter().for_each(|word| *word |= u64::from(pid) << shift);
    }
    ledger.insert(Table::Processes, &words)
}

pub(super) fn read(record: Record) -> Author {
    Author {
        pid: pid_in(record.get(PID)),
        ancestors: ANCESTORS.map(|(word, shift)| pid_in(record.get(word) >> shift)),
        running_at: record.get(RUNNING_AT) % (1 << VALUE_BITS),
        is_service: record.get(ROLE) & IS_SERVICE != 0,
    }
}

/// Records that a process has lost something of `id`. The default author stands for any user of the mount.
pub(super) fn record_lost(ledger: &Ledger, author: Author, id: NodeId) {
    mark_lost(record(ledger, author, id));
}

fn mark_lost(record: Record) {
    record.set(ROLE, record.get(ROLE) & !AUTHOR | LOST);
}

/// Ends the authorship of the previous daemon's changes.
pub(super) fn settle(ledger: &Ledger, are_lost: bool) {
    with_role(ledger, AUTHOR).for_each(|it| if are_lost { mark_lost(it) } else { ledger.free(Table::Processes, it) });
}

pub(super) fn lost(ledger: &Ledger) -> Vec<(NodeId, Author)> {
    with_role(ledger, LOST).map(|record| (NodeId(record.get(NODE)), read(record))).collect()
}

pub(super) fn forget_lost(ledger: &Ledger) {
    with_role(ledger, LOST).for_each(|record| ledger.free(Table::Processes, record));
}

#[derive(Debug)]
pub(super) struct Members(pub(super) Arc<Ledger>);

impl Store for Members {
    type Key = Record;

    fn load(&self) -> Vec<(Record, u32, u64)> {
        with_role(&self.0, MEMBER).map(|record| (record, pid_in(record.get(PID)), record.get(RUNNING_AT))).collect()
    }

    fn insert(&self, pid: u32, running_at: u64) -> Option<Record> {
        (self.0.get(Field::Refusal) != 0).then(|| self.0.insert(Table::Processes, &[pid.into(), MEMBER, running_at]))
    }

    fn remove(&self, record: Record) {
        self.0.free(Table::Processes, record);
    }
}

//! Holds what only release 0.5.0 needs from this crate. The next release deletes this module.

use crate::programs::Author;
use crate::takeover::{HeaderField, Ledger};

/// The `DETAIL` word of a process in the ledger. Release 0.5.0 takes any higher bits for the PID of an ancestor.
pub(crate) const PROCESS_DETAIL: u64 = (1 << 40) - 1;

/// The last word of a handle in the ledger. Release 0.5.0 reads the opener's PID from its low 24 bits if the handle has
/// no record of a mapper.
pub(crate) fn opener_word(mapper: Option<&Author>) -> u64 {
    mapper.map_or(0, |mapper| PROCESS_DETAIL << 24 | u64::from(mapper.pid))
}

/// States that the daemon with this `incarnation` maintains the tables of locks, subjects and processes. Release 0.5.0
/// takes over again if the new daemon of a restart fails, and would otherwise discard them.
pub(crate) fn keep_tables(ledger: &Ledger, incarnation: u64) {
    ledger.set(HeaderField::ExtendedUntil, incarnation + 1);
}

/// Whether any sync errors in the ledger belong to a loss that is cleared. In release 0.5.0 they outlive `lunfs clear`.
pub(crate) fn may_have_cleared_sync_errors(ledger: &Ledger) -> bool {
    ledger.get(HeaderField::LostAt) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_previous_release_keeps_the_tables_of_each_incarnation() {
        let ledger = Ledger::create().unwrap();
        for _ in 0..3 {
            // The condition under which release 0.5.0 keeps them.
            assert!(ledger.get(HeaderField::ExtendedUntil) > ledger.get(HeaderField::Incarnation));
            ledger.begin_incarnation();
        }
    }
}

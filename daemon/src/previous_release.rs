//! Holds what only release 0.5.0 needs from this crate. The next release deletes this module.

/// The key `locks` of a restart note, which is always an empty list. Release 0.5.0 reads the locks from the ledger, but
/// rejects a note without this key, and would then treat the restart as a crash.
pub(crate) type NoteLocks = [(); 0];

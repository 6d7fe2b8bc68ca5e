//! Invariant: a node's register writes reach the disk in sequence order, so no later write overtakes a failed one.

use std::collections::BTreeMap;

use cluster::area::seal::SEAL_BYTES;
use cluster::id::{Nonce, SlotNo};

#[derive(Default)]
pub struct RegisterIsMonotonic {
    last_sequence: BTreeMap<(SlotNo, Nonce), u64>,
}

impl RegisterIsMonotonic {
    /// Checks a register write as it reaches the disk. In `record`, the sequence number and the writer's nonce follow
    /// the seal.
    pub fn check_write(&mut self, slot: SlotNo, record: &[u8]) -> Result<(), String> {
        let field = |at: usize| u64::from_be_bytes(record[at..at + 8].try_into().unwrap());
        let (sequence, nonce) = (field(SEAL_BYTES), Nonce(field(SEAL_BYTES + 8)));
        let last = self.last_sequence.entry((slot, nonce)).or_insert(0);
        if sequence < *last {
            return Err(format!("write {sequence} of the register of slot {} landed after write {last}", slot.0));
        }
        *last = sequence;
        Ok(())
    }
}

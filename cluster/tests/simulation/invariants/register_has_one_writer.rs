//! Invariant: a register has one writer at a time. Once the next owner has written it, no write of an earlier owner
//! reaches the disk.

use std::collections::BTreeMap;

use cluster::id::{Nonce, SlotNo};

#[derive(Default)]
pub struct RegisterHasOneWriter {
    writers: BTreeMap<SlotNo, Vec<Nonce>>,
}

impl RegisterHasOneWriter {
    pub fn check_write(&mut self, slot: SlotNo, writer: Nonce) -> Result<(), String> {
        let writers = self.writers.entry(slot).or_default();
        match writers.last() {
            Some(last) if *last == writer => Ok(()),
            _ if writers.contains(&writer) => {
                Err(format!("the register of slot {} was written by an earlier owner of the slot", slot.0))
            }
            _ => {
                writers.push(writer);
                Ok(())
            }
        }
    }
}

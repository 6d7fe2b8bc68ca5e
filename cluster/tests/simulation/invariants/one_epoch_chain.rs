//! Invariant: epochs form one chain. All nodes agree on the decided epoch of each number, and no node returns to an
//! earlier one.

use std::collections::BTreeMap;

use cluster::epoch::Epoch;

#[derive(Default)]
pub struct OneEpochChain {
    decided: BTreeMap<u64, Epoch>,
    known: BTreeMap<u64, u64>,
}

impl OneEpochChain {
    /// Checks an epoch that `process` regards as decided.
    pub fn check_decided(&mut self, process: u64, epoch: &Epoch) -> Result<(), String> {
        if epoch.number == 0 {
            return Ok(());
        }
        let last = self.known.insert(process, epoch.number).unwrap_or(0);
        if last > epoch.number {
            return Err(format!("process {process} went back from epoch {last} to {}", epoch.number));
        }
        if last == epoch.number {
            return Ok(());
        }
        let first = self.decided.entry(epoch.number).or_insert_with(|| epoch.clone());
        if first != epoch {
            return Err(format!("two epochs of one number: {first:?} and {epoch:?}"));
        }
        Ok(())
    }

    pub fn last(&self) -> Option<&Epoch> {
        self.decided.values().next_back()
    }
}

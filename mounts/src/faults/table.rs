//! The records of the fault table, as JSON.
//!
//! No lock protects the table, because it must work while the cluster is blocked. Instead, each version of a record has
//! a serial number, and clearing leaves that number behind. A daemon rereads its record: if it finds its number without
//! a report, the operator has cleared it, and if it finds anything else, it has lost a race and publishes again.
//!
//! A mount whose daemon has failed with changes has a second, *provisional* record, until its next daemon has published
//! that loss.

use block::device::DeviceError;
use cluster::area::Area;
use cluster::area::faults::{CONTENT_BYTES_MAX, RECORD_COUNT};
use control::faults::Report;
use control::loss::Loss;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub serial: u64,
    /// `None` if the record is unused or cleared.
    pub report: Option<Report>,
    /// The ID of a ledger that has the report's whole loss, so that its daemon can answer for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ledger: Option<u64>,
}

impl Record {
    /// The record of a loss that no daemon has reported yet. Its serial number is the ID of its ledger.
    pub const fn provisional(ledger: u64, report: Report) -> Self {
        Self { serial: ledger, report: Some(report), ledger: Some(ledger) }
    }

    fn decode(content: &[u8]) -> Self {
        serde_json::from_slice(content).unwrap_or_default()
    }

    /// Shortens the lists as far as the sector requires.
    fn encode(mut self) -> Vec<u8> {
        loop {
            let content = serde_json::to_vec(&self).unwrap_or_default();
            if content.len() <= CONTENT_BYTES_MAX || !self.report.as_mut().is_some_and(Report::shrink) {
                return content;
            }
        }
    }
}

/// A snapshot of the fault table.
#[derive(Debug, Clone, Default)]
pub struct FaultTable(Vec<Record>);

impl FaultTable {
    pub async fn read(area: &Area) -> Result<Self, DeviceError> {
        Ok(Self(area.fault_records().await?.iter().map(|content| Record::decode(content)).collect()))
    }

    pub async fn write(&mut self, area: &Area, index: u8, record: Record) -> Result<(), DeviceError> {
        area.set_fault_record(index, &record.clone().encode()).await?;
        if let Some(stored) = self.0.get_mut(usize::from(index)) {
            *stored = record;
        }
        Ok(())
    }

    pub fn serial(&self, index: u8) -> u64 {
        self.0.get(usize::from(index)).map_or(0, |record| record.serial)
    }

    /// Whether a record has this serial number, also if it has been cleared.
    pub fn has_serial(&self, serial: u64) -> bool {
        self.0.iter().any(|record| record.serial == serial)
    }

    /// See [`Record::ledger`].
    pub fn ledger(&self, index: u8) -> Option<u64> {
        self.0.get(usize::from(index))?.ledger
    }

    /// The index of the provisional record of `ledger`.
    pub fn provisional_of(&self, ledger: u64) -> Option<u8> {
        (0..RECORD_COUNT).find(|index| self.serial(*index) == ledger && !self.is_free(*index))
    }

    /// Stores a provisional record, in place of an earlier one of its ledger. If the table is full, its reports keep
    /// every node from being healthy until they are cleared.
    pub async fn add_provisional(area: &Area, record: Record) -> Result<(), DeviceError> {
        let mut table = Self::read(area).await?;
        match table.provisional_of(record.serial).or_else(|| table.free(record.serial.to_le_bytes()[0])) {
            Some(index) => table.write(area, index, record).await,
            None => Ok(()),
        }
    }

    /// Removes the report of a record, and leaves its serial number.
    pub async fn remove(&mut self, area: &Area, index: u8) -> Result<(), DeviceError> {
        self.write(area, index, Record { serial: self.serial(index), ..Record::default() }).await
    }

    /// The losses, each with its [ledger](Record::ledger).
    pub fn into_losses(self) -> impl Iterator<Item = (Option<u64>, Loss)> {
        self.0.into_iter().filter_map(|record| Some((record.ledger, record.report?.loss?)))
    }

    pub fn is_free(&self, index: u8) -> bool {
        self.0.get(usize::from(index)).is_some_and(|record| record.report.is_none())
    }

    /// A free record. Nodes start their search at different indices, which makes a race unlikely.
    pub fn free(&self, start: u8) -> Option<u8> {
        (0..RECORD_COUNT).map(|step| start.wrapping_add(step) % RECORD_COUNT).find(|index| self.is_free(*index))
    }

    /// The reports with their indices. `live` has the IDs of the nodes that have the volume mounted.
    pub fn reports(&self, live: &[String]) -> impl Iterator<Item = (u8, Report)> {
        (0..RECORD_COUNT).zip(&self.0).filter_map(move |(index, record)| {
            let mut report = Report { is_local: false, ..record.report.clone()? };
            if !live.contains(&report.id) {
                report.mark_unmounted();
            }
            Some((index, report))
        })
    }

    /// Clears the reports of the nodes that do not refuse changes, and adds them to `cleared`.
    pub async fn clear(&mut self, area: &Area, live: &[String], cleared: &mut Vec<Report>) -> Result<(), DeviceError> {
        let reports: Vec<_> = self.reports(live).filter(|(_, report)| !report.is_refusing()).collect();
        for (index, report) in reports {
            self.remove(area, index).await?;
            cleared.push(report);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::faults::shortened;
    use control::loss::LostFile;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn any_paths_fit_a_record_and_a_damaged_one_does_not_panic(
            paths in proptest::collection::vec("(?s).{0,600}", 1..50),
            (at, byte) in any::<(proptest::sample::Index, u8)>(),
        ) {
            let file = |path: &String| LostFile { path: shortened(path), changes: true, locks: false, inode: None };
            let loss = Loss { files: paths.iter().map(file).collect(), file_count: paths.len(), ..Loss::default() };
            let report = Report { loss: Some(loss.clone()), ..Report::default() };
            let mut content = Record::provisional(u64::MAX, report).encode();
            prop_assert!(content.len() <= CONTENT_BYTES_MAX);
            let stored = Record::decode(&content).report.unwrap().loss.unwrap();
            prop_assert!(!stored.files.is_empty() && loss.files.starts_with(&stored.files));
            prop_assert_eq!(stored.file_count, paths.len());
            *at.get_mut(&mut content) = byte;
            Record::decode(&content);
        }
    }
}

//! The programs of a crowded run, and the oracle for appends.

use std::collections::BTreeSet;
use std::time::Duration;

use fs_core::error::FsError;
use fs_core::types::attr::WriteFlags;

use super::{Kind, Mount, ROOT, pattern, stamp_of};
use crate::executor::MS;

const RECORD_BYTES: usize = 40;

const KINDS: [(Kind, u64); 14] = [
    (Kind::Append, 32),
    (Kind::ReadLog, 1),
    (Kind::Create, 20),
    (Kind::Unlink, 12),
    (Kind::Rename, 12),
    (Kind::Open, 16),
    (Kind::ReadOpen, 6),
    (Kind::List, 2),
    (Kind::FsyncDirectory, 1),
    (Kind::Write, 2),
    (Kind::Truncate, 2),
    (Kind::CachedRead, 2),
    (Kind::Stat, 1),
    (Kind::GetXattr, 1),
];

impl Mount {
    /// Performs operations with pauses. Those between the bursts keep the nodes shipping until the next fault.
    pub(super) async fn crowd(&self) -> Result<(), FsError> {
        let sim = self.sim();
        let idle = Duration::from_micros(sim.between(MS, 300 * MS));
        let is_burst = self.process.clock.timeout(idle, sim.burst.notified()).await.is_some();
        for _ in 0..if is_burst { sim.between(6, 14) } else { 1 } {
            self.perform(sim.choose(&KINDS)).await?;
            sim.sleep_between(0, 6 * sim.plan.disk_latency_max).await;
        }
        Ok(())
    }

    pub(super) async fn append(&self, stamp: u32) -> Result<(), FsError> {
        let flags = WriteFlags { append: true, ..WriteFlags::default() };
        let write = self.fs.write(self.log, 0, pattern(stamp, RECORD_BYTES), flags, ROOT);
        if self.cache.bypass(self.log, write).await? as usize != RECORD_BYTES {
            self.sim().fail("an append is short".to_owned());
        }
        self.appended.lock().push(stamp);
        Ok(())
    }

    /// Each record is whole and occurs once. A mount that still works has lost none of its own.
    pub(super) async fn read_log(&self) -> Result<(), FsError> {
        let appended = self.appended.lock().clone();
        let data = self.fs.read(self.log, 0, 1 << 20).await?.to_vec();
        let mut stamps = BTreeSet::new();
        for record in data.chunks(RECORD_BYTES) {
            let stamp = stamp_of(record);
            if stamp == 0 || record != pattern(stamp, RECORD_BYTES) {
                self.sim().fail("the log contains bytes that no program has appended".to_owned());
            } else if !stamps.insert(stamp) {
                self.sim().fail(format!("append {stamp} has taken effect twice"));
            }
        }
        if let Some(lost) = appended.iter().find(|stamp| !stamps.contains(stamp)) {
            self.sim().fail(format!("process {} has lost append {lost}", self.process.pid));
        }
        Ok(())
    }
}

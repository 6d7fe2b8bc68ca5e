//! The quota state that a mounted volume keeps in memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use super::accounts::Accounts;
use super::changes::ChangeFile;
use super::record::Quota;
use crate::error::FsError;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::{Mode as LockMode, Name};
use crate::glock::{GlockGuard, Glocks};
use crate::types::env::Env;
use crate::types::quota::{QuotaId, QuotaMode, QuotaSetting};
use crate::types::{BlockAddr, InodeNo};

/// In `Contended`, stands for [`Name::QUOTAS`] if the caller should wait only for `GLOCK_TIMEOUT`, and then use the
/// last known record of a directory quota. Otherwise one failed node could stop the writers in all directory quotas.
pub(crate) const QUOTAS_WITH_TIMEOUT: Name = Name { number: 1, ..Name::QUOTAS };
const GLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The quotas of a mounted volume.
pub struct Quotas {
    /// The volume's setting, as last read.
    setting: Mutex<Option<QuotaSetting>>,
    /// The parts of it that each transaction needs. The mode is that of the mount options if the volume has none.
    mode: AtomicU8,
    counted_until: AtomicU64,
    /// Signalled while the count of the usage is incomplete, because its node may have failed.
    pub(crate) count_due: tokio::sync::Notify,
    /// The quota file; `None` on a corrupt volume, which can be mounted without quotas.
    pub(crate) file: Option<InodeNo>,
    pub(super) change_file: InodeNo,
    /// This node's change file. A mount without user and group quotas opens it when it meets a directory quota.
    pub(super) changes: OnceLock<ChangeFile>,
    pub(crate) directories: DirectoryQuotaState,
    pub(super) accounts: Mutex<Accounts>,
    /// The last wait for the glock of the quota file has timed out.
    pub(crate) is_blocked: AtomicBool,
    /// Serializes folds.
    pub(super) folding: tokio::sync::Mutex<()>,
    /// Signalled to request a fold in the background.
    pub(crate) fold_requested: tokio::sync::Notify,
}

impl Quotas {
    pub(crate) fn new(mode: QuotaMode, file: Option<InodeNo>, change_file: InodeNo) -> Self {
        Self {
            setting: Mutex::default(),
            mode: AtomicU8::new(mode as u8),
            counted_until: AtomicU64::new(QuotaSetting::ALL_COUNTED.0),
            count_due: tokio::sync::Notify::new(),
            file,
            change_file,
            changes: OnceLock::new(),
            directories: DirectoryQuotaState::default(),
            accounts: Mutex::new(Accounts::new(0)),
            is_blocked: AtomicBool::new(false),
            folding: tokio::sync::Mutex::default(),
            fold_requested: tokio::sync::Notify::new(),
        }
    }

    pub(crate) fn mode(&self) -> QuotaMode {
        QuotaMode::from_number(self.mode.load(Ordering::Relaxed)).unwrap_or_default()
    }

    pub(crate) fn setting(&self) -> Option<QuotaSetting> {
        *self.setting.lock()
    }

    /// No change may be running. The freeze barrier orders this before the next one.
    pub(super) fn adopt(&self, setting: QuotaSetting) {
        *self.setting.lock() = Some(setting);
        self.mode.store(setting.mode as u8, Ordering::Relaxed);
        self.counted_until.store(setting.counted_until.0, Ordering::Relaxed);
        // The background task then sets the timer of the new mode.
        self.fold_requested.notify_one();
    }

    /// Whether a change of the dinode at `addr` is charged to its user and group.
    pub(crate) fn charges_owners(&self, addr: BlockAddr) -> bool {
        self.mode().accounts() && addr.0 < self.counted_until.load(Ordering::Relaxed)
    }

    /// Whether this mount takes over the pending changes of users and groups. If quotas were switched off, they
    /// would otherwise be added to a later count.
    pub(crate) fn keeps_owners(&self) -> bool {
        self.mode().accounts() || self.setting().is_some()
    }

    /// Whether this mount keeps the account of `id`.
    pub(crate) fn keeps(&self, id: QuotaId) -> bool {
        self.keeps_owners() || id.is_directory()
    }

    /// Whether `ino` is the quota file.
    pub(crate) fn is_file(&self, ino: InodeNo) -> bool {
        self.file == Some(ino)
    }

    pub(super) fn file(&self) -> Result<InodeNo, FsError> {
        self.file.ok_or(FsError::Unsupported("quotas on a volume without a quota file"))
    }

    /// Locks the quota file. Without `waits`, returns `Contended` instead of waiting for another node.
    pub(super) async fn lock_shared<'g>(&self, glocks: &'g Glocks, waits: bool) -> Result<GlockGuard<'g>, FsError> {
        let lock = Name::QUOTAS;
        let guard = if waits || !glocks.is_shared() {
            glocks.lock(lock, LockMode::Shared).await?
        } else {
            glocks.lock_at_once(lock, LockMode::Shared).await?.ok_or(FsError::Contended { lock })?
        };
        self.is_blocked.store(false, Ordering::Relaxed);
        Ok(guard)
    }

    /// Locks the quota file, unless that times out; see [`QUOTAS_WITH_TIMEOUT`].
    pub(crate) async fn lock_with_timeout<'g>(
        &self,
        env: &Arc<dyn Env>,
        glocks: &'g Glocks,
    ) -> Result<Option<GlockGuard<'g>>, FsError> {
        let guard = with_lock_timeout(env, GLOCK_TIMEOUT, self.lock_shared(glocks, true)).await?;
        if guard.is_none() {
            self.is_blocked.store(true, Ordering::Relaxed);
        }
        Ok(guard)
    }

    /// Locks the quota file if it is among `awaited`, the glocks for which an operation has restarted.
    pub(crate) async fn lock_if_awaited<'g>(
        &self,
        env: &Arc<dyn Env>,
        glocks: &'g Glocks,
        awaited: &[Name],
    ) -> Result<Option<GlockGuard<'g>>, FsError> {
        if awaited.contains(&Name::QUOTAS) {
            self.lock_shared(glocks, true).await.map(Some)
        } else if awaited.contains(&QUOTAS_WITH_TIMEOUT) && !self.is_blocked.load(Ordering::Relaxed) {
            self.lock_with_timeout(env, glocks).await
        } else {
            Ok(None)
        }
    }

    /// Logs that an operation has failed with EDQUOT, once until the quota allows allocations again.
    pub(crate) fn log_exceeded(&self, id: QuotaId) {
        if self.mode() == QuotaMode::Quiet {
            return;
        }
        let report = self.accounts.lock().take_exceeded_report(id);
        if let Some(quota) = report {
            tracing::warn!("quota exceeded: {}", describe(&quota));
        }
    }

    pub(super) fn warn(&self, quota: &Quota) {
        if self.mode() == QuotaMode::On || (self.mode() != QuotaMode::Quiet && quota.id.is_directory()) {
            tracing::warn!("quota warning: {}", describe(quota));
        }
    }
}

fn describe(quota: &Quota) -> String {
    let Quota { id, limit_blocks, warn_blocks, used_blocks } = quota;
    format!("{id} uses {used_blocks} blocks (limit {limit_blocks}, warning threshold {warn_blocks})")
}

/// References to accounts, which keep them in memory.
pub(super) struct AccountRefs<'v> {
    pub(super) quotas: &'v Quotas,
    pub(super) ids: Vec<QuotaId>,
}

impl Drop for AccountRefs<'_> {
    fn drop(&mut self) {
        let mut accounts = self.quotas.accounts.lock();
        for id in &self.ids {
            accounts.release(*id);
        }
    }
}

/// The state of the volume's directory quotas on this node.
#[derive(Default)]
pub(crate) struct DirectoryQuotaState {
    /// The serial number of valid tags, or zero until this node has read one. It changes only while no peer is mounted.
    pub(super) serial: AtomicU32,
    /// The format version of the cluster area may not match the number of quotas.
    pub(crate) is_format_due: AtomicBool,
    pub(crate) maintenance: tokio::sync::Notify,
    /// Caches the names of subdirectories while a report of the quotas builds their paths. They may be outdated.
    pub(crate) names: Mutex<BTreeMap<InodeNo, Vec<u8>>>,
}

impl DirectoryQuotaState {
    pub(crate) fn known_serial(&self) -> Option<u32> {
        Some(self.serial.load(Ordering::Acquire)).filter(|serial| *serial != 0)
    }

    /// Asks the background task to correct the format version and finish interrupted walks.
    pub(crate) fn request_maintenance(&self) {
        if self.known_serial().is_some() {
            self.is_format_due.store(true, Ordering::Release);
            self.maintenance.notify_one();
        }
    }
}

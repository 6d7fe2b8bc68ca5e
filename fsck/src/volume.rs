//! Opens a volume with its journals replayed in memory, checks it, and plans its repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use block::device::BlockDevice;
use fs_core::check::checksums;
use fs_core::check::report::Report;
use fs_core::format::repair_state::RepairState;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::Timestamp;
use pollster::block_on;

use crate::area::{self, Inspection};
use crate::check::Check;
use crate::commit::{Plan, redo};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::locate::superblock::{Identity, identify};
use crate::locate::{self, groups, journal};
use crate::overlay::Overlay;
use crate::rebuild::{self, Input, Runs};
use crate::report::{Action, Actions, Observer, Problem, Risk, Severity};
use crate::{reidentify, replay};

/// Most repair passes. A repair can uncover further corruption, on three levels: superblock, resource groups and
/// inodes.
const PASSES_MAX: usize = 4;

/// A volume that is being checked.
pub struct Volume {
    device: Arc<dyn BlockDevice>,
    /// The device after redo and journal replay.
    replayed: Arc<Overlay>,
    identity: Identity,
    area: Inspection,
    replays: Actions,
    state: RepairState,
    /// Blocks that replay could not read.
    unreadable: BTreeSet<u64>,
    has_foreign_log: bool,
    is_layout_intact: bool,
    has_quotas: bool,
}

impl Volume {
    /// Opens the volume on `device`. Completes an interrupted repair and replays the journals, both in memory.
    ///
    /// # Errors
    /// `NoVolume`, `Undecided`, `Cancelled`, and failures of the device or the temporary file.
    pub fn open(device: Arc<dyn BlockDevice>, observer: &dyn Observer) -> Result<Self> {
        let on_disk = identify(&device)?;
        let mut state = block_on(RepairState::read(&*device)).unwrap_or(RepairState::CORRUPT);
        let replayed = Overlay::new(Arc::clone(&device), on_disk.size);
        // The redo log is outdated if the volume could have been mounted since it was written.
        state.log = state.log.filter(|_| on_disk.is_being_repaired() || !on_disk.has_signature());
        if let Some(log) = state.log {
            redo::load(&device, log, &replayed)?;
        }
        let view: Arc<dyn BlockDevice> = replayed.clone();
        let mut identity = if replayed.is_empty() { on_disk } else { identify(&view)? };

        let mut disk = Disk::new(Arc::clone(&view), identity.size, observer);
        let files = locate::system_files(&disk, &identity)?;
        let journals = journal::locate_all(&disk, &files.journals);
        disk.checksums = journal::are_checksums_valid(&identity, &journals);
        let gap_end =
            identity.marker.map_or(0, |it| it.area_offset_bytes.get().saturating_add(it.area_len_bytes.get()));
        let first = disk.first().max(gap_end >> identity.size.shift());
        let mut replays = Actions::default();
        let mut has_foreign_log = false;
        for journal in journals.iter().flatten() {
            if let Some(replay) = replay::journal(&disk, journal, first, now())? {
                has_foreign_log |= replay.is_foreign;
                replays.push(replay.action);
            }
        }
        replayed.absorb(&disk.changes)?;
        let has_quotas = files.in_master(b"quota").is_some_and(|quota| rebuild::quotas_in_use(&disk, quota));
        let is_layout_intact = block_on(fs_core::mount::read_superblock(&*view)).is_ok()
            && files.is_complete()
            && journals.iter().all(|journal| journal.as_ref().is_some_and(|it| it.head.is_some() && !it.is_inferred()));
        let area = Inspection::new(&view, &identity)?;
        identity.uuid = identity.uuid.or(area.area().map(|area| area.header().seal.cluster));
        let unreadable = disk.unreadable();
        Ok(Self {
            device,
            replayed,
            identity,
            area,
            replays,
            state,
            unreadable,
            has_foreign_log,
            is_layout_intact,
            has_quotas,
        })
    }

    /// The journals that were replayed.
    #[must_use]
    pub const fn replays(&self) -> &Actions {
        &self.replays
    }

    /// Why the volume must be checked in full, if it must. This reads nothing more.
    #[must_use]
    pub fn reason_to_check(&self) -> Option<&'static str> {
        self.sign_of_corruption(self.has_foreign_log)
    }

    /// As `reason_to_check`, before a change of the UUID. The kernel cannot mount an adopted volume, so a log without
    /// the stamp is no reason there.
    #[must_use]
    pub fn reason_to_keep_uuid(&self) -> Option<&'static str> {
        self.sign_of_corruption(self.has_foreign_log && !self.identity.is_lunfs())
    }

    fn sign_of_corruption(&self, has_kernel_log: bool) -> Option<&'static str> {
        let reasons = [
            (self.identity.is_being_repaired(), "a repair was interrupted"),
            (self.state.needs_check, "a node has detected corruption"),
            (!self.is_layout_intact, "the superblock or a system file is corrupt"),
            (self.replays.count(Risk::Review) > 0, "a journal is corrupt"),
            (!self.area.problems().is_empty(), "the cluster area is corrupt"),
            (has_kernel_log, "kernel GFS2 did not unmount the volume"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// Checks the whole volume.
    ///
    /// # Errors
    /// `Cancelled`.
    pub fn check(&self, observer: &dyn Observer) -> Result<Check> {
        let mut check = Check::run(self.replayed.clone(), self.has_quotas, self.has_foreign_log, observer)?;
        if self.identity.raw.is_some() && self.identity.protocol().is_none() {
            check.add(Problem::error("lock-protocol", "the superblock has an invalid lock protocol".to_owned()));
        }
        // Without a superblock, it is not known yet whether the volume had an area.
        if self.identity.raw.is_some() {
            for problem in self.area.problems() {
                check.add(problem);
            }
        }
        Ok(check)
    }

    /// Paths of `inodes` before any repair.
    #[must_use]
    pub fn paths(&self, inodes: &BTreeSet<InodeNo>) -> BTreeMap<InodeNo, Vec<Vec<u8>>> {
        block_on(fs_core::check::paths(self.replayed.clone(), inodes))
    }

    /// A plan that only replays the journals, for a volume that was not checked.
    #[must_use]
    pub fn plan_replay(&self) -> Plan {
        Plan {
            device: Arc::clone(&self.device),
            replayed: Arc::clone(&self.replayed),
            repaired: Overlay::new(self.replayed.clone(), self.identity.size),
            actions: self.replays.clone(),
            free: Runs::new(),
            unreadable: self.unreadable.clone(),
            state: self.state,
            is_checked: false,
            totals: None,
        }
    }

    /// A plan that replays the journals and gives the volume this UUID and a new cluster key. Nodes that have not
    /// unmounted it are recorded as stopped, so none of them may be able to write to this device.
    ///
    /// # Errors
    /// `Undecided` if there is a [reason to check](Self::reason_to_keep_uuid) it; failures of the device.
    pub fn plan_uuid(&self, uuid: [u8; 16]) -> Result<Plan> {
        if let Some(reason) = self.reason_to_keep_uuid() {
            return Err(Error::Undecided(reason.to_owned()));
        }
        let plan = self.plan_replay();
        reidentify::apply(&plan.repaired, &self.identity, self.area.area(), uuid)?;
        Ok(plan)
    }

    /// Computes the repair for what `check` found, and verifies it. Nothing is written.
    ///
    /// # Errors
    /// `Undecided` if no repair is known to be right; `Cancelled`; failures of the temporary file.
    pub fn plan(&self, check: &Check, observer: &dyn Observer) -> Result<Plan> {
        let mut plan = Plan { is_checked: true, ..self.plan_replay() };
        if !check.needs_repair() {
            return restore_checksums(plan, &check.report);
        }
        let view: Arc<dyn BlockDevice> = plan.repaired.clone();
        let mut identity = self.identity.clone();
        let mut recheck = None::<Check>;
        // The blocks of the cluster area must not be allocated: heartbeats continue during the commit, even if no file
        // owns those blocks any more.
        let shift = identity.size.shift();
        let area_blocks = self.area.bytes().into_iter().flat_map(|bytes| bytes.start >> shift..bytes.end >> shift);
        let mut off_limits: BTreeSet<u64> = area_blocks.collect();
        for pass in 0..PASSES_MAX {
            let suspects = &recheck.as_ref().unwrap_or(check).suspects;
            let mut disk = Disk::new(Arc::clone(&view), identity.size, observer);
            let input = Input { identity: &identity, suspects, off_limits: &off_limits, now: now() };
            let free = rebuild::run(&mut disk, &input, &mut plan.actions)?;
            if pass == 0 {
                // Only blocks that were free from the start may hold the redo log. Blocks that a pass frees are still
                // needed if the commit is interrupted before that log is complete.
                plan.free = free;
            }
            plan.unreadable.extend(disk.unreadable());
            off_limits.extend(disk.unreadable());
            plan.repaired.absorb(&disk.changes)?;
            identity = identify(&view)?;
            if !recheck.insert(Check::run(Arc::clone(&view), self.has_quotas, false, observer)?).needs_repair() {
                break;
            }
        }
        plan.totals = recheck.as_ref().map(|check| check.report.clone());
        let remaining = recheck.iter().flat_map(|check| &check.problems).find(|it| it.severity == Severity::Error);
        if let Some(Problem { rule, block, message, .. }) = remaining {
            let block = block.unwrap_or_default();
            return Err(Error::Undecided(format!(
                "no repair was found for block {block}: {message} ({rule}); please report this with the output of \
                 lunfs image save"
            )));
        }

        let disk = Disk::new(view, identity.size, observer);
        let files = locate::system_files(&disk, &identity)?;
        let first_group = groups::first_listed(&disk, files.in_master(b"rindex"))?;
        if let Some(action) = area::repair(&self.area, &disk, &identity, first_group << shift)? {
            plan.actions.push(action);
        }
        plan.repaired.absorb(&disk.changes)?;
        restore_checksums(plan, &recheck.as_ref().unwrap_or(check).report)
    }
}

/// Adds to `plan` the restoration of the checksums, if `report` of the repaired volume allows one.
fn restore_checksums(mut plan: Plan, report: &Report) -> Result<Plan> {
    if let Some(stale) = &report.stale_checksums {
        let restored = block_on(checksums::restore(&*plan.repaired, stale));
        restored.map_err(|error| Error::Undecided(format!("cannot restore the checksums: {error}")))?;
        plan.actions.push(Action::new(Risk::Routine, "update-marker", "restore the checksum marker"));
    }
    Ok(plan)
}

fn now() -> Timestamp {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Timestamp { sec: i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX), nsec: elapsed.subsec_nanos() }
}

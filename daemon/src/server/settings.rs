//! Reports the settings that are in force, and changes those of the volume.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::times::{DeadAfter, Lease};
use control::ErrorReply;
use control::settings::{Setting, Settings};
use fs_core::error::{FsError, one_line};
use fs_core::fs::Fs;
use fs_core::quota::QuotaMode;
use node::runtime::{ClusterHandle, TimesChange};
use rustix::io::Errno;

use crate::system::options::table::quota_word;
use crate::system::settings;
use crate::system::volume_settings::{Change, OF_NODE};

/// How long a mount waits for the count of the quota usage. The count of a large volume continues afterwards.
const COUNT_WAIT: Duration = Duration::from_secs(10);
const STEP_POLL: Duration = Duration::from_millis(20);
/// A member's release is known once its heartbeat has been read.
const VERSIONS_WAIT: Duration = Duration::from_secs(5);

/// The settings of a mounted volume.
#[derive(Clone)]
pub(crate) struct VolumeSettings {
    pub(super) fs: Arc<Fs>,
    /// `None`: this mount is not a cluster member.
    pub(super) cluster: Option<ClusterHandle>,
}

fn seconds(ms: u64) -> String {
    Duration::from_millis(ms).as_secs_f64().to_string()
}

/// Begins to apply the times in the options of a mount. Returns a warning if that shortens the times of other nodes, or
/// those that the operator has set.
pub(super) fn apply_time_options(cluster: &ClusterHandle, change: TimesChange) -> Option<String> {
    let old = cluster.times();
    let change = change.with_fitting_lease(old.lease);
    cluster.request_times(change);
    let by_lease = change.lease.filter(|lease| *lease < Lease::DEFAULT && !old.is_dead_after_stored);
    let dead_after = change.dead_after.or(by_lease.map(DeadAfter::from)).filter(|new| *new < old.dead_after);
    let lease = change.lease.filter(|new| *new < old.lease);
    let (name, from, to) = (dead_after.map(|new| ("dead_after", old.dead_after.as_ms(), new.as_ms())))
        .or(lease.map(|new| ("lease", old.lease.as_ms(), new.as_ms())))
        .filter(|_| old.is_dead_after_stored || cluster.member_ids().len() > 1)?;
    let change = format!("shortened {name} from {} to {} s on all nodes", seconds(from.into()), seconds(to.into()));
    cluster.log_event(&format!("has {change} by a mount option"));
    Some(format!("an option has {change}; remove it from fstab, and use 'lunfs set'"))
}

impl VolumeSettings {
    /// `recorded` are the settings of this mount.
    pub(super) fn report(&self, recorded: &settings::Settings, warnings: Vec<String>) -> Settings {
        let times = self.cluster.iter().map(ClusterHandle::times).flat_map(|times| {
            let (lease, dead_after) = (times.lease.as_ms().into(), times.dead_after.as_ms().into());
            [("lease", lease), ("dead_after", dead_after), ("drain", times.drain.as_ms())]
        });
        let shared = times.map(|(name, ms)| (name, seconds(ms))).chain([("quota", quota_word(self.fs.quota_mode()))]);
        let own = OF_NODE.into_iter().filter(|name| *name != "metrics_token").map(|name| {
            let value = recorded.get(name).map_or("off", |option| option.split_once('=').map_or("on", |it| it.1));
            (name, value.to_owned())
        });
        let setting =
            |is_shared| move |(name, value): (&str, String)| Setting { name: name.to_owned(), value, is_shared };
        Settings {
            values: shared.map(setting(true)).chain(own.map(setting(false))).collect(),
            is_counting: self.fs.is_counting_quotas(),
            warnings,
        }
    }

    /// Carries out `lunfs set`, and returns when the change is on the disk.
    pub(super) async fn set(&self, Change { times, quota }: Change) -> Result<(), ErrorReply> {
        if times.drain.is_some() || quota.is_some() {
            self.require_current_release().await?;
        }
        if times != TimesChange::default() {
            let none = || ErrorReply::new(Errno::OPNOTSUPP, "this mount is not a cluster member, so it has no lease");
            let cluster = self.cluster.as_ref().ok_or_else(none)?;
            let lease = cluster.times().lease;
            if times.lease.is_none() && times.dead_after.is_some_and(|it| it < lease.into()) {
                let lease = seconds(lease.as_ms().into());
                let message = format!("dead_after must be at least the lease ({lease} s); set a shorter lease with it");
                return Err(ErrorReply::new(Errno::INVAL, message));
            }
            if !cluster.set_times(times).await {
                let late =
                    "the change is not stored yet, because a node or the disk does not respond; see 'lunfs status'";
                return Err(ErrorReply::new(Errno::TIMEDOUT, late));
            }
        }
        match quota {
            Some(mode) => self.set_quota_mode(mode, false).await,
            None => Ok(()),
        }
    }

    /// Counts the usage of users and groups again.
    pub(super) async fn recount_quotas(&self) -> Result<(), ErrorReply> {
        self.require_current_release().await?;
        let mode = Some(self.fs.quota_mode()).filter(|mode| mode.accounts());
        let off = || ErrorReply::new(Errno::INVAL, "quotas are off; 'lunfs set quota=on' counts the usage");
        self.set_quota_mode(mode.ok_or_else(off)?, true).await
    }

    /// Freezes the volume. A step of a quota count holds it frozen too, but only briefly.
    pub(super) async fn freeze_between_steps(&self) -> Result<(), FsError> {
        let began = Instant::now();
        loop {
            let is_counting = self.fs.is_counting_quotas() && began.elapsed() < COUNT_WAIT;
            match self.fs.freeze().await {
                Err(FsError::Frozen) if is_counting => tokio::time::sleep(STEP_POLL).await,
                done => return done,
            }
        }
    }

    async fn set_quota_mode(&self, mode: QuotaMode, recounts: bool) -> Result<(), ErrorReply> {
        let reply = |error: FsError| ErrorReply { errno: error.errno(), message: one_line(&error) };
        self.fs.set_quota_mode(mode, recounts).await.map_err(reply)
    }

    /// Applies the options of a remount, and returns the warnings.
    pub(super) async fn apply_options(&self, Change { times, quota }: Change) -> Vec<String> {
        let of_times = self.cluster.as_ref().and_then(|cluster| apply_time_options(cluster, times));
        of_times.into_iter().chain(self.apply_quota_option(quota, COUNT_WAIT).await).collect()
    }

    /// Applies the quota option of a new daemon. One that replaces another daemon does not overrule the volume, whose
    /// mode the operator may have changed since the mount, and programs wait for it.
    pub(super) async fn start(&self, option: Option<QuotaMode>, is_first: bool) -> Option<String> {
        let option = option.filter(|_| is_first || self.fs.quota_setting().is_none());
        self.apply_quota_option(option, if is_first { COUNT_WAIT } else { Duration::ZERO }).await
    }

    /// An option raises the volume's quota mode, and never lowers it. Returns a warning if the option has no effect, or
    /// none on the other nodes.
    async fn apply_quota_option(&self, option: Option<QuotaMode>, limit: Duration) -> Option<String> {
        let (option, stored) = (option?, self.fs.quota_setting().map_or(QuotaMode::Off, |setting| setting.mode));
        let (asked, there) = (quota_word(option), quota_word(stored));
        if stored.exceeds(option) {
            return Some(format!("quota={asked} is ignored, because the volume has quota={there}; see 'lunfs set'"));
        }
        if !option.exceeds(stored) || self.fs.is_read_only() {
            return None;
        }
        let settings = self.clone();
        let store = tokio::spawn(async move {
            let failure = settings.set(Change { quota: Some(option), ..Change::default() }).await.err()?;
            let warning = format!("quota={asked} cannot be stored on the volume: {}", failure.message);
            tracing::warn!("{warning}");
            Some(warning)
        });
        let counting = || Some("the quota usage is still being counted; see 'lunfs status'".to_owned());
        tokio::time::timeout(limit, store).await.map_or_else(|_| counting().filter(|_| !limit.is_zero()), |it| it.ok()?)
    }

    async fn require_current_release(&self) -> Result<(), ErrorReply> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        cluster.until_members_are_known(VERSIONS_WAIT).await;
        cluster.member_of_previous_release().map_or(Ok(()), |node| {
            let message =
                format!("node {node} runs an older release, which would ignore the setting; upgrade it first");
            Err(ErrorReply::new(Errno::OPNOTSUPP, message))
        })
    }
}

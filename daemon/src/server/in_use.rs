//! Watches the superblock of a mounted volume. Keeps its in-use mark set, and reports corruption if another program
//! has erased it.
//!
//! A node of 0.5.0 can neither mount a marked volume nor recover a journal on it. The mark is therefore withheld
//! while such a node is a member, or is likely to return without an operator.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::area::release::LunfsVersion;
use cluster::area::roster::AbsentNode;
use fs_core::error::{FsError, one_line};
use fs_core::format::superblock;
use fs_core::fs::Fs;
use futures_util::FutureExt;
use mounts::faults::now_s;
use node::runtime::ClusterHandle;
use tokio::runtime::Runtime;
use tokio::time::sleep;

use super::corruption::CorruptionFlag;
use super::volume::MountedVolume;

const INTERVAL: Duration = Duration::from_secs(2);
/// How long the mark is withheld after an older node has left. If the new program of a `lunfs restart` cannot join
/// within 30 s, or fails later, the old program mounts again. If it succeeds, it sets the mark itself.
const AFTER_LEAVING: Duration = Duration::from_secs(60);
/// The same after a failure, in seconds. This suffices for a reboot, and for a guardian to replace the daemon.
const AFTER_FAILURE_S: u64 = 600;
const ERASED: &str = "another program has erased or overwritten the superblock, so no node can mount or recover";

/// A time in the future counts like one in the past, so that a wrong clock cannot withhold the mark for good.
fn may_return(node: &AbsentNode) -> bool {
    node.has_failed && node.version.is_previous_release() && now_s().abs_diff(node.since_s) < AFTER_FAILURE_S
}

pub(super) struct SuperblockWatch {
    fs: Arc<Fs>,
    cluster: Option<ClusterHandle>,
    corruption: Arc<CorruptionFlag>,
    older_seen_at: Option<Instant>,
}

impl SuperblockWatch {
    /// Sets the mark, and watches the superblock until the unmount. No request may have been served yet. The guardian of
    /// a previous daemon must be gone, because it may start an older program.
    pub(super) fn start(runtime: &Runtime, volume: &MountedVolume) {
        if !volume.fs.may_write_device() {
            return;
        }
        let fs = Arc::clone(&volume.fs);
        let corruption = Arc::clone(&volume.corruption);
        let mut watch = Self { fs, cluster: volume.cluster(), corruption, older_seen_at: None };
        if let Err(error) = runtime.block_on(watch.check()) {
            tracing::warn!(error = %one_line(&error), "cannot mark the volume as in use; retrying");
        }
        runtime.spawn(watch.run());
    }

    async fn run(mut self) {
        let mut was_erased = false;
        loop {
            sleep(INTERVAL).await;
            if self.fs.withdrawn().is_some() || self.fs.until_unmounting().now_or_never().is_some() {
                return;
            }
            // Other tasks report a failing disk and a blocked cluster.
            let is_erased = matches!(self.check().await, Ok(false));
            // If the whole disk was replaced, the heartbeats stop the node before the second finding.
            if is_erased && was_erased {
                self.report_erased().await;
            }
            was_erased = is_erased;
        }
    }

    /// Corrects the mark. Returns whether the superblock is intact.
    async fn check(&mut self) -> Result<bool, FsError> {
        // Until this has succeeded once, the unmount of a peer can clear the mark.
        self.fs.hold_in_use_mark(None).await?;
        let Some(found) = self.fs.read_superblock().await? else { return Ok(false) };
        if let Some(wanted) = self.wanted(found.is_in_use).await.filter(|wanted| *wanted != found.is_in_use) {
            self.fs.hold_in_use_mark(Some(wanted)).await?;
        }
        Ok(true)
    }

    /// Whether the volume should have the mark; `None` leaves it as it is.
    async fn wanted(&mut self, is_in_use: bool) -> Option<bool> {
        let Some(cluster) = &self.cluster else {
            // Without a cluster area, a read-only mount leaves no trace on the disk.
            return (!self.fs.is_read_only()).then_some(true);
        };
        if !is_in_use {
            cluster.until_members_are_known(INTERVAL).await;
        }
        let (epoch, present, _) = cluster.present();
        // An older node may have read the superblock just before it was marked, and reads it again once it has joined.
        let older_joins = cluster.joining_versions().into_iter().any(LunfsVersion::is_previous_release);
        if older_joins
            || present.iter().any(|it| epoch.has(it.node) && it.version.is_some_and(LunfsVersion::is_previous_release))
        {
            self.older_seen_at = Some(Instant::now());
            return Some(false);
        }
        let is_withheld = self.older_seen_at.is_some_and(|at| at.elapsed() < AFTER_LEAVING)
            || present.iter().any(|it| it.version.map_or(epoch.has(it.node), LunfsVersion::is_previous_release));
        if is_in_use {
            return None;
        }
        if is_withheld {
            tracing::debug!(
                members = epoch.members.len(),
                "the in-use mark is withheld, because an older node may return"
            );
            return None;
        }
        // The stored roster may not show yet that a node has failed.
        let mut roster = cluster.area().roster().await.unwrap_or_default();
        roster.observe(&epoch, &present, now_s());
        (!roster.absent().any(|node| may_return(&node))).then_some(true)
    }

    /// Flags the volume as corrupt, unless it is so already. The node continues, so that it can unmount cleanly.
    async fn report_erased(&self) {
        if self.corruption.is_set().await {
            return;
        }
        tracing::error!("{ERASED}; unmount the volume on all nodes and run fsck.lunfs");
        self.corruption.log_event(&format!("detected corruption: {ERASED}"));
        let block = superblock::OFFSET_BYTES / u64::from(self.fs.block_size_bytes());
        self.corruption.write(vec![self.corruption.finding(block, ERASED.to_owned(), None)]).await;
    }
}

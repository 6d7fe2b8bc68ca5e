//! Keeps a machine that has gone back in time from joining beside the machine of which it is a clone.
//!
//! A clone with memory has the boot ID and the process IDs of its original. It would therefore take the exit of its own
//! daemon for that of the original's, and confirm the fencing of a running node.

use std::path::PathBuf;
use std::time::Duration;

use cluster::area::Area;
use cluster::area::descriptor::HostProcess;
use cluster::times::Lease;
use support::progress;

use super::non_member::advanced;
use crate::error::MountError;
use crate::fence::FenceError;
use crate::fence::same_host::SameHostFence;

/// This file lasts until a reboot, which gives the machine its own boot ID.
fn marker_of(area: &Area) -> PathBuf {
    format!("/run/lunfs/{}.reverted", uuid::Uuid::from_bytes(area.header().seal.cluster)).into()
}

/// Records the revert for the next join of this machine.
pub(super) fn record(area: &Area) {
    if let Err(error) = std::fs::write(marker_of(area), "") {
        tracing::error!(%error, "cannot record that this machine has gone back in time; if it is a clone, reboot it now");
    }
}

/// After a revert, watches the heartbeats for a lease. Writes nothing. `own` is this process.
///
/// # Errors
/// A process that has exited on this machine still writes heartbeats; the cluster area cannot be read.
pub(super) async fn refuse_beside_original(area: &Area, own: HostProcess) -> Result<(), MountError> {
    let marker = marker_of(area);
    if !marker.exists() {
        return Ok(());
    }
    let _reporting = progress::report(|| Some("to see whether another copy of this machine is running".to_owned()));
    let heartbeats = async || area.active_heartbeats().await.map_err(|error| MountError::Area(error.into()));
    let before = heartbeats().await?;
    let lease = before.iter().map(|heartbeat| heartbeat.lease).fold(area.header().lease, Lease::max);
    tokio::time::sleep(Duration::from_micros(lease.times().lease_over().0)).await;
    let after = heartbeats().await?;
    let processes = SameHostFence { own, executable: PathBuf::new(), timeout: Duration::ZERO };
    // `Unusable` means that the process belongs to another machine. After any other error, it may be the original.
    let may_have_exited = |host| !matches!(processes.has_exited(host), Ok(false) | Err(FenceError::Unusable { .. }));
    if let Some(original) = advanced(&before, &after).find(|it| may_have_exited(&it.descriptor.host)) {
        return Err(MountError::Failed(format!(
            "cannot join the cluster: this machine is a clone of the running node {}, including its memory. Give it \
             its own machine ID and host name, and reboot it",
            original.descriptor.name
        )));
    }
    std::fs::remove_file(marker).ok();
    Ok(())
}

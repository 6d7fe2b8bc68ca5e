//! Keeps a mount off an outdated copy of its volume, such as an array's snapshot, which has the same UUID and label.

mod devices;
mod members;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use block::device::{BlockDevice, DeviceError};
use cluster::area::Area;
use cluster::area::lineage::DiskLineage;
use support::progress;

use super::find_area;
use crate::error::{MountError, ROLLED_BACK};
use crate::runtime::Durable;
pub use devices::with_uuid;

const SEPARATE: &str = "detach the copy, or run 'lunfs uuid COPY random --snapshot' and 'lunfs label COPY NAME'";

/// How another device with the volume's UUID relates to the volume's device. Only writable mounts count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// It is another path to the disk, or neither has been mounted since it was copied.
    Equal,
    /// Only the volume's device has been mounted since.
    Older,
    /// Only the other device has been mounted since.
    Newer,
    /// Both have been mounted since.
    Diverged,
}

async fn open(path: &Path) -> Option<(Arc<dyn BlockDevice>, Area)> {
    let device = block::open(path, block::OpenOptions { read_only: true, io_uring: false }).ok()?;
    find_area(&device).await.ok().map(|area| (device, area))
}

/// Whether the device `path` can be read, and contains the writes that `durable` records.
pub async fn holds(path: &Path, durable: Durable) -> bool {
    let Some((device, area)) = open(path).await else { return false };
    durable.is_on(&*device, &area).await.unwrap_or(false)
}

/// Whether a running mount confirms that `path` is its disk.
pub async fn is_in_use(path: &Path) -> bool {
    let Some((_, area)) = open(path).await else { return false };
    matches!(members::find_running_mounts(&area).await, Ok(members::RunningMounts::OnThisDisk))
}

/// The device of this host with the latest state of the volume on `path`. A snapshot can be newer than a node's last
/// write.
pub async fn latest(path: PathBuf) -> PathBuf {
    let Some((_, area)) = open(&path).await else { return path };
    let warn = |error: &_| tracing::warn!(%error, "cannot run blkid to look for copies of the volume");
    let copies = with_uuid(area.header().seal.cluster, &path).inspect_err(warn).unwrap_or_default();
    let mut latest = (path, area);
    for copy in copies {
        if compare(&latest.1, &copy).await == Some(Relation::Newer)
            && let Some((_, area)) = open(&copy).await
        {
            latest = (copy, area);
        }
    }
    latest.0
}

/// Compares the device `other` with that of `area`. `None` if one of the two cannot be read, or if fsck has
/// reinitialized one of the areas, which erases its history.
pub async fn compare(area: &Area, other: &Path) -> Option<Relation> {
    let (_, other) = open(other).await.filter(|(_, other)| other.header().seal.key == area.header().seal.key)?;
    let before = DiskLineage::read(area).await;
    let theirs = DiskLineage::read(&other).await;
    let after = DiskLineage::read(area).await;
    let theirs = theirs.ok()?;
    Some(match (after.ok()?.includes(&theirs), theirs.includes(&before.ok()?)) {
        (true, true) => Relation::Equal,
        (true, false) => Relation::Older,
        (false, true) => Relation::Newer,
        (false, false) => Relation::Diverged,
    })
}

/// A host that has mounted the volume on a disk with later changes than that of `area`.
pub async fn host_of_original(area: &Area) -> Option<IpAddr> {
    if let Ok(members::RunningMounts::OnAnotherDisk(host)) = members::find_running_mounts(area).await {
        Some(host)
    } else {
        None
    }
}

/// Only warns: reading a snapshot is legitimate, but a mount by label may have chosen it by accident.
async fn warn_if_outdated(area: &Area, path: &Path) {
    if host_of_original(area).await.is_some() || !path.is_file() && latest(path.to_owned()).await != path {
        let path = path.display();
        progress::warn(&format!("{path} is an outdated copy of the volume; '-o single,ro' reads a snapshot as it is"));
    }
}

/// Checks that a mount does not use an outdated copy of its volume.
pub struct CopyCheck<'a> {
    path: &'a Path,
    area: Area,
    /// The other devices with this UUID.
    copies: Vec<PathBuf>,
}

impl<'a> CopyCheck<'a> {
    /// Checks `device`, which was opened from `path`, before the first write. `durable` is that of the mount's previous
    /// daemon. [`CopyCheck::after_joining`] must follow.
    ///
    /// # Errors
    /// The device is outdated or cannot be read, or the search for its copies has failed.
    pub async fn before_joining(
        device: &Arc<dyn BlockDevice>,
        path: &'a Path,
        durable: Option<Durable>,
        is_writable: bool,
    ) -> Result<Option<Self>, MountError> {
        if durable.is_none() && !is_writable {
            if let Ok(area) = find_area(device).await {
                warn_if_outdated(&area, path).await;
            }
            return Ok(None);
        }
        let Some(area) = super::area_location::unless_absent(find_area(device).await)? else { return Ok(None) };
        let unreadable = |error: DeviceError| MountError::UnknownArea(error.into());
        if let Some(durable) = durable
            && !durable.is_on(&**device, &area).await.map_err(unreadable)?
        {
            return Err(MountError::Failed(format!("{} {ROLLED_BACK}", path.display())));
        }
        if !is_writable {
            return Ok(None);
        }
        let mut check = Self { path, area, copies: Vec::new() };
        match members::find_running_mounts(&check.area).await.map_err(unreadable)? {
            members::RunningMounts::OnThisDisk => return Ok(None),
            members::RunningMounts::OnAnotherDisk(host) => {
                return Err(
                    check.outdated(format_args!("the host {host} has mounted the volume on a disk with later changes"))
                );
            }
            members::RunningMounts::None => {}
        }
        // The path of an image file is unambiguous, and a replacement daemon has already chosen the [`latest`] device.
        if durable.is_none() && !path.is_file() {
            let uuid = check.area.header().seal.cluster;
            let own = path.to_owned();
            let copies = tokio::task::spawn_blocking(move || with_uuid(uuid, &own)).await;
            check.copies = copies.map_err(std::io::Error::other).flatten().map_err(|error| {
                MountError::Failed(format!(
                    "cannot mount {}: it may be an outdated copy of another device, and blkid cannot look for that: \
                     {error}. Install the blkid of util-linux",
                    path.display()
                ))
            })?;
        }
        check.older_copies().await?;
        Ok(Some(check))
    }

    /// Compares the copies again, because another host may have mounted one of them at the same time.
    ///
    /// # Errors
    /// A copy has changes that this device lacks.
    pub async fn after_joining(&self) -> Result<(), MountError> {
        for copy in self.older_copies().await? {
            let copy = copy.display();
            let path = self.path.display();
            progress::warn(&format!("mounting {path}, but {copy} has the same UUID; {SEPARATE}"));
        }
        Ok(())
    }

    async fn older_copies(&self) -> Result<Vec<&Path>, MountError> {
        let mut older = Vec::new();
        for copy in &self.copies {
            match compare(&self.area, copy).await {
                None | Some(Relation::Equal) => {}
                Some(Relation::Older) => older.push(copy.as_path()),
                Some(Relation::Newer) => {
                    return Err(self.outdated(format_args!("{} has the same UUID and later changes", copy.display())));
                }
                Some(Relation::Diverged) => {
                    return Err(MountError::Failed(format!(
                        "{} and {} have the same UUID, and each has changes that the other lacks. Decide which is the \
                         original; then {SEPARATE}",
                        self.path.display(),
                        copy.display()
                    )));
                }
            }
        }
        Ok(older)
    }

    fn outdated(&self, evidence: std::fmt::Arguments<'_>) -> MountError {
        MountError::Failed(format!(
            "{0} is an outdated copy: {evidence}. Mount that disk instead. To use this one beside it, mount it with \
             '-o single,ro', or first run: lunfs uuid {0} random --snapshot; lunfs label {0} NAME",
            self.path.display()
        ))
    }
}

//! Reads the shared disk without mounting it.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use inspect::volume::Volume;
use inspect::{cluster_area, device, presence};
use uuid::Uuid;

/// The UUID of the volume on the disk. `None`: the disk is blank. Any other content is an error.
pub(super) fn identify(path: &Path) -> anyhow::Result<Option<Uuid>> {
    let disk = device::open(path)?;
    read(path, async {
        if block::probe::is_blank(&*disk).await? {
            return Ok(None);
        }
        let volume = Volume::open(Arc::clone(&disk)).await;
        let volume =
            volume.context("the disk is not blank, so it is not formatted; check the device, or run mkfs.lunfs")?;
        // mkfs writes the cluster area last.
        cluster_area::find(&disk).await.context("the volume cannot be shared; for a GFS2 volume, see 'lunfs adopt'")?;
        Ok(Some(Uuid::from_bytes(volume.superblock.uuid)))
    })
}

/// The UUID of the volume, and the nodes that have not unmounted it. Takes up to one lease.
pub(super) fn nodes(path: &Path) -> anyhow::Result<(Uuid, Vec<presence::Node>)> {
    let disk = device::open(path)?;
    read(path, async {
        let uuid = Uuid::from_bytes(Volume::open(Arc::clone(&disk)).await?.superblock.uuid);
        Ok((uuid, presence::observe(&cluster_area::find(&disk).await?).await?.1))
    })
}

fn read<T>(path: &Path, reading: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    runtime.block_on(reading).with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn one_unknown_byte_near_either_end_protects_a_disk() {
        for offset in [0, 70_000, (8 << 20) - 1, (64 << 20) - 1] {
            let disk = tempfile::NamedTempFile::new().unwrap();
            disk.as_file().set_len(64 << 20).unwrap();
            assert_eq!(identify(disk.path()).unwrap(), None);
            disk.as_file().write_all_at(&[1], offset).unwrap();
            assert!(format!("{:#}", identify(disk.path()).unwrap_err()).contains("not blank"), "{offset}");
        }
    }
}

//! Replaces the UUID in the superblock, the marker and the cluster area.

use std::sync::Arc;

use block::device::{BlockDevice, IoBuf};
use cluster::area::pointer::POINTER_BYTES;
use cluster::area::policy::Policy;
use cluster::area::{Area, copy};
use fs_core::format::marker::{self, RawMarker};
use fs_core::format::superblock::{RawSuperblock, Superblock};
use pollster::block_on;
use zerocopy::IntoBytes;

use crate::disk::block_with;
use crate::error::{Error, Result};
use crate::locate::superblock::Identity;
use crate::overlay::Overlay;

const POINTER_LEN_BYTES: usize = 4096;

pub(crate) fn apply(view: &Arc<Overlay>, identity: &Identity, area: Option<&Area>, uuid: [u8; 16]) -> Result<()> {
    let size = identity.size;
    let superblock = RawSuperblock { uuid, ..identity.raw.ok_or(Error::NoVolume)? };
    view.put(Superblock::addr(size).0, &block_with(size, 0, superblock.as_bytes()))?;
    if identity.has_marker {
        // An invalid marker could become valid with the new UUID, so it is erased.
        let renewed =
            |old: RawMarker| RawMarker::new(uuid, Some((old.area_offset_bytes.get(), old.area_len_bytes.get())));
        let marker = identity.marker.map(renewed);
        let bytes = marker.as_ref().map_or(&[][..], IntoBytes::as_bytes);
        view.put(marker::OFFSET_BYTES >> size.shift(), &block_with(size, 0, bytes))?;
    }
    area.map_or(Ok(()), |area| block_on(reseal(view, area, uuid)))
}

/// Gives the cluster area the new UUID and a new key. The slots keep their generations, by which the journals name
/// their writers.
async fn reseal(view: &Arc<Overlay>, area: &Area, uuid: [u8; 16]) -> Result<()> {
    let extent = area.extent();
    let shift = view.size().shift();
    let policy = area.policy().await?.policy;
    let mut bytes = area.read_range(0, extent.len_bytes).await?;
    let mut pointer = view.read(POINTER_BYTES, IoBuf::zeroed(POINTER_LEN_BYTES)).await?;
    copy::detach(&mut bytes, &mut pointer, Some(uuid), cluster::area::random_key());
    view.put(extent.offset_bytes >> shift, &bytes)?;
    view.put(POINTER_BYTES >> shift, &pointer)?;
    if policy != Policy::default() {
        let area = Area::find(view.clone(), extent, &[]).await.map_err(|error| Error::Undecided(error.to_string()))?;
        area.set_policy(policy).await?;
    }
    Ok(())
}

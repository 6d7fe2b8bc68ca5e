//! Rewrites the superblock and the marker.

use fs_core::format::marker::{self, RawMarker};
use fs_core::format::meta::{BlockKind, RawMetaHeader};
use fs_core::format::superblock::{self, LOCK_PROTOCOL, MULTIHOST_FORMAT, RawInum, RawSuperblock, Superblock};
use uuid::Uuid;
use zerocopy::{FromZeros, IntoBytes};

use super::Pass;
use crate::area::extent;
use crate::commit::marked;
use crate::disk::block_with;
use crate::locate::superblock::Identity;
use crate::report::{Action, Risk};
use crate::salvage::inode::Link;

pub(super) fn repair(pass: &mut Pass<'_>, identity: &Identity, master: Link, root: Link) {
    let disk = pass.disk;
    let size = pass.disk.size;
    let uuid = identity.uuid.unwrap_or_else(|| Uuid::new_v4().into_bytes());
    let first_group = pass.space.groups.first().map_or(0, |group| group.addr.0 << size.shift());
    let gap = extent::gap_before(first_group);
    let is_lunfs = || disk.checksums || gap.is_some() || extent::in_file(disk, root).is_some();
    // With lock_dlm and no lock table, the kernel refuses to mount until the operator has set both.
    let protocol =
        identity.protocol().unwrap_or_else(|| if is_lunfs() { LOCK_PROTOCOL } else { "lock_dlm" }.to_owned());
    let inum = |link: Link| RawInum { formal: link.formal.into(), addr: link.addr.into() };
    let raw = RawSuperblock {
        meta: RawMetaHeader::new(BlockKind::SUPERBLOCK),
        // The in-use mark stays until the end of the commit.
        fs_format: identity
            .raw
            .filter(|raw| raw.format().is_some())
            .map_or(identity.format().into(), |raw| raw.fs_format),
        multihost_format: MULTIHOST_FORMAT.into(),
        block_size: size.bytes_u32().into(),
        block_size_shift: size.shift().into(),
        master_dir: inum(master),
        root_dir: inum(root),
        lock_proto: superblock::name_field(&protocol),
        uuid,
        ..identity.raw.unwrap_or_else(RawSuperblock::new_zeroed)
    };
    let mut act = |risk, kind, message: &str| pass.actions.push(Action::new(risk, kind, message));
    match identity.raw {
        Some(old) if old.as_bytes() == raw.as_bytes() => {}
        Some(old) if old.as_bytes() == marked(raw.as_bytes()) => {
            act(Risk::Safe, "finish-repair", "complete the interrupted repair")
        }
        Some(_) => act(Risk::Review, "correct-superblock", "correct the superblock"),
        None => {
            let lost = if identity.uuid.is_some() { "label is" } else { "label and UUID are" };
            let remedy =
                if protocol == LOCK_PROTOCOL { "" } else { ", so set the lock table with tunegfs2 -o locktable=" };
            let message = format!("rebuild the superblock with lock protocol {protocol}; the {lost} lost{remedy}");
            act(Risk::Review, "rebuild-superblock", &message);
        }
    }
    disk.update(Superblock::addr(size).0, &block_with(size, 0, raw.as_bytes()));

    // The marker is erased if the checksums are invalid. Otherwise they would be trusted again once every journal is
    // stamped.
    let marker = disk.checksums.then(|| RawMarker::new(uuid, gap.map(|gap| (gap.offset_bytes, gap.len_bytes))));
    if marker != identity.marker || (marker.is_none() && identity.has_marker) {
        let bytes = marker.as_ref().map_or(&[][..], IntoBytes::as_bytes);
        disk.write(marker::OFFSET_BYTES >> size.shift(), &block_with(size, 0, bytes));
        act(
            Risk::Safe,
            "update-marker",
            if disk.checksums { "restore the checksum marker" } else { "turn off metadata checksums" },
        );
    }
}

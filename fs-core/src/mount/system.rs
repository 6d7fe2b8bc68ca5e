//! Finds the superblock and the system files.

use block::device::{BlockDevice, IoBuf};

use crate::cache::Cache;
use crate::dir;
use crate::disk::blocks::read_dinode;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::superblock::{self, Superblock};
use crate::types::{FileKind, InodeNo, quota};

/// Why a volume that is marked for repair cannot be used.
pub(crate) const REPAIR: &str = "a repair is running or was interrupted; run fsck.lunfs to completion first";

/// Reads and checks the superblock.
///
/// # Errors
/// `Device`, `Corrupt`.
pub async fn read_superblock(device: &dyn BlockDevice) -> Result<Superblock, FsError> {
    if device.geometry().size_bytes < superblock::OFFSET_BYTES + 4096 {
        return Err(FsError::NotMountable("the device is too small to hold a volume".into()));
    }
    let bytes = device.read(superblock::OFFSET_BYTES, IoBuf::zeroed(4096)).await?;
    Superblock::parse(&bytes)
}

/// Finds a system file in a system directory.
pub(super) async fn system_file(cache: &Cache, dir: &Dinode, name: &'static str) -> Result<Dinode, FsError> {
    named_system_file(cache, dir, name.as_bytes(), name).await
}

async fn named_system_file(cache: &Cache, dir: &Dinode, name: &[u8], kind: &'static str) -> Result<Dinode, FsError> {
    let missing = CorruptKind::SystemFileMissing { name: kind }.at(dir.ino.addr());
    let link = dir::lookup(cache, dir, name).await?.ok_or(missing)?;
    read_dinode(cache, link.ino).await
}

/// System files that a mount works with.
pub(super) struct SystemInodes {
    pub(super) rindex: Dinode,
    pub(super) statfs: InodeNo,
    /// The `statfs_change` file of every journal.
    pub(super) statfs_changes: Vec<InodeNo>,
    /// `None` if it is missing or invalid, which is an error only if quotas are accounted.
    pub(super) quota: Option<InodeNo>,
    /// The files of this node's journal.
    pub(super) statfs_change: InodeNo,
    pub(super) inum_range: InodeNo,
    pub(super) quota_change: InodeNo,
}

impl SystemInodes {
    /// Finds the system files of a volume with `journals` journals, of which `own` is this node's.
    pub(super) async fn find(
        cache: &Cache,
        superblock: &Superblock,
        (own, journals): (usize, u32),
        quota: quota::QuotaMode,
    ) -> Result<Self, FsError> {
        let master = read_dinode(cache, superblock.master).await?;
        let per_node = system_file(cache, &master, "per_node").await?;
        let mut statfs_changes = Vec::new();
        for jid in 0..journals {
            let name = format!("statfs_change{jid}");
            statfs_changes.push(named_system_file(cache, &per_node, name.as_bytes(), "statfs_change").await?.ino);
        }
        let own_quota = format!("quota_change{own}");
        let quota_change = named_system_file(cache, &per_node, own_quota.as_bytes(), "quota_change").await?.ino;
        let inum_range =
            named_system_file(cache, &per_node, format!("inum_range{own}").as_bytes(), "inum_range").await?.ino;
        let statfs_change =
            *statfs_changes.get(own).ok_or(FsError::Bug("this node's journal number is out of range"))?;
        // The quota file must be a system file, exempt from accounting. Otherwise it would change its own records
        // whenever it grows.
        let is_usable = |dinode: &Dinode| {
            dinode.kind == FileKind::Regular && (!quota.accounts() || dinode.flags & dinode::flags::SYSTEM != 0)
        };
        let quota = match system_file(cache, &master, "quota").await {
            Ok(dinode) if is_usable(&dinode) => Some(dinode.ino),
            Ok(_) | Err(FsError::Corrupt { .. }) if !quota.accounts() => None,
            Ok(dinode) => return Err(CorruptKind::SystemFileShape { name: "quota" }.at(dinode.ino.addr())),
            Err(error) => return Err(error),
        };
        let rindex = system_file(cache, &master, "rindex").await?;
        let jindex = dir::lookup(cache, &master, b"jindex").await?.map(|link| link.ino);
        // With a system directory as the root, programs could delete the journals.
        if [master.ino, per_node.ino, rindex.ino].into_iter().chain(jindex).any(|ino| ino == superblock.root) {
            return Err(CorruptKind::SystemFileShape { name: "root directory" }.at(superblock.root.addr()));
        }
        Ok(Self {
            rindex,
            statfs: system_file(cache, &master, "statfs").await?.ino,
            statfs_changes,
            quota,
            statfs_change,
            inum_range,
            quota_change,
        })
    }
}

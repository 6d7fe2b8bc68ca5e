//! Looks up the journals and the per-node files of a mounted volume, in `jindex` and `per_node`.

use crate::dir;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::glock::service::Mode;
use crate::types::InodeNo;
use crate::volume::Volume;

/// Most journals that a volume can have: names have three digits.
pub(crate) const JOURNALS_MAX: u32 = 1000;

pub(crate) async fn child(volume: &Volume, parent: InodeNo, name: &'static str) -> Result<InodeNo, FsError> {
    let (_guard, dir) = volume.lock_inode(parent, Mode::Shared).await?;
    let link = dir::lookup(&volume.blocks(parent), &dir, name.as_bytes()).await?;
    link.map(|link| link.ino).ok_or_else(|| CorruptKind::SystemFileMissing { name }.at(parent.addr()))
}

/// The files of `per_node` whose names start with `prefix`, by journal.
///
/// # Errors
/// `Corrupt`; errors of reading.
pub(crate) async fn node_files(volume: &Volume, prefix: &str) -> Result<Vec<(u32, InodeNo)>, FsError> {
    let per_node = child(volume, volume.superblock.master, "per_node").await?;
    let (_guard, dir) = volume.lock_inode(per_node, Mode::Shared).await?;
    let mut files = Vec::new();
    for jid in 0..JOURNALS_MAX {
        let name = format!("{prefix}{jid}");
        let Some(link) = dir::lookup(&volume.blocks(per_node), &dir, name.as_bytes()).await? else { break };
        files.push((jid, link.ino));
    }
    Ok(files)
}

pub(crate) fn name_of(jid: u32) -> String {
    format!("journal{jid}")
}

/// How many journals the volume has.
///
/// # Errors
/// `Corrupt`; errors of reading.
pub async fn count(volume: &Volume) -> Result<u32, FsError> {
    let jindex = child(volume, volume.superblock.master, "jindex").await?;
    let (_guard, dir) = volume.lock_inode(jindex, Mode::Shared).await?;
    count_in(volume, &dir).await
}

pub(crate) async fn count_in(volume: &Volume, jindex: &Dinode) -> Result<u32, FsError> {
    for jid in 0..JOURNALS_MAX {
        if dir::lookup(&volume.blocks(jindex.ino), jindex, name_of(jid).as_bytes()).await?.is_none() {
            return Ok(jid);
        }
    }
    Ok(JOURNALS_MAX)
}

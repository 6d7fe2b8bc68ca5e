//! Creates a file that is contiguous on the device, for a user that accesses its blocks directly. The cluster area of
//! an adopted GFS2 volume is such a file.

use block::device::{Durability, IoBuf};

use crate::dir::{self, Link};
use crate::disk::blocks::Edit;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::format::geometry::ALIGN_BYTES;
use crate::format::log::StatfsDelta;
use crate::format::meta::BlockKind;
use crate::glock::service::Mode;
use crate::inode::map;
use crate::ops::create::add_entry;
use crate::ops::space_retry::SpaceRetry;
use crate::stage::Stage;
use crate::types::{BlockAddr, Caller, FileKind, InodeNo};
use crate::volume::Volume;

/// Creates the immutable file `name` in the root directory, accessible only to root. Returns the device offset, a
/// multiple of [`ALIGN_BYTES`], of `len_bytes` of zeroes in it. Returns `None` if no free extent is large enough.
///
/// # Errors
/// `Exists`; `ReadOnly`; read and journal errors.
pub(crate) async fn make(volume: &Volume, name: &[u8], len_bytes: u64) -> Result<Option<u64>, FsError> {
    volume.check_writable()?;
    // The space of a file that was just removed may be needed.
    volume.reclaim().await?;
    let mut retry = SpaceRetry::new(volume);
    loop {
        match try_make(volume, name, len_bytes).await {
            Err(error) => retry.prepare(error, &mut 1).await?,
            made => return made,
        }
    }
}

async fn try_make(volume: &Volume, name: &[u8], len_bytes: u64) -> Result<Option<u64>, FsError> {
    let (_guard, mut root) = volume.lock_inode(volume.superblock.root, Mode::Exclusive).await?;
    if dir::lookup(&volume.blocks(root.ino), &root, name).await?.is_some() {
        return Err(FsError::Exists);
    }
    let block_bytes = volume.block_size().bytes_u64();
    let unit = (ALIGN_BYTES / block_bytes).max(1);
    let blocks = len_bytes.div_ceil(block_bytes) + unit - 1;
    let count = u32::try_from(blocks).map_err(|_| FsError::TooLarge)?;
    let Some((mut stage, start)) = allocate_extent(volume, root.ino, count).await? else { return Ok(None) };

    let (ino, generation) = stage.allocate_inode(root.ino.addr()).await?;
    stage.set_owner(ino);
    stage.create(ino.addr(), BlockKind::DINODE);
    let new = Dinode::of_root(ino, generation, FileKind::Regular, stage.now());
    let mut file = Dinode { flags: flags::IMMUTABLE, ..new };
    map::unstuff(&mut stage, &mut file).await?;
    map::make_arrays(&mut stage, &mut file, 0, blocks).await?;
    // `allocate_extent` has already counted these blocks as used, and `map_for_write` counts them again.
    stage.add_counts(StatfsDelta { total: 0, free: blocks.cast_signed(), dinodes: 0 });
    stage.take_first(start, count);
    map::map_for_write(&mut stage, &mut file, 0, blocks).await?;
    file.size = blocks * block_bytes;
    stage.write_dinode(&file).await?;
    stage.set_owner(root.ino);
    add_entry(&mut stage, &mut root, name, Link { ino, formal: generation, kind: file.kind }).await?;

    clear(volume, start, blocks).await?;
    stage.commit().await?;
    volume.journal.sync().await?;
    Ok(Some(start.0.next_multiple_of(unit) * block_bytes))
}

/// Begins a transaction that allocates `count` contiguous blocks. Returns `None` if no free extent is large enough.
async fn allocate_extent(
    volume: &Volume,
    owner: InodeNo,
    count: u32,
) -> Result<Option<(Stage<'_>, BlockAddr)>, FsError> {
    for number in 0..volume.rgrps.count() {
        let Some(location) = volume.rgrps.location(number).filter(|location| location.data >= count) else { continue };
        let mut stage = Stage::new(volume, owner).on_behalf_of(Caller { uid: 0, gid: 0, umask: 0 });
        let (start, len) = match stage.allocate_data(owner, location.data0, count).await {
            Err(FsError::NoSpace) => return Ok(None),
            taken => taken?,
        };
        if len >= count {
            return Ok(Some((stage, start)));
        }
    }
    Ok(None)
}

/// Zeroes the blocks, so that their previous content is not exposed.
async fn clear(volume: &Volume, start: BlockAddr, blocks: u64) -> Result<(), FsError> {
    let bytes = usize::try_from(blocks * volume.block_size().bytes_u64()).map_err(|_| FsError::TooLarge)?;
    volume.disk.write(start, IoBuf::zeroed(bytes), Durability::Cached).await?;
    volume.disk.flush().await
}

//! Adds a journal and its per-node files to a mounted volume.
//!
//! This is one transaction, so a crash leaves all of them or none. The new journal's own blocks are not logged: they
//! are written before the commit, while they are still unused.

use std::pin::pin;

use block::device::{Durability, IoBuf};
use futures_util::StreamExt;

use crate::dir::Link;
use crate::disk::blocks::{Blocks, Edit};
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::format::log::{self, NewHeader};
use crate::format::meta::BlockKind;
use crate::format::system_files::{QUOTA_CHANGE_BYTES, RawInumRange, RawStatfs};
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, restart};
use crate::inode::map::{self, Extent};
use crate::mount::counts;
pub(crate) use crate::mount::jindex::JOURNALS_MAX;
pub use crate::mount::jindex::count;
use crate::mount::jindex::{child, count_in, name_of};
use crate::ops::create::add_entry;
use crate::ops::space_retry::SpaceRetry;
use crate::stage::Stage;
use crate::types::{BlockAddr, FileKind, InodeNo};
use crate::volume::Volume;

/// Blocks of a journal that are written at once.
const WRITE_BLOCKS_MAX: u64 = 256;
const WRITES_MAX: usize = 8;

/// When a journal is to be added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    /// In any case.
    Always,
    /// Only if every journal is in use.
    NoneIsFree,
}

/// Adds a journal as large as this node's. On return, another node can take it.
///
/// # Errors
/// `NoSpace`, also if less than the journal's size would remain free; `TooManyLinks` if the volume has [`JOURNALS_MAX`]
/// journals; `ReadOnly`, `Frozen`, `Unmounting`; read and journal errors.
pub async fn add(volume: &Volume, when: When) -> Result<(), FsError> {
    volume.check_writable()?;
    // Excludes mounts, which read the journal index from the disk without its glock. `NoneIsFree` needs no exclusion:
    // the mounting node has requested the journal and waits for it.
    let _mounting =
        if when == When::Always { Some(volume.glocks.lock(Name::MOUNT, Mode::Exclusive).await?) } else { None };
    let _settling = volume.settling.lock().await;
    if volume.gate.is_open_for_good() {
        return Err(FsError::Unmounting);
    }
    let _permit = volume.gate.try_pass().ok_or(FsError::Frozen)?;
    counts::refresh(volume).await?;
    let master = volume.superblock.master;
    let jindex = child(volume, master, "jindex").await?;
    let per_node = child(volume, master, "per_node").await?;
    let mut retry = SpaceRetry::new(volume);
    restart::remembering(pin!(async {
        while let Err(error) = try_add(volume, jindex, per_node, when).await {
            retry.prepare(error, &mut 1).await?;
        }
        Ok(())
    }))
    .await
}

/// Whether `count` journals leave one for a mounting node.
async fn is_one_free(volume: &Volume, count: u32) -> Result<bool, FsError> {
    // A try-lock also fails if the mounting node has just taken the journal, or while a failed node is recovered.
    if volume.glocks.service.journal_writers().is_some_and(|nodes| count as usize > nodes.others.len()) {
        return Ok(true);
    }
    for jid in (0..count).filter(|jid| *jid != volume.journal.jid()) {
        if volume.glocks.is_journal_free(jid).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn try_add(volume: &Volume, jindex: InodeNo, per_node: InodeNo, when: When) -> Result<(), FsError> {
    let (_first, first) = volume.lock_inode(jindex.min(per_node), Mode::Exclusive).await?;
    let (_second, second) = volume.lock_inode(jindex.max(per_node), Mode::Exclusive).await?;
    let (mut jindex, mut per_node) = if first.ino == jindex { (first, second) } else { (second, first) };
    let jid = count_in(volume, &jindex).await?;
    // The mounting node may have asked other peers as well.
    if when == When::NoneIsFree && is_one_free(volume, jid).await? {
        return Ok(());
    }
    let journal_blocks = u64::from(volume.journal.blocks());
    if jid >= JOURNALS_MAX {
        return Err(FsError::TooManyLinks);
    }
    if u64::try_from(volume.counts().free).unwrap_or(0) < 2 * journal_blocks {
        return Err(FsError::NoSpace);
    }
    let mut new = NewSystemFiles { stage: Stage::new(volume, jindex.ino), guards: Vec::new() };
    new.stage.ignore_limits();

    let (journal, log) = new.file(&mut jindex, &name_of(jid), InitialContent::Blocks(journal_blocks)).await?;
    for (name, bytes) in [("inum_range", size_of::<RawInumRange>()), ("statfs_change", size_of::<RawStatfs>())] {
        new.file(&mut per_node, &format!("{name}{jid}"), InitialContent::Zeroes(bytes as u64)).await?;
    }
    let quota_blocks = QUOTA_CHANGE_BYTES / volume.block_size().bytes_u64();
    let (_, changes) =
        new.file(&mut per_node, &format!("quota_change{jid}"), InitialContent::Blocks(quota_blocks)).await?;
    for addr in changes.iter().filter_map(|extent| Some(extent.addr?.0..extent.end_addr()?.0)).flatten() {
        new.stage.create(BlockAddr(addr), BlockKind::QUOTA_CHANGE);
    }

    for extent in &log {
        write_headers(volume, journal, jid, extent).await?;
    }
    volume.disk.flush().await?;
    new.stage.commit().await?;
    // Before the directories are unlocked: peers read the new files without their glocks.
    volume.journal.empty().await?;
    tracing::info!(journal = jid, "journal added");
    Ok(())
}

/// The initial content of a new system file.
#[derive(Debug, Clone, Copy)]
enum InitialContent {
    /// This many zero bytes, stuffed in the dinode.
    Zeroes(u64),
    /// This many blocks, which the caller fills.
    Blocks(u64),
}

/// A transaction that creates system files.
struct NewSystemFiles<'v> {
    stage: Stage<'v>,
    /// The glocks of their inodes.
    guards: Vec<GlockGuard<'v>>,
}

impl NewSystemFiles<'_> {
    /// Creates a system file, and returns its inode and extents.
    async fn file(
        &mut self,
        dir: &mut Dinode,
        name: &str,
        content: InitialContent,
    ) -> Result<(InodeNo, Vec<Extent>), FsError> {
        let stage = &mut self.stage;
        let (ino, generation) = stage.allocate_inode(dir.ino.addr()).await?;
        let volume = stage.volume();
        if volume.glocks.is_shared() {
            let lock = Name::inode(ino);
            let guard = volume.glocks.lock_at_once(lock, Mode::Exclusive).await?.ok_or(FsError::Contended { lock })?;
            self.guards.push(guard);
        }
        stage.set_owner(ino);
        stage.create(ino.addr(), BlockKind::DINODE);
        let new = Dinode::of_root(ino, generation, FileKind::Regular, stage.time());
        let mut file = Dinode { flags: flags::SYSTEM, ..new };
        let extents = match content {
            InitialContent::Zeroes(bytes) => {
                file.size = bytes;
                file.flags |= flags::JDATA;
                Vec::new()
            }
            InitialContent::Blocks(blocks) => {
                map::unstuff(stage, &mut file).await?;
                file.size = blocks * stage.block_size().bytes_u64();
                // Every mount and recovery reads the indirect blocks of all journals, so they must be adjacent.
                map::make_arrays(stage, &mut file, 0, blocks).await?;
                map::map_for_write(stage, &mut file, 0, blocks).await?
            }
        };
        stage.write_dinode(&file).await?;
        stage.set_owner(dir.ino);
        add_entry(stage, dir, name.as_bytes(), Link { ino, formal: generation, kind: file.kind }).await?;
        Ok((ino, extents))
    }
}

/// Fills an extent of a journal as mkfs does: each block is a clean log header. The first block is the head, so that
/// the search for the head ends at once.
async fn write_headers(volume: &Volume, journal: InodeNo, jid: u32, extent: &Extent) -> Result<(), FsError> {
    let start = extent.addr.ok_or(FsError::Bug("a new journal has a hole"))?;
    volume.rgrps.check_data(start, extent.count)?;
    let write_from = |done: u64| async move {
        let count = (extent.count - done).min(WRITE_BLOCKS_MAX);
        let block_bytes = volume.block_size().bytes();
        let mut image = IoBuf::zeroed(usize::try_from(count).unwrap_or(0) * block_bytes);
        for (index, block) in (done..).zip(image.chunks_exact_mut(block_bytes)) {
            let blkno = u32::try_from(extent.first + index).map_err(|_| FsError::TooLarge)?;
            let header = NewHeader::clean(jid, journal.get(), blkno, start.0 + index, volume.env.now());
            let sequence = if blkno == 0 { volume.journal.blocks() } else { blkno }.into();
            log::write_header(block, &NewHeader { sequence, ..header }, volume.disk.checksums());
        }
        volume.disk.write(BlockAddr(start.0 + done), image, Durability::Cached).await?;
        volume.disk.note_staged_write();
        Ok(())
    };
    let writes = futures_util::stream::iter(0..extent.count.div_ceil(WRITE_BLOCKS_MAX))
        .map(|part| write_from(part * WRITE_BLOCKS_MAX));
    // An error cancels no write that is in flight.
    writes.buffer_unordered(WRITES_MAX).collect::<Vec<_>>().await.into_iter().collect()
}

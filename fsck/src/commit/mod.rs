//! Writes a plan to the device, so that an interruption at any point is safe.
//!
//! | Step | After an interruption, the next run |
//! | --- | --- |
//! | 1. Save the undo data | Starts over |
//! | 2. Mark the lock protocol, which keeps lunfs and the kernel from mounting | Starts over |
//! | 3. Write the replayed blocks, then the log headers that close the journals | Replays again |
//! | 4. Write the repaired blocks to a redo log in free space, then the pointer to it | Plans again |
//! | 5. Write the repaired blocks in place | Applies the redo log |
//! | 6. Clear the pointer, then that mark and the in-use mark | Finds a consistent volume and clears the mark |
//!
//! If free space cannot hold the log, step 4 is skipped, and the next run repairs whatever state step 5 has left.

pub(crate) mod redo;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::device::{BlockDevice, Durability, IoBuf};
use fs_core::check::report::Report;
use fs_core::format::block_size::BlockSize;
use fs_core::format::meta::{self, BlockKind};
use fs_core::format::repair_state::{self, RepairState};
use fs_core::format::superblock::{self, RawSuperblock, Superblock};
use fs_core::types::addr::{BlockAddr, InodeNo};
use pollster::block_on;
use zerocopy::FromBytes;

use crate::error::{Error, Result};
use crate::locate::superblock::REPAIR_PREFIX;
use crate::overlay::Overlay;
use crate::rebuild::Runs;
use crate::report::{Action, Actions, Observer, Phase, Risk};
use crate::undo::UndoFile;

/// Largest write, in bytes.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// A verified repair that has not been written.
pub struct Plan {
    pub(crate) device: Arc<dyn BlockDevice>,
    pub(crate) replayed: Arc<Overlay>,
    /// The repaired blocks, as an overlay on top of `replayed`.
    pub(crate) repaired: Arc<Overlay>,
    pub(crate) actions: Actions,
    /// Space for the redo log.
    pub(crate) free: Runs,
    /// Blocks that the repair treats as destroyed.
    pub(crate) unreadable: BTreeSet<u64>,
    /// The repair state on the disk. It has a redo log only if `replayed` includes that log.
    pub(crate) state: RepairState,
    /// The volume was checked in full.
    pub(crate) is_checked: bool,
    /// The checker's totals for the repaired volume, if anything is repaired.
    pub totals: Option<Report>,
}

impl Plan {
    /// The repairs, including journal replay.
    #[must_use]
    pub const fn actions(&self) -> &Actions {
        &self.actions
    }

    /// Paths of `inodes` after the repair.
    #[must_use]
    pub fn paths(&self, inodes: &BTreeSet<InodeNo>) -> BTreeMap<InodeNo, Vec<Vec<u8>>> {
        block_on(fs_core::check::paths(self.repaired.clone(), inodes))
    }

    /// Adds to the plan the erasure of signatures that other programs, such as mkswap(8), have written to the unused
    /// start of the device. blkid(8) would otherwise not recognise the volume, and the other content could be
    /// activated.
    ///
    /// # Errors
    /// Failures of the device or the temporary file.
    pub fn erase_signatures(&mut self) -> Result<()> {
        let size = self.repaired.size();
        let mut is_erased = false;
        for addr in 0..repair_state::OFFSET_BYTES >> size.shift() {
            if read_block(&*self.repaired, size, addr)?.iter().any(|byte| *byte != 0) {
                self.repaired.put(addr, &vec![0; size.bytes()])?;
                is_erased = true;
            }
        }
        if is_erased {
            let message = "erase the other content at the start of the device";
            self.actions.push(Action::new(Risk::Review, "erase-signature", message));
        }
        Ok(())
    }

    /// Writes the repair. It is durable on return.
    ///
    /// # Errors
    /// `Undecided` before any write, if a block that was unreadable can be read now; failures of the device or a file.
    pub fn commit(self, undo: Option<&mut UndoFile>, observer: &dyn Observer) -> Result<()> {
        let device = &*self.device;
        let size = self.replayed.size();
        if let Some(addr) = self.unreadable.iter().find(|addr| read_block(device, size, **addr).is_ok()) {
            return Err(Error::Undecided(format!(
                "block {addr} was unreadable and is readable now; check the path to the device, then run fsck.lunfs again"
            )));
        }
        let is_repair = !self.repaired.is_empty();
        let is_marked = is_repair || (undo.is_some() && !self.replayed.is_empty());
        let head = Superblock::addr(size).0;
        let mut final_superblock = read_block(&*self.repaired, size, head)?;
        let replayed = self.replayed.addrs();
        let repaired = self.repaired.addrs();
        let is_unused = |addr: &u64| !self.repaired.contains(*addr) && !self.replayed.contains(*addr);
        let log_blocks = redo::allocate(size, repaired.len(), self.free.iter().cloned().flatten().filter(is_unused));
        let undo_id = undo.as_ref().map_or(0, |undo| undo.id);
        if let Some(undo) = undo {
            let result: Arc<dyn BlockDevice> = self.repaired.clone();
            undo.save(
                device,
                &result,
                &[&replayed[..], &repaired].concat(),
                log_blocks.as_deref().unwrap_or_default(),
            )?;
        }
        if self.repaired.contains(head) {
            self.repaired.put(head, &marked(&final_superblock))?;
        }

        let total = (replayed.len() + repaired.len() + log_blocks.as_ref().map_or(0, Vec::len)) as u64;
        let mut writer =
            Writer { device, size, observer, start: 0, pending: IoBuf::zeroed(0), is_dirty: false, done: 0, total };
        if is_marked {
            block_on(RepairState { undo_id, ..self.state }.write(device))?;
        }
        if let Some(old) = read_block(&*self.replayed, size, head).ok().filter(|_| is_marked) {
            writer.push(head, &marked(&old))?;
            writer.flush()?;
        }
        for is_closing in [false, true] {
            for addr in &replayed {
                let block = self.replayed.get(*addr)?;
                if meta::check(BlockAddr(*addr), &block, BlockKind::LOG_HEADER).is_ok() == is_closing {
                    writer.push(*addr, &block)?;
                }
            }
            writer.flush()?;
        }
        if is_repair {
            let log = log_blocks.map(|blocks| redo::write(&mut writer, &self.repaired, &blocks)).transpose()?;
            block_on(RepairState { needs_check: true, log, undo_id }.write(device))?;
            repaired.iter().try_for_each(|addr| writer.push(*addr, &self.repaired.get(*addr)?))?;
            writer.flush()?;
        }
        if is_marked || (self.is_checked && self.state != RepairState::default()) {
            block_on(RepairState::default().write(device))?;
        }
        if is_marked || Superblock::parse(&final_superblock).is_ok_and(|found| found.is_in_use) {
            superblock::set_in_use(&mut final_superblock, false);
            writer.push(head, &final_superblock)?;
        }
        writer.flush()
    }
}

pub(crate) fn read_block(device: &dyn BlockDevice, size: BlockSize, addr: u64) -> Result<IoBuf> {
    Ok(block_on(device.read(addr << size.shift(), IoBuf::zeroed(size.bytes())))?)
}

/// The superblock in `block`, with its lock protocol marked as under repair. `fsck.gfs2` uses the same mark.
pub(crate) fn marked(block: &[u8]) -> Vec<u8> {
    let mut block = block.to_vec();
    if let Ok((raw, _)) = RawSuperblock::mut_from_prefix(&mut block) {
        raw.lock_proto[..REPAIR_PREFIX.len()].copy_from_slice(REPAIR_PREFIX);
    }
    block
}

/// Merges writes of consecutive blocks.
struct Writer<'a> {
    device: &'a dyn BlockDevice,
    size: BlockSize,
    observer: &'a dyn Observer,
    start: u64,
    pending: IoBuf,
    is_dirty: bool,
    done: u64,
    total: u64,
}

impl Writer<'_> {
    fn push(&mut self, addr: u64, block: &[u8]) -> Result<()> {
        if addr != self.start + (self.pending.len() >> self.size.shift()) as u64
            || self.pending.len() >= WRITE_BYTES_MAX
        {
            self.submit()?;
            self.start = addr;
        }
        self.pending.extend_from_slice(block);
        self.done += 1;
        Ok(())
    }

    fn submit(&mut self) -> Result<()> {
        if !self.pending.is_empty() {
            let data = std::mem::replace(&mut self.pending, IoBuf::zeroed(0));
            block_on(self.device.write(self.start << self.size.shift(), data, Durability::Cached))?;
            self.is_dirty = true;
            self.observer.progress(Phase::Write, self.done.min(self.total), self.total);
        }
        Ok(())
    }

    /// Makes all pushed blocks durable.
    fn flush(&mut self) -> Result<()> {
        self.submit()?;
        if std::mem::take(&mut self.is_dirty) {
            block_on(self.device.flush())?;
        }
        Ok(())
    }
}

//! Reads and writes the blocks of the volume for one repair pass. All calls block.
//!
//! Reads return the volume as it was when the pass began, and writes collect in an overlay. A block that two inodes
//! share can therefore be repaired for the first and still be copied unchanged for the second.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;

use block::device::BlockDevice;
use fs_core::check::read::{Image, Reader};
use fs_core::format::block_size::BlockSize;
use fs_core::format::meta::{self, BlockKind, RawMetaHeader};
use fs_core::format::superblock::Superblock;
use fs_core::types::addr::BlockAddr;
use pollster::block_on;
use zerocopy::FromBytes;

use crate::error::{Error, Result};
use crate::overlay::Overlay;
use crate::report::Observer;

/// Blocks that are requested at once.
pub(crate) const BATCH_BLOCKS: usize = 256;
/// With more unreadable metadata blocks than this, the device has failed rather than a few of its sectors.
const UNREADABLE_MAX: usize = 64;

/// How well a block matches the expected kind of metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Valid,
    /// The checksum or one header field is wrong; the content is probably usable.
    Corrupt,
    /// The block holds something else.
    Foreign,
}

pub(crate) struct Disk<'a> {
    pub(crate) size: BlockSize,
    /// Number of blocks on the device.
    pub(crate) blocks: u64,
    /// Block checksums are verified and written.
    pub(crate) checksums: bool,
    pub(crate) observer: &'a dyn Observer,
    pub(crate) device: Arc<dyn BlockDevice>,
    pub(crate) reader: Reader,
    pub(crate) changes: Arc<Overlay>,
    writes: Cell<u64>,
    unreadable: RefCell<BTreeSet<u64>>,
    failure: RefCell<Option<Error>>,
}

impl<'a> Disk<'a> {
    pub(crate) fn new(device: Arc<dyn BlockDevice>, size: BlockSize, observer: &'a dyn Observer) -> Self {
        Self {
            size,
            blocks: device.geometry().size_bytes >> size.shift(),
            checksums: false,
            observer,
            reader: Reader::new(Arc::clone(&device), size),
            changes: Overlay::new(Arc::clone(&device), size),
            device,
            writes: Cell::new(0),
            unreadable: RefCell::default(),
            failure: RefCell::default(),
        }
    }

    /// Returns an error if the run was cancelled, or after a failure that reads and writes do not return themselves.
    pub(crate) fn proceed(&self) -> Result<()> {
        if self.observer.is_cancelled() {
            return Err(Error::Cancelled);
        }
        if self.unreadable.borrow().len() > UNREADABLE_MAX {
            return Err(Error::Undecided(format!(
                "more than {UNREADABLE_MAX} metadata blocks are unreadable; check the path to the device, or copy it \
                 with ddrescue and repair the copy"
            )));
        }
        self.failure.take().map_or(Ok(()), Err)
    }

    /// The first block after the superblock.
    pub(crate) const fn first(&self) -> u64 {
        Superblock::addr(self.size).0 + 1
    }

    pub(crate) const fn is_inside(&self, addr: u64) -> bool {
        addr >= self.first() && addr < self.blocks
    }

    pub(crate) fn zeroes(&self) -> Vec<u8> {
        vec![0; self.size.bytes()]
    }

    /// The blocks at `addrs`; `None` for one that is unreadable or beyond the device.
    pub(crate) fn read_many(&self, addrs: &[u64]) -> Vec<Option<Image>> {
        if self.unreadable.borrow().len() > UNREADABLE_MAX {
            return vec![None; addrs.len()];
        }
        let present: Vec<BlockAddr> = addrs.iter().filter(|addr| **addr < self.blocks).map(|a| BlockAddr(*a)).collect();
        let mut images = block_on(self.reader.many(&present)).into_iter();
        let mut next = |addr: u64| {
            let image = images.next().flatten();
            if image.is_none() {
                self.unreadable.borrow_mut().insert(addr);
            }
            image
        };
        addrs.iter().map(|addr| if *addr < self.blocks { next(*addr) } else { None }).collect()
    }

    pub(crate) fn read(&self, addr: u64) -> Option<Image> {
        self.read_many(&[addr]).pop().flatten()
    }

    /// Reads `addrs` in batches and yields the readable blocks. Ends early on cancellation.
    pub(crate) fn scan(&self, mut addrs: impl Iterator<Item = u64>) -> impl Iterator<Item = (u64, Image)> {
        let batches = std::iter::from_fn(move || {
            let batch: Vec<u64> = addrs.by_ref().take(BATCH_BLOCKS).collect();
            (!batch.is_empty() && !self.observer.is_cancelled()).then_some(batch)
        });
        batches.flat_map(|batch| {
            let images = self.read_many(&batch);
            batch.into_iter().zip(images).filter_map(|(addr, image)| Some((addr, image?)))
        })
    }

    /// The block at `addr`, including the writes of this pass.
    pub(crate) fn current(&self, addr: u64) -> Option<Vec<u8>> {
        if !self.changes.contains(addr) {
            return self.read(addr).map(|image| image.to_vec());
        }
        self.changes.get(addr).map_err(|error| self.failure.replace(Some(error))).ok()
    }

    pub(crate) fn unreadable(&self) -> BTreeSet<u64> {
        self.unreadable.borrow().clone()
    }

    pub(crate) fn condition(&self, addr: u64, block: &[u8], kind: BlockKind) -> Condition {
        let Ok((header, _)) = RawMetaHeader::ref_from_prefix(block) else { return Condition::Foreign };
        match (header.magic.get() == meta::MAGIC, header.kind.get() == kind.0) {
            (true, true) if !self.checksums || meta::verify(BlockAddr(addr), block).is_ok() => Condition::Valid,
            (true, true) => Condition::Corrupt,
            (true, false) | (false, true) if header.format.get() == kind.format() => Condition::Corrupt,
            _ => Condition::Foreign,
        }
    }

    /// The number of blocks written so far. Callers compare it to learn whether a step changed anything.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.get()
    }

    pub(crate) fn write(&self, addr: u64, block: &[u8]) {
        self.writes.set(self.writes.get() + 1);
        if let Err(error) = self.changes.put(addr, block) {
            self.failure.replace(Some(error));
        }
    }

    /// Gives `block` a header and a checksum, and writes it.
    pub(crate) fn write_meta(&self, addr: u64, kind: BlockKind, block: &mut [u8]) {
        let version = meta::header(block).map_or(0, |header| header.version.get()).wrapping_add(1).max(1);
        meta::start(block, kind);
        meta::seal(BlockAddr(addr), block, 0, if self.checksums { version } else { 0 });
        self.write(addr, block);
    }

    /// As [`Self::write`], unless the block has this content already.
    pub(crate) fn update(&self, addr: u64, block: &[u8]) {
        if self.current(addr).is_none_or(|old| old != block) {
            self.write(addr, block);
        }
    }

    /// As [`Self::write_meta`], unless the block is valid and has this content already.
    pub(crate) fn update_meta(&self, addr: u64, kind: BlockKind, block: &mut [u8]) {
        if !self.current(addr).is_some_and(|old| self.is_same_meta(addr, kind, &old, block)) {
            self.write_meta(addr, kind, block);
        }
    }

    pub(crate) fn is_same_meta(&self, addr: u64, kind: BlockKind, old: &[u8], new: &[u8]) -> bool {
        payload(old) == payload(new) && self.condition(addr, old, kind) == Condition::Valid
    }
}

/// The part of a metadata block after its header.
pub(crate) fn payload(block: &[u8]) -> &[u8] {
    block.get(meta::HEADER_BYTES..).unwrap_or_default()
}

/// A block of `size` with `bytes` at offset `at`. Bytes that do not fit are dropped.
pub(crate) fn block_with(size: BlockSize, at: usize, bytes: &[u8]) -> Vec<u8> {
    let mut block = vec![0; at];
    block.extend_from_slice(bytes);
    block.resize(size.bytes(), 0);
    block
}

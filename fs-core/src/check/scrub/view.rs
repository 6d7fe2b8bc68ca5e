//! Reads the blocks for one step of a scrub, and collects the step's findings.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use block::device::IoBuf;
use parking_lot::Mutex;

use super::state::ScrubFinding;
use crate::disk::blocks::{BlockImage, Blocks};
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::meta::{self, BlockKind};
use crate::types::{BlockAddr, InodeNo};
use crate::volume::Volume;

/// Reads from the disk even if a block is cached, unless it is pinned: only then is the disk out of date.
pub(super) struct StepView<'v> {
    pub(super) volume: &'v Volume,
    inode: Option<InodeNo>,
    validated: Mutex<BTreeMap<BlockAddr, BlockImage>>,
    findings: Mutex<Vec<ScrubFinding>>,
    blocks_read: AtomicU64,
}

impl<'v> StepView<'v> {
    pub(super) fn new(volume: &'v Volume, inode: Option<InodeNo>) -> Self {
        Self { volume, inode, validated: Mutex::default(), findings: Mutex::default(), blocks_read: AtomicU64::new(0) }
    }

    /// A failed read counts up to its unreadable block, inclusive.
    pub(super) fn blocks_read(&self) -> u64 {
        self.blocks_read.load(Ordering::Relaxed)
    }

    pub(super) fn has_findings(&self) -> bool {
        !self.findings.lock().is_empty()
    }

    pub(super) fn take_findings(&self) -> Vec<ScrubFinding> {
        std::mem::take(&mut self.findings.lock())
    }

    /// Takes over the findings and the cost of a view of other blocks.
    pub(super) fn absorb(&self, other: &Self) {
        self.findings.lock().extend(other.take_findings());
        self.blocks_read.fetch_add(other.blocks_read(), Ordering::Relaxed);
    }

    pub(super) fn report(&self, block: BlockAddr, rule: impl Display) {
        self.add(block, Some(rule.to_string()));
    }

    fn add(&self, block: BlockAddr, corruption: Option<String>) {
        self.findings.lock().push(ScrubFinding { block, inode: self.inode, path: None, corruption });
    }

    /// Records corruption or an unreadable block in `result` as a finding, and returns `None` for it. Only errors that
    /// end a scrub are returned.
    pub(super) fn record_finding<T>(&self, result: Result<T, FsError>) -> Result<Option<T>, FsError> {
        match (result, self.inode) {
            (Ok(value), _) => return Ok(Some(value)),
            (Err(FsError::Corrupt { addr, kind }), Some(ino))
                if kind == (CorruptKind::PointerRange { target: addr }) =>
            {
                self.report(ino.addr(), kind);
            }
            (Err(FsError::Corrupt { addr, kind }), _) => self.report(addr, kind),
            // `read` has recorded the finding.
            (Err(error), _) if error.is_unreadable() => {}
            (Err(error), _) => return Err(error),
        }
        Ok(None)
    }

    pub(super) async fn read(&self, addr: BlockAddr, count: usize) -> Result<IoBuf, FsError> {
        let last = AtomicUsize::new(count.saturating_sub(1));
        let stop_at = |index| {
            last.store(index, Ordering::Relaxed);
            true
        };
        let result = self.volume.disk.read_for(self.inode, addr, count, stop_at).await;
        let last = last.into_inner() as u64;
        self.blocks_read.fetch_add(last + 1, Ordering::Relaxed);
        if result.as_ref().is_err_and(FsError::is_unreadable) {
            self.add(BlockAddr(addr.0 + last), None);
        }
        result
    }

    fn pinned(&self, addr: BlockAddr) -> Result<Option<BlockImage>, FsError> {
        self.volume.rgrps.locate(addr)?;
        Ok(self.volume.cache.pinned(addr).map(|(image, _)| image))
    }
}

impl Blocks for StepView<'_> {
    fn block_size(&self) -> BlockSize {
        self.volume.block_size()
    }

    async fn meta(&self, addr: BlockAddr, kind: BlockKind) -> Result<BlockImage, FsError> {
        let known = self.validated.lock().get(&addr).cloned();
        if let Some(image) = known.or(self.pinned(addr)?) {
            return meta::check(addr, &image, kind).map(|()| image);
        }
        let image: BlockImage = Arc::from(&self.read(addr, 1).await?[..]);
        self.volume.disk.check_meta(addr, &image, kind)?;
        self.validated.lock().insert(addr, Arc::clone(&image));
        Ok(image)
    }

    async fn data(&self, addr: BlockAddr) -> Result<BlockImage, FsError> {
        match self.pinned(addr)? {
            Some(image) => Ok(image),
            None => Ok(Arc::from(&self.read(addr, 1).await?[..])),
        }
    }
}

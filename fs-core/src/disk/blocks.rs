//! Defines the two traits through which directories, pointer trees and allocation read and change blocks. The block
//! cache, a staged transaction, a bare device (for tools) and test doubles implement them.

use std::future::Future;
use std::sync::Arc;

use crate::error::FsError;
use crate::format::block_size::BlockSize;
use crate::format::dinode::Dinode;
use crate::format::meta::BlockKind;
use crate::types::{BlockAddr, InodeNo, Timestamp};

/// An immutable snapshot of a block's content. A change creates a new image.
pub type BlockImage = Arc<[u8]>;

/// Reads blocks. A block that is read under its glock stays valid while the glock is held.
pub trait Blocks: Sync {
    /// Block size of the volume.
    fn block_size(&self) -> BlockSize;

    /// The metadata block at `addr`; its magic number, type and checksum have been checked.
    ///
    /// # Errors
    /// `Corrupt`, `Device`, `Withdrawn`.
    fn meta(&self, addr: BlockAddr, kind: BlockKind) -> impl Future<Output = Result<BlockImage, FsError>> + Send;

    /// The block of journaled file data at `addr`, which has no header.
    ///
    /// # Errors
    /// `Corrupt` for an address outside the volume, `Device`, `Withdrawn`.
    fn data(&self, addr: BlockAddr) -> impl Future<Output = Result<BlockImage, FsError>> + Send;
}

/// Changes blocks in a transaction. No change is visible to other operations or on disk until the transaction is
/// applied as a whole, and a dropped transaction has no effect. Every step may therefore fail.
pub(crate) trait Edit: Blocks + Send {
    /// The metadata block at `addr`, to be changed.
    ///
    /// # Errors
    /// As [`Blocks::meta`].
    fn edit(&mut self, addr: BlockAddr, kind: BlockKind) -> impl Future<Output = Result<&mut [u8], FsError>> + Send;

    /// Initializes the newly allocated block at `addr` with a metadata header and zeroes.
    fn create(&mut self, addr: BlockAddr, kind: BlockKind) -> &mut [u8];

    /// Allocates a block for `owner` (state used), near `goal` if possible.
    ///
    /// # Errors
    /// `NoSpace`, and as [`Blocks::meta`].
    fn allocate(&mut self, owner: InodeNo, goal: BlockAddr) -> impl Future<Output = Result<BlockAddr, FsError>> + Send;

    /// As [`Edit::allocate`], and reserves the following blocks for `owner`.
    fn allocate_in_window(
        &mut self,
        owner: InodeNo,
        goal: BlockAddr,
    ) -> impl Future<Output = Result<BlockAddr, FsError>> + Send {
        self.allocate(owner, goal)
    }

    /// Frees a block that was in state used, and whose content was metadata or journaled data.
    ///
    /// # Errors
    /// `Corrupt` for a block that no bitmap describes or that is not in use.
    fn free_meta(&mut self, addr: BlockAddr) -> impl Future<Output = Result<(), FsError>> + Send;

    /// Records that the transaction changes the entry `name` of `dir`.
    fn note_entry_change(&mut self, _dir: InodeNo, _name: &[u8]) {}

    /// The timestamp of this transaction.
    fn now(&self) -> Timestamp;
}

/// Reads and checks a dinode.
pub(crate) async fn read_dinode(blocks: &impl Blocks, ino: InodeNo) -> Result<Dinode, FsError> {
    let block = blocks.meta(ino.addr(), BlockKind::DINODE).await?;
    Dinode::parse(ino, &block, blocks.block_size())
}

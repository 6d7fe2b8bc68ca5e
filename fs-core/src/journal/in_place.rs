//! Writes a dinode without the log if only its timestamps or its size have changed. This takes two flushes instead of
//! four, and commits nothing else.
//!
//! A power cut may tear a sector between any two 8-byte words. Every mixture of old and new timestamps and size is a
//! valid dinode, but would not match the checksum. Version and checksum share one word, and version 0 means that there
//! is no checksum. The steps therefore are:
//!
//! 1. Clear that word and flush. This also makes the data durable that a larger size exposes.
//! 2. Write the new fields and flush.
//! 3. Set the word. If this write is lost, the dinode has no checksum until its next change.

use std::sync::atomic::Ordering;

use block::device::{Durability, IoBuf};
use zerocopy::{FromBytes, IntoBytes};

use super::log::{Journal, State};
use super::pending::{Scope, owner_of};
use crate::blocks::BlockImage;
use crate::error::FsError;
use crate::format::dinode::RawDinode;
use crate::format::meta::{self, RawMetaHeader};
use crate::types::InodeNo;

/// The header on the disk and the scope of the changes, if the log has no part in the inode's state.
fn candidate(state: &State, ino: InodeNo) -> Option<(RawDinode, Scope)> {
    let owner = owner_of(ino);
    let entry = state.running.pending.get(owner)?;
    let is_sealed = state.sealed.as_ref().is_some_and(|(_, pending)| pending.get(owner).is_some());
    let is_logged = is_sealed || (state.replayable.of(owner).next().is_some() && !mistake!(InPlaceBesideLog));
    let before = entry.before.as_deref().filter(|_| entry.scope < Scope::Other && !is_logged)?;
    Some((*before, entry.scope))
}

/// A copy of `image` with `header`, but without a checksum.
fn unchecked(image: &[u8], header: RawDinode) -> IoBuf {
    let header = RawDinode { meta: RawMetaHeader { version: 0.into(), crc32c: 0.into(), ..header.meta }, ..header };
    let mut block = IoBuf::copied_from(image);
    // A block is larger than a dinode's header.
    let _ = header.write_to_prefix(&mut block);
    block
}

impl Journal {
    /// Takes the dinode out of the running transaction and makes it durable in place, if it qualifies. The caller holds
    /// the glock exclusively and has written the inode's data.
    pub(super) async fn write_dinode_in_place(&self, ino: InodeNo) -> Result<(), FsError> {
        if candidate(&self.state.lock(), ino).is_none() {
            return Ok(());
        }
        // A commit may take the dinode meanwhile. Its checkpoint must not overlap with these writes.
        let _turn = self.checkpointing.lock().await;
        let Some((before, scope, image)) = self.seal_dinode(ino) else { return Ok(()) };
        let (after, _) = RawDinode::read_from_prefix(&image)
            .map_err(|_| FsError::Bug("a cached dinode is shorter than its header"))?;
        let write = async |block| {
            self.disk.write(ino.addr(), block, Durability::Cached).await?;
            self.data_written.fetch_add(1, Ordering::AcqRel);
            Ok::<_, FsError>(())
        };

        let has_checksum = before.meta.version.get() != 0;
        if has_checksum {
            write(unchecked(&image, before)).await?;
        }
        if has_checksum || scope == Scope::Size {
            self.flush_data().await?;
        }
        write(unchecked(&image, after)).await?;
        self.flush_data().await?;
        if after.meta.version.get() != 0 {
            self.disk.write_expendable(ino.addr(), IoBuf::copied_from(&image)).await?;
        }

        // Only now: a concurrent fsync has had to commit it.
        let mut state = self.state.lock();
        if state.running.blocks.remove(&ino.addr()).is_some() {
            state.running.pending.remove(owner_of(ino));
            self.cache.unpin(ino.addr());
            self.written.notify_one();
        }
        Ok(())
    }

    fn seal_dinode(&self, ino: InodeNo) -> Option<(RawDinode, Scope, BlockImage)> {
        let state = self.state.lock();
        let (before, scope) = candidate(&state, ino)?;
        let seal = |block: &mut [u8]| meta::seal(ino.addr(), block, self.map.jid(), self.disk.next_version());
        Some((before, scope, self.cache.change(ino.addr(), false, seal)?))
    }
}

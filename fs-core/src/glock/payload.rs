//! Payloads: blocks that travel with the grant of an inode glock, so that the new holder need not read them. They are
//! already durable in place; a payload that is lost or malformed only costs those reads.
//!
//! A payload is a sequence of blocks, the dinode first. Each is its address (u64) and a length (u16), both
//! little-endian, and its content without trailing zeroes.
//!
//! A dinode may travel without its checksum, which a later holder then restores (`peers/inode.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::service::{Kind, Mode, Name};
use super::{GlockGuard, Glocks};
use crate::cache::Cache;
use crate::disk::blocks::{BlockImage, Blocks};
use crate::format::meta;
use crate::types::grant_seq::GrantSeq;
use crate::types::{BlockAddr, InodeNo};

/// The most blocks of file data in a payload. A small write touches no more.
pub(crate) const DATA_BLOCKS_MAX: usize = 2;
/// The most dinodes whose missing checksum the node tracks. Further ones get their checksum only with their next
/// change.
const MISSING_CHECKSUMS_MAX: usize = 4096;

/// Receives payloads into the block cache.
pub(super) struct PayloadInbox {
    cache: Arc<Cache>,
    /// The dinodes that travelled without a checksum, each with the addresses of the data blocks in its payload. Only
    /// for glocks that the node holds.
    missing_checksums: Mutex<BTreeMap<InodeNo, (BlockImage, Vec<BlockAddr>)>>,
}

pub(crate) fn encode(blocks: &[(BlockAddr, BlockImage)]) -> Option<Vec<u8>> {
    let mut payload = Vec::new();
    for (addr, image) in blocks {
        let len = image.as_chunks::<8>().0.iter().rposition(|word| *word != [0; 8]).map_or(0, |last| 8 * (last + 1));
        payload.extend(addr.0.to_le_bytes());
        payload.extend(u16::try_from(len).ok()?.to_le_bytes());
        payload.extend_from_slice(image.get(..len)?);
    }
    Some(payload)
}

fn decode(mut payload: &[u8], block_bytes: usize) -> Option<Vec<(BlockAddr, BlockImage)>> {
    let mut blocks = Vec::new();
    while !payload.is_empty() && blocks.len() <= DATA_BLOCKS_MAX {
        let (addr, rest) = payload.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (content, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        let mut image = vec![0; block_bytes];
        image.get_mut(..content.len())?.copy_from_slice(content);
        blocks.push((BlockAddr(u64::from_le_bytes(*addr)), image.into()));
        payload = rest;
    }
    payload.is_empty().then_some(blocks)
}

impl PayloadInbox {
    /// Caches the blocks that came with the grant `grant_seq`, before any operation can use that grant.
    pub(super) fn receive(&self, name: Name, grant_seq: GrantSeq, payload: &[u8]) {
        let Some(ino) = InodeNo::new(name.number).filter(|_| name.kind == Kind::Inode) else { return };
        let blocks = decode(payload, self.cache.block_size().bytes()).unwrap_or_default();
        if self.cache.since(grant_seq).receive(ino, &blocks) {
            self.note_missing_checksum(ino, &blocks);
        }
    }

    fn note_missing_checksum(&self, ino: InodeNo, blocks: &[(BlockAddr, BlockImage)]) {
        let mut missing_checksums = self.missing_checksums.lock();
        if let [(_, dinode), data @ ..] = blocks
            && missing_checksums.len() < MISSING_CHECKSUMS_MAX
            && meta::header(dinode).is_some_and(|header| header.version.get() == 0)
        {
            missing_checksums.insert(ino, (Arc::clone(dinode), data.iter().map(|(addr, _)| *addr).collect()));
        }
    }
}

impl Glocks {
    /// Makes the glocks put the blocks of payloads into `cache`.
    pub(crate) fn with_payload_cache(self, cache: Arc<Cache>) -> Self {
        Self { inbox: Some(PayloadInbox { cache, missing_checksums: Mutex::default() }), ..self }
    }

    /// Whether nodes take turns with `name`, and pass payloads to each other.
    pub(crate) fn travels_with_payloads(&self, name: Name) -> bool {
        self.hold_policy.is_contended(name, self.contention().now()) && self.service.carries_payloads()
    }

    /// The inodes whose checksum this node may have to restore.
    pub(crate) fn missing_checksums(&self) -> Vec<InodeNo> {
        self.inbox.as_ref().map_or_else(Vec::new, |inbox| inbox.missing_checksums.lock().keys().copied().collect())
    }

    /// Whether the dinode that travelled without a checksum is still the cached one.
    fn is_current(&self, ino: InodeNo, dinode: &BlockImage) -> bool {
        let cached =
            self.inbox.as_ref().and_then(|inbox| inbox.cache.since(self.grant_seq(Name::inode(ino))).get(ino.addr()));
        cached.is_some_and(|cached| Arc::ptr_eq(&cached, dinode))
    }
}

impl GlockGuard<'_> {
    /// Whether the node got the glock directly from a peer that had changed the inode.
    pub(crate) fn follows_writer(&self) -> bool {
        self.glock.state.lock().follows_writer
    }

    /// Records that the node has sent `blocks` as a payload and keeps the glock shared.
    pub(crate) fn note_sent(&self, ino: InodeNo, blocks: &[(BlockAddr, BlockImage)]) {
        if let Some(inbox) = &self.glocks.inbox {
            inbox.note_missing_checksum(ino, blocks);
        }
    }

    /// Returns the addresses of the payload's data blocks if the dinode travelled without a checksum, is unchanged, and
    /// the node holds the glock exclusively. The caller then restores the checksum or leaves that to the next holder.
    pub(crate) fn take_missing_checksum(&self, ino: InodeNo) -> Option<Vec<BlockAddr>> {
        let (dinode, data) = self.glocks.inbox.as_ref()?.missing_checksums.lock().remove(&ino)?;
        (self.granted() == Mode::Exclusive && self.glocks.is_current(ino, &dinode)).then_some(data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(lens: &[usize]) -> Vec<(BlockAddr, BlockImage)> {
        lens.iter().map(|len| (BlockAddr(*len as u64), (0..512).map(|at| u8::from(at < *len)).collect())).collect()
    }

    #[test]
    fn blocks_travel_without_their_trailing_zeroes() {
        let payload = encode(&blocks(&[9, 0, 512])).unwrap();
        assert_eq!((payload.len(), decode(&payload, 512)), (30 + 16 + 512, Some(blocks(&[9, 0, 512]))));
    }

    #[test]
    fn truncated_oversized_and_surplus_blocks_are_refused() {
        let payload = encode(&blocks(&[512])).unwrap();
        assert!((1..payload.len()).all(|len| decode(&payload[..len], 512).is_none()));
        assert_eq!((decode(&payload, 256), decode(&payload.repeat(DATA_BLOCKS_MAX + 2), 512)), (None, None));
    }
}

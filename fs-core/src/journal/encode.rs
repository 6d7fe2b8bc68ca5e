//! Encodes the content of one log flush as log blocks. It does no I/O; the caller chooses their position and writes the
//! header that commits them.
//!
//! The order is that of kernel GFS2: journaled data, metadata, revokes. Each descriptor lists the blocks that follow
//! it. After the entries, where other implementations leave zeroes, lunfs adds the glock of each (its [`Owner`]). A
//! descriptor of lunfs therefore holds fewer entries than the format allows.

use std::ops::Range;

use block::device::IoBuf;

use super::owner::Owner;
use crate::disk::blocks::BlockImage;
use crate::format::block_size::BlockSize;
use crate::format::log::{self, DESCRIPTOR_BYTES, DescriptorKind};
use crate::format::meta::{self, BlockKind};
use crate::types::BlockAddr;

/// A block as a log flush commits it.
#[derive(Debug, Clone)]
pub(crate) struct LogImage {
    /// The block's address in the filesystem.
    pub addr: BlockAddr,
    /// Its content: one block, with its checksum already set.
    pub image: BlockImage,
    /// The glock that protects it.
    pub owner: Owner,
}

/// Bytes that one entry of a metadata descriptor takes: block number and owner.
const METADATA_ENTRY_BYTES: usize = 16;
/// Bytes that one entry of a journaled data descriptor takes: block number, escape and owner.
const JDATA_ENTRY_BYTES: usize = 24;

/// The most metadata blocks that one descriptor of lunfs lists.
#[must_use]
pub(crate) const fn metadata_per_descriptor(block_size: BlockSize) -> usize {
    (block_size.bytes() - DESCRIPTOR_BYTES) / METADATA_ENTRY_BYTES
}

/// The most journaled data blocks that one descriptor of lunfs lists.
#[must_use]
pub(crate) const fn jdata_per_descriptor(block_size: BlockSize) -> usize {
    (block_size.bytes() - DESCRIPTOR_BYTES) / JDATA_ENTRY_BYTES
}

/// Log blocks that the images and revokes of a flush take, without its header.
#[must_use]
pub(crate) const fn blocks_needed(block_size: BlockSize, metadata: usize, jdata: usize, revokes: usize) -> usize {
    let revoke_blocks = if revokes == 0 {
        0
    } else {
        let beyond = revokes.saturating_sub(block_size.descriptor_pointers());
        1 + beyond.div_ceil(block_size.indirect_pointers())
    };
    jdata
        + jdata.div_ceil(jdata_per_descriptor(block_size))
        + metadata
        + metadata.div_ceil(metadata_per_descriptor(block_size))
        + revoke_blocks
}

/// One block of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LogBlock {
    Given(Vec<u8>),
    JdataDescriptor(Range<usize>),
    Jdata(usize),
    MetadataDescriptor(Range<usize>),
    Metadata(usize),
    /// The first block of all revokes, `length` blocks in total.
    RevokeDescriptor {
        revokes: Range<usize>,
        length: usize,
    },
    RevokeContinuation(Range<usize>),
}

/// Produces the blocks of one log flush, in pieces of any size.
#[derive(Debug)]
pub(crate) struct Encoder<'a> {
    jid: u32,
    block_size: BlockSize,
    metadata: Vec<&'a LogImage>,
    jdata: &'a [LogImage],
    revokes: &'a [BlockAddr],
    blocks: Vec<LogBlock>,
}

impl<'a> Encoder<'a> {
    /// Plans a flush of journal `jid`. No block may be twice in `metadata`, or twice in `jdata`.
    #[must_use]
    pub(crate) fn new(
        jid: u32,
        block_size: BlockSize,
        metadata: &'a [LogImage],
        jdata: &'a [LogImage],
        revokes: &'a [BlockAddr],
    ) -> Self {
        // Ascending, as the kernel sorts them: replay then writes in one direction.
        let mut sorted: Vec<&LogImage> = metadata.iter().collect();
        sorted.sort_by_key(|image| image.addr);

        let mut blocks = Vec::with_capacity(blocks_needed(block_size, metadata.len(), jdata.len(), revokes.len()));
        for chunk in chunks(jdata.len(), jdata_per_descriptor(block_size)) {
            blocks.push(LogBlock::JdataDescriptor(chunk.clone()));
            blocks.extend(chunk.map(LogBlock::Jdata));
        }
        for chunk in chunks(sorted.len(), metadata_per_descriptor(block_size)) {
            blocks.push(LogBlock::MetadataDescriptor(chunk.clone()));
            blocks.extend(chunk.map(LogBlock::Metadata));
        }
        if !revokes.is_empty() {
            let first = revokes.len().min(block_size.descriptor_pointers());
            let length = blocks_needed(block_size, 0, 0, revokes.len());
            blocks.push(LogBlock::RevokeDescriptor { revokes: 0..first, length });
            let further = chunks(revokes.len() - first, block_size.indirect_pointers());
            blocks.extend(further.map(|chunk| LogBlock::RevokeContinuation(chunk.start + first..chunk.end + first)));
        }
        Self { jid, block_size, metadata: sorted, jdata, revokes, blocks }
    }

    /// Makes `block` the first one.
    pub(crate) fn prepend(&mut self, block: Vec<u8>) {
        self.blocks.insert(0, LogBlock::Given(block));
    }

    /// How many log blocks these are: [`blocks_needed`] for the same amounts, and those prepended.
    #[must_use]
    pub(crate) fn block_count(&self) -> usize {
        self.blocks.len()
    }

    /// Appends the blocks of `range`, counted from the start of the flush, to `out`.
    pub(crate) fn append(&self, range: Range<usize>, out: &mut IoBuf) {
        const ZEROES: [u8; BlockSize::MAX.bytes()] = [0; BlockSize::MAX.bytes()];
        for block in self.blocks.get(range).unwrap_or_default() {
            let start = out.len();
            match block {
                LogBlock::Given(block) => out.extend_from_slice(block),
                LogBlock::Metadata(index) => out.extend_from_slice(&self.metadata[*index].image),
                LogBlock::Jdata(index) => out.extend_from_slice(&self.jdata[*index].image),
                _ => out.extend_from_slice(&ZEROES[..self.block_size.bytes()]),
            }
            assert!(out.len() - start == self.block_size.bytes(), "an image is not one block");
            self.render(block, &mut out[start..]);
        }
    }

    /// Completes `target`, which holds the image, or zeroes.
    fn render(&self, block: &LogBlock, target: &mut [u8]) {
        match block {
            LogBlock::Given(_) | LogBlock::Metadata(_) => {}
            LogBlock::Jdata(_) => {
                // Escape it, so that a search for log headers cannot mistake file content for one.
                if needs_escape(target) {
                    target[..4].fill(0);
                }
            }
            LogBlock::MetadataDescriptor(range) => {
                self.descriptor(target, DescriptorKind::METADATA, range.len() + 1, range.len());
                let images = &self.metadata[range.clone()];
                let (entries, owners) = target[DESCRIPTOR_BYTES..].split_at_mut(8 * images.len());
                put_numbers(entries, images.iter().map(|image| image.addr.0));
                put_numbers(owners, images.iter().map(|image| image.owner.bits()));
            }
            LogBlock::JdataDescriptor(range) => {
                self.descriptor(target, DescriptorKind::JDATA, range.len() + 1, range.len());
                let images = &self.jdata[range.clone()];
                let (entries, owners) = target[DESCRIPTOR_BYTES..].split_at_mut(16 * images.len());
                put_numbers(
                    entries,
                    images.iter().flat_map(|image| [image.addr.0, u64::from(needs_escape(&image.image))]),
                );
                put_numbers(owners, images.iter().map(|image| image.owner.bits()));
            }
            LogBlock::RevokeDescriptor { revokes, length } => {
                self.descriptor(target, DescriptorKind::REVOKE, *length, self.revokes.len());
                put_numbers(&mut target[DESCRIPTOR_BYTES..], self.revokes[revokes.clone()].iter().map(|addr| addr.0));
            }
            LogBlock::RevokeContinuation(range) => {
                meta::start(target, BlockKind::LOG_CONTINUATION);
                put_numbers(&mut target[meta::HEADER_BYTES..], self.revokes[range.clone()].iter().map(|addr| addr.0));
            }
        }
    }

    fn descriptor(&self, target: &mut [u8], kind: DescriptorKind, length: usize, entries: usize) {
        // A journal has less than 2³² blocks, and a flush fits into it.
        let [length, entries] = [length, entries].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        log::write_descriptor(target, self.jid, kind, length, entries);
    }
}

/// Whether the content starts with the metadata magic number, and so must be escaped in the log.
fn needs_escape(image: &[u8]) -> bool {
    image.first_chunk::<4>().is_some_and(|start| u32::from_be_bytes(*start) == meta::MAGIC)
}

fn put_numbers(target: &mut [u8], numbers: impl Iterator<Item = u64>) {
    for (field, number) in target.as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
        *field = number.to_be_bytes();
    }
}

/// `0..count` in ranges of at most `each`.
fn chunks(count: usize, each: usize) -> impl Iterator<Item = Range<usize>> {
    (0..count).step_by(each).map(move |start| start..count.min(start + each))
}

#[cfg(test)]
#[path = "encode_test.rs"]
mod tests;

//! The content of a system file that consists of fixed-size records and may have holes.

use std::collections::{BTreeMap, BTreeSet};

use fs_core::format::block_size::BlockSize;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::inode::Inode;
use super::tree::Tree;
use crate::disk::{Disk, block_with};
use crate::error::{Error, Result};

/// Largest content that is loaded, in bytes.
const BYTES_MAX: u64 = 1 << 30;

pub(crate) struct Content {
    size: BlockSize,
    /// The allocated blocks, by logical block.
    pub(crate) blocks: BTreeMap<u64, Vec<u8>>,
}

impl Content {
    pub(crate) const fn new(size: BlockSize) -> Self {
        Self { size, blocks: BTreeMap::new() }
    }

    /// Reads all allocated blocks, regardless of the recorded file size.
    pub(crate) fn read(disk: &Disk<'_>, inode: &Inode, tree: &Tree) -> Result<Self> {
        if tree.data.count() > BYTES_MAX >> disk.size.shift() {
            let addr = inode.addr();
            return Err(Error::Undecided(format!("the system file at block {addr} exceeds the limit of 1 GiB")));
        }
        let mut content = Self::new(disk.size);
        if tree.height == 0 {
            content.blocks.insert(0, block_with(disk.size, 0, inode.body()));
        }
        for (logical, addr) in tree.data.iter().filter(|(logical, _)| *logical < u64::MAX >> 13) {
            content.blocks.extend(disk.read(addr).map(|image| (logical, image.to_vec())));
        }
        Ok(content)
    }

    /// Logical block and offset in it, for each byte of the record at `index`.
    fn positions<T>(&self, index: u64) -> impl Iterator<Item = (u64, usize)> + use<T> {
        let bytes = self.size.bytes_u64();
        let len = size_of::<T>() as u64;
        (index * len..(index + 1) * len).map(move |at| (at / bytes, usize::try_from(at % bytes).unwrap_or(0)))
    }

    pub(crate) fn record<T: FromBytes + IntoBytes>(&self, index: u64) -> T {
        let mut record = T::new_zeroed();
        for (byte, (logical, at)) in record.as_mut_bytes().iter_mut().zip(self.positions::<T>(index)) {
            *byte = self.blocks.get(&logical).and_then(|block| block.get(at)).copied().unwrap_or(0);
        }
        record
    }

    pub(crate) fn set_record<T: IntoBytes + Immutable>(&mut self, index: u64, record: &T) {
        for (byte, (logical, at)) in record.as_bytes().iter().zip(self.positions::<T>(index)) {
            if let Some(to) = self.blocks.entry(logical).or_insert_with(|| vec![0; self.size.bytes()]).get_mut(at) {
                *to = *byte;
            }
        }
    }

    /// The records that are not all zeroes, with their indices.
    pub(crate) fn records<T: FromBytes + IntoBytes + Immutable>(&self) -> Vec<(u64, T)> {
        let bytes = self.size.bytes_u64();
        let len = size_of::<T>() as u64;
        let used = self.blocks.iter().flat_map(|(logical, block)| {
            (logical * bytes..).zip(block).filter(|(_, byte)| **byte != 0).map(|(at, _)| at / len)
        });
        let mut last = None;
        let indices: BTreeSet<u64> = used.filter(|index| last.replace(*index) != Some(*index)).collect();
        indices.into_iter().map(|index| (index, self.record(index))).collect()
    }
}

//! The data that workers write.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use fs_core::format::log;
use test_kit::Rng;

use super::FILE_BYTES_MAX;

const METADATA_MAGIC: [u8; 4] = [0x01, 0x16, 0x19, 0x70];

pub(super) struct Content {
    /// Random data is a part of this, which is much faster than generating it.
    pool: Vec<u8>,
    block_bytes: usize,
    /// Blocks of the volume itself: the last of each type, and the log headers that commit a transaction.
    metadata: Vec<Vec<u8>>,
    commits: Vec<Vec<u8>>,
}

impl Content {
    /// `image` has had a commit.
    pub(super) fn new(rng: &mut Rng, image: &Path, block_bytes: usize) -> Self {
        let mut by_type = BTreeMap::new();
        let mut commits = Vec::new();
        let mut file = File::open(image).unwrap();
        let mut piece = vec![0; 1 << 20];
        while file.read_exact(&mut piece).is_ok() {
            for block in piece.chunks(block_bytes).filter(|block| block.starts_with(&METADATA_MAGIC)) {
                by_type.entry(block[7]).or_insert_with(|| block.to_vec());
                let is_commit = block[32..36] == log::flags::FLUSH_NORMAL.to_be_bytes();
                if is_commit && log::parse_any_header(block).is_some() {
                    commits.push(block.to_vec());
                }
            }
        }
        assert!(!commits.is_empty() && by_type.len() >= 5, "the image lacks metadata");
        Self {
            pool: rng.bytes(FILE_BYTES_MAX + (1 << 20)),
            block_bytes,
            metadata: by_type.into_values().collect(),
            commits,
        }
    }

    pub(super) fn random(&self, rng: &mut Rng, len: usize) -> Vec<u8> {
        self.pool[rng.index(self.pool.len() - len)..][..len].to_vec()
    }

    /// `len` bytes for `offset` of a file, of which `metadata_percent` have blocks that look like metadata.
    pub(super) fn draw(&self, rng: &mut Rng, offset: usize, len: usize, metadata_percent: u64) -> Vec<u8> {
        if rng.one_in(6) {
            return vec![0; len];
        }
        let mut data = self.random(rng, len);
        for _ in 0..*rng.pick(&[0, 0, 1, 8]) {
            let start = rng.index(len);
            let run = *rng.pick(&[1, 8, 64, 100, 4096]);
            data[start..len.min(start + run)].fill(0);
        }
        if rng.chance(metadata_percent) {
            let blocks = if rng.chance(60) { &self.commits } else { &self.metadata };
            let first = offset.next_multiple_of(self.block_bytes) - offset;
            for part in data[first.min(len)..].chunks_mut(self.block_bytes).take(1 + rng.index(16)) {
                part.copy_from_slice(&rng.pick(blocks)[..part.len()]);
            }
        }
        data
    }
}

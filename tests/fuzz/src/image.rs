//! Metadata images. One that passes validation must restore without an error.

use std::sync::Arc;

use block::mem::MemDevice;
use fs_core::format::block_size::BlockSize;
use inspect::image;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec;

use crate::common::block_on;
use crate::volume;

pub const TARGET: crate::Target = crate::Target { seeds, run };

const HEADER_BYTES: usize = 28;
const BLOCK_BYTES: u32 = 512;
const BLOCKS: u32 = 1;
const END: u32 = 3;

fn frame(kind: u32, packed: &[u8]) -> Vec<u8> {
    let [kind, len, crc] = [kind, packed.len() as u32, crc32c::crc32c(packed)].map(u32::to_be_bytes);
    [&kind, &len, packed, &crc].concat()
}

/// Compresses all but the first `plain_bytes`, which stay exposed to mutation in a stored DEFLATE block.
fn pack(payload: &[u8], plain_bytes: u16) -> Vec<u8> {
    let (plain, rest) = payload.split_at(payload.len().min(plain_bytes.into()));
    let len = plain.len() as u16;
    [&[0][..], &len.to_le_bytes(), &(!len).to_le_bytes(), plain, &compress_to_vec(rest, 6)].concat()
}

/// Each frame of a saved volume becomes small images of its own.
fn seeds() -> Vec<Vec<u8>> {
    let [disk, _] = block_on(volume::clean_and_crashed(BlockSize::new(BLOCK_BYTES).unwrap())).unwrap();
    let (mut saved, mut seeds) = (Vec::new(), Vec::new());
    block_on(image::save(Arc::new(disk), &mut saved, false)).unwrap();
    let (header, mut rest) = saved.split_at(HEADER_BYTES);
    loop {
        let [kind, len] = [0, 4].map(|at| u32::from_be_bytes(*rest[at..].first_chunk().unwrap()));
        if kind == END {
            return seeds;
        }
        let mut payload = decompress_to_vec(&rest[8..][..len as usize]).unwrap();
        rest = &rest[12 + len as usize..];
        if kind == BLOCKS {
            payload.drain(..payload.len().saturating_sub(2 * (8 + BLOCK_BYTES as usize)));
        }
        for plain_bytes in [8, 4400] {
            let seed = [header, &frame(kind, &pack(&payload, plain_bytes)), &frame(END, &pack(&[], 0))].concat();
            image::validate(seed.as_slice()).unwrap();
            seeds.push(seed);
        }
    }
}

fn run(input: &[u8]) {
    if let Ok(header) = image::validate(input) {
        block_on(image::write(input, &MemDevice::new(header.size_bytes), true)).unwrap();
    }
}

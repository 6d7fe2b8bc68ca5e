//! Derives file content from a tag.

pub use test_kit::Rng;

/// `len` bytes that no other `tag` has, none of them zero.
#[must_use]
pub fn bytes(tag: u64, len: usize) -> Vec<u8> {
    let mut rng = Rng::new(tag);
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        // Set a bit in each byte, so that data differs from a hole.
        bytes.extend_from_slice(&(rng.next_u64() | 0x0101_0101_0101_0101).to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

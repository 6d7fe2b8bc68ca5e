//! Replaces CRC-32C with a constant, so that a mutated structure passes its checksum and reaches the parser behind it.
//! A mutated checksum field still fails.

/// Neither this value nor its complement is zero, which some structures use for "no checksum".
const CHECKSUM: u32 = 0x5A5A_5A5A;

pub fn crc32c(_data: &[u8]) -> u32 {
    CHECKSUM
}

pub fn crc32c_append(_crc: u32, _data: &[u8]) -> u32 {
    CHECKSUM
}

//! Corrects a single wrong byte in a block by its checksum.

use std::sync::OnceLock;

use fs_core::format::block_size::BlockSize;
use fs_core::format::meta;
use fs_core::types::addr::BlockAddr;

/// `block` with one byte changed so that its checksum is right. For other corruption, such a byte exists by chance in
/// one of 4,000 blocks.
pub(crate) fn correct_byte(addr: u64, block: &[u8]) -> Option<Vec<u8>> {
    let difference = meta::header(block)?.crc32c.get() ^ meta::checksum(BlockAddr(addr), block);
    // A CRC is linear: a flipped bit changes it by an amount that depends only on the distance to the end of the block.
    let effect =
        |bits: &[u32; 8], mask: u8| (0..8).filter(|bit| mask >> bit & 1 == 1).fold(0, |sum, bit| sum ^ bits[bit]);
    let mut positions = (meta::HEADER_BYTES..block.len()).rev().zip(bit_effects());
    let (at, mask) =
        positions.find_map(|(at, bits)| Some((at, (1..=u8::MAX).find(|mask| effect(bits, *mask) == difference)?)))?;
    let mut corrected = block.to_vec();
    *corrected.get_mut(at)? ^= mask;
    Some(corrected)
}

/// For each byte from the end of a block backwards, how each of its bits changes the checksum.
fn bit_effects() -> &'static [[u32; 8]] {
    static EFFECTS: OnceLock<Vec<[u32; 8]>> = OnceLock::new();
    // Inverting before and after removes the CRC's own inversions, which leaves its linear part.
    let append = |crc: u32, byte: u8| !crc32c::crc32c_append(!crc, &[byte]);
    EFFECTS.get_or_init(|| {
        let last = std::array::from_fn(|bit| append(0, 1 << bit));
        let earlier = |bits: &[u32; 8]| Some(bits.map(|crc| append(crc, 0)));
        std::iter::successors(Some(last), earlier).take(BlockSize::MAX.bytes()).collect()
    })
}

#[cfg(test)]
mod tests {
    use fs_core::format::meta::BlockKind;

    use super::*;

    #[test]
    fn one_wrong_byte_is_corrected_and_two_are_not() {
        let mut block: Vec<u8> = (0..=255).cycle().take(1024).collect();
        meta::start(&mut block, BlockKind::DINODE);
        meta::seal(BlockAddr(77), &mut block, 0, 1);
        for (at, mask) in [(24, 1), (61, 0xa5), (1023, 0xff)] {
            let mut corrupt = block.clone();
            corrupt[at] ^= mask;
            assert_eq!(correct_byte(77, &corrupt), Some(block.clone()));
            corrupt[500] ^= 4;
            assert_eq!(correct_byte(77, &corrupt), None);
        }
    }
}

//! Inputs for formats that are too large to mutate whole: the number of a valid base image, a mode, and edits of the
//! base's metadata.

use std::collections::BTreeMap;

use test_kit::Rng;

const EDIT_BYTES: usize = 8;
const EDITS_MAX: usize = 32;

/// Metadata blocks with their offsets in bytes.
pub type Blocks = Vec<(u64, Vec<u8>)>;

/// Inputs with one random edit each.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut rng = Rng::new(1);
    (0..1000).map(|_| rng.bytes(2 + EDIT_BYTES)).collect()
}

/// Returns the blocks that `edits` change, by offset.
pub fn apply(blocks: &Blocks, edits: &[u8]) -> BTreeMap<u64, Vec<u8>> {
    let pick = |number: u16| &blocks[usize::from(number) % blocks.len()];
    let mut changed = BTreeMap::new();
    for edit in edits.as_chunks::<EDIT_BYTES>().0.iter().take(EDITS_MAX) {
        let [number, position, action, value] = [0, 2, 4, 6].map(|at| u16::from_le_bytes([edit[at], edit[at + 1]]));
        let ((offset, original), (other_offset, other)) = (pick(number), pick(value));
        let block: &mut Vec<u8> = changed.entry(*offset).or_insert_with(|| original.clone());
        let width = 1 << (action & 3);
        // Most fields are in the header of a block.
        let span = [64, 160, 320, block.len()][usize::from(action >> 2 & 3)];
        let start = usize::from(position) % span / width * width;
        let (field, [byte, _]) = (&mut block[start..start + width], value.to_le_bytes());
        match action >> 4 & 7 {
            0 => field.fill(0),
            1 => field.fill(0xFF),
            2 => field[0] ^= byte,
            3 => field[width - 1] = field[width - 1].wrapping_add(byte % 16).wrapping_sub(8),
            4 => field.copy_from_slice(&u64::from(value).to_le_bytes()[..width]),
            5 => field.copy_from_slice(&u64::from(value).to_be_bytes()[8 - width..]),
            6 => field.copy_from_slice(&other[start..start + width]),
            // A pointer to another metadata block.
            _ => field.copy_from_slice(&(other_offset / other.len() as u64).to_be_bytes()[8 - width..]),
        }
    }
    changed
}

//! A corrupt VHDX file is opened, which replays its log. If it is accepted, it must keep what is written to it.

#[path = "../../../block/tests/vhdx_disk/mod.rs"]
#[allow(unused_imports, unused_macros)] // The tests of `block` use the rest.
mod generator;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use block::OpenOptions;
use block::device::{Durability, IoBuf};

use crate::common::{Scratch, block_on};
use crate::edits::{self, Blocks};
use generator::{BAT_AT, BLOCKS_AT, Disk, bat_sector, present, with_dirty_log};

pub const TARGET: crate::Target = crate::Target { seeds: edits::seeds, run };

const BLOCK_BYTES: usize = 4096;

/// The metadata and the size of each file.
static BASES: LazyLock<[(Blocks, u64); 4]> = LazyLock::new(|| {
    let mut logged_table = Disk::new(4096);
    logged_table.log_entry(0, 5, 0, &[(BAT_AT, bat_sector(&[present(1), 0, present(0), 0]))]);
    // The last log wraps around the end of its ring.
    [Disk::new(512), logged_table, with_dirty_log(0).0, with_dirty_log(253).0].map(|disk| {
        let bytes = std::fs::read(generator::built(&Scratch::new(), &disk)).unwrap();
        let blocks = (0..BLOCKS_AT).step_by(BLOCK_BYTES).zip(bytes.chunks(BLOCK_BYTES).map(<[u8]>::to_vec));
        (blocks.filter(|(_, block)| *block != [0; BLOCK_BYTES]).collect(), bytes.len() as u64)
    })
});

fn run(input: &[u8]) {
    let [base, mode, edits @ ..] = input else { return };
    let (blocks, size_bytes) = &BASES[usize::from(*base) % BASES.len()];
    let (scratch, changed) = (Scratch::new(), edits::apply(blocks, edits));
    let path = scratch.path("disk.vhdx");
    let file = File::create_new(&path).unwrap();
    for (offset, block) in blocks {
        file.write_all_at(changed.get(offset).unwrap_or(block), *offset).unwrap();
    }
    // One mode in eight truncates the file.
    file.set_len(size_bytes / 32 * u64::from(*mode).min(32)).unwrap();
    let _ = block::vhdx::file_offset(&file, 1 << 20);

    let options = OpenOptions { read_only: mode % 2 == 0, io_uring: false };
    let Ok(device) = block::open(&path, options) else { return };
    let geometry = device.geometry();
    let sector = vec![0xA5; geometry.logical_sector_bytes as usize];
    let offsets = [0, geometry.size_bytes - sector.len() as u64];
    for offset in offsets {
        block_on(device.read(offset, IoBuf::zeroed(sector.len()))).unwrap();
        if block_on(device.write(offset, IoBuf::copied_from(&sector), Durability::Cached)).is_err() {
            return;
        }
    }
    drop(device);
    let device = block::open(&path, options).unwrap();
    for offset in offsets {
        assert!(block_on(device.read(offset, IoBuf::zeroed(sector.len()))).unwrap()[..] == sector);
    }
}

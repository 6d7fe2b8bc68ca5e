//! Probing of arbitrary disks when blkid cannot help.

use block::device::{BlockDevice, Durability, IoBuf};
use block::mem::MemDevice;
use block::probe::{Content, content};
use test_kit::Rng;

use crate::common::{Scratch, block_on};

#[test]
fn a_small_disk_with_any_data_is_never_reported_as_empty() {
    let scratch = Scratch::new();
    // blkid cannot run on this path.
    let path = scratch.path("missing");
    let magics: [&[u8]; 5] = [b"", b"QFI\xfb", b"conectix", b"vhdxfile", b"koly"];
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let sectors = 1 + rng.below(20);
        let device = MemDevice::new(sectors * 512);
        assert_eq!(block_on(content(&path, &device)).unwrap(), Content::Nothing, "seed {seed}");

        let magic = magics[usize::try_from(rng.below(5)).unwrap()];
        let mut sector = IoBuf::copied_from(&rng.bytes(512));
        sector[..magic.len()].copy_from_slice(magic);
        let at = rng.below(sectors);
        block_on(device.write(at * 512, sector, Durability::Cached)).unwrap();
        let is_image = match magic {
            b"" => false,
            b"koly" => at == sectors - 1,
            b"conectix" => at == 0 || at == sectors - 1,
            _ => at == 0,
        };
        match block_on(content(&path, &device)).unwrap() {
            Content::Image(_) => assert!(is_image, "seed {seed}"),
            other => assert!(!is_image && other == Content::Unidentified, "seed {seed}: {other:?}"),
        }
    }
}

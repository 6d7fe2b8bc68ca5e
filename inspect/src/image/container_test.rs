//! Seeded property tests of the image parser.

use cluster::area::Layout;
use test_kit::Rng;

use super::*;

const HEADER: Header = Header { block_size: BlockSize::MIN, size_bytes: 4 << 20 };

fn parse(image: &[u8]) -> Result<Vec<Frame>, ImageError> {
    let mut reader = ImageReader::new(image)?;
    std::iter::from_fn(|| reader.next().transpose()).collect()
}

fn written(fill: impl FnOnce(&mut ImageWriter<&mut Vec<u8>>) -> io::Result<()>) -> Vec<u8> {
    let mut image = Vec::new();
    let mut writer = ImageWriter::new(&mut image, HEADER).unwrap();
    fill(&mut writer).unwrap();
    assert_eq!(writer.finish().unwrap(), image.len() as u64);
    image
}

#[test]
fn an_image_round_trips_and_every_change_to_it_is_rejected() {
    for seed in 0..40 {
        let mut random = Rng::new(seed);
        let blocks: Vec<_> =
            (0..=random.index(8)).map(|_| (BlockAddr(random.index(8192) as u64), random.bytes(512))).collect();
        let image = written(|writer| blocks.iter().try_for_each(|(addr, block)| writer.block(*addr, block)));
        assert_eq!(parse(&image).unwrap(), [Frame::Blocks(blocks)], "seed {seed}");
        for _ in 0..100 {
            let mut changed = image.clone();
            // Half of the changes hit the header or the first frame's kind and length.
            let end = if random.index(2) == 0 { 36 } else { image.len() };
            let at = random.index(end);
            match random.index(4) {
                0 => changed[at] ^= 1 << random.index(8),
                1 => changed.truncate(at),
                2 => drop(changed.remove(at)),
                _ => changed.push(0),
            }
            assert!(parse(&changed).is_err(), "seed {seed}, byte {at}");
        }
    }
}

#[test]
fn frames_with_valid_checksums_are_rejected_or_lie_on_the_device() {
    let area_bytes = POINTER_SECTOR_BYTES + usize::try_from(Layout::SMALL.len).unwrap();
    let (mut accepted, mut rejected) = (0, 0);
    for seed in 0..600 {
        let mut random = Rng::new(seed);
        let kind = u32::try_from(random.index(5)).unwrap();
        let number = [0, 8191, 8192, 128 << 10, 3200 << 10, 3204 << 10, u64::MAX - 4095][random.index(7)];
        let len = [512, 512, area_bytes, random.index(5000)][random.index(4)];
        let payload = [&number.to_be_bytes()[..], &vec![0; len]].concat();
        let image = written(|writer| match random.index(8) {
            0 => writer.part(&[&kind.to_be_bytes(), &64_u32.to_be_bytes(), &random.bytes(64)]),
            _ => writer.frame(kind, &payload),
        });
        let Ok(frames) = parse(&image) else {
            rejected += 1;
            continue;
        };
        accepted += 1;
        for frame in frames {
            let is_inside = match frame {
                Frame::Blocks(blocks) => blocks.iter().all(|(addr, block)| addr.0 < 8192 && block.len() == 512),
                Frame::Area(area) => area.offset_bytes + area.bytes.len() as u64 <= HEADER.size_bytes,
            };
            assert!(is_inside, "seed {seed}");
        }
    }
    assert!(accepted > 10 && rejected > 400, "{accepted} accepted, {rejected} rejected");
}

#[test]
fn a_frame_that_would_exceed_the_memory_limit_is_rejected() {
    let bomb = written(|writer| writer.frame(BLOCKS, &vec![0; 520 * 20_000]));
    assert!(bomb.len() < 100_000 && matches!(parse(&bomb), Err(ImageError::Corrupt("invalid compressed data"))));
    let long = written(|writer| writer.part(&[&BLOCKS.to_be_bytes(), &u32::MAX.to_be_bytes()]));
    assert!(matches!(parse(&long), Err(ImageError::Corrupt("frame too long"))));
}

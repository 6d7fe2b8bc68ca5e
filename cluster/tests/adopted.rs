//! Tests the cluster area of an adopted volume, which lunfs did not format. That area is in a file, and a pointer
//! before the superblock locates it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use block::device::{BlockDevice, Durability, IoBuf};
use block::mem::MemDevice;
use cluster::area::pointer::{self, POINTER_BYTES};
use cluster::area::ring::Entry;
use cluster::area::{Area, AreaError, Extent, Flaw, Layout, Seal};
use cluster::engine::io::Piece;
use cluster::id::{Generation, Nonce, SlotNo};
use cluster::times::Lease;

const SEAL: Seal = Seal { cluster: [7; 16], key: [9; 32] };
const FILE: Extent = Extent { offset_bytes: 77 << 20, len_bytes: 4 << 20 };

/// Polls a future once. Requests to a disk in memory complete at once.
fn poll_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("it waits"),
    }
}

fn put(device: &Arc<MemDevice>, at: u64, bytes: &[u8]) {
    poll_once(device.write(at, IoBuf::copied_from(bytes), Durability::Durable)).unwrap();
}

fn open(device: &Arc<MemDevice>) -> Result<Area, AreaError> {
    poll_once(Area::open(device.clone(), b"one"))
}

/// A volume with foreign data at its start and around the area's file.
fn adopted() -> (Arc<MemDevice>, Area) {
    let device = Arc::new(MemDevice::new(130 << 20));
    for mib in [0, 76, 77, 78, 79, 80, 81, 129] {
        put(&device, mib << 20, &vec![0xa5; 1 << 20]);
    }
    let area = poll_once(Area::create_in(device.clone(), FILE, SEAL, Lease::DEFAULT, b"one")).unwrap();
    (device, area)
}

#[test]
fn the_area_is_found_and_nothing_else_is_touched() {
    let (device, made) = adopted();
    let found = open(&device).unwrap();
    assert_eq!((found.header(), found.header().layout), (made.header(), Layout::LARGE));
    let offset = found.header().layout.slot(SlotNo(127));
    poll_once(found.write(offset, &[1; 4096])).unwrap();
    assert_eq!(poll_once(made.read(&[Piece::Slot(SlotNo(127))])).unwrap()[0][..4096], [1; 4096]);
    assert!(poll_once(found.write(Layout::LARGE.len, &[1; 4096])).is_err(), "behind the area");

    for (from, to) in [
        (0, POINTER_BYTES),
        (POINTER_BYTES + 4096, 1 << 20),
        (76 << 20, FILE.offset_bytes),
        (FILE.offset_bytes + FILE.len_bytes, 82 << 20),
        (129 << 20, 130 << 20),
    ] {
        let bytes = poll_once(device.read(from, IoBuf::zeroed(usize::try_from(to - from).unwrap()))).unwrap();
        assert!(bytes.iter().all(|byte| *byte == 0xa5), "{from} to {to}");
    }
}

#[test]
fn overwritten_or_foreign_area_is_rejected() {
    let header = |result: Result<Area, AreaError>| match result {
        Err(AreaError::Header(flaw)) => flaw,
        other => panic!("{other:?}"),
    };
    // The file's blocks have been reused for other data.
    let (device, area) = adopted();
    put(&device, FILE.offset_bytes, &vec![3; 4 << 20]);
    assert_eq!(header(open(&device)), Flaw::Foreign);
    // They hold the area of another cluster, or one made with another key.
    for (seal, flaw) in
        [(Seal { cluster: [8; 16], ..SEAL }, Flaw::Cluster), (Seal { key: [8; 32], ..SEAL }, Flaw::Forged)]
    {
        poll_once(Area::create_in(device.clone(), FILE, seal, Lease::DEFAULT, b"one")).unwrap();
        put(&device, POINTER_BYTES, &pointer::encode(FILE, &SEAL));
        assert_eq!(header(open(&device)), flaw);
    }
    // `fsck.gfs2 -y` has wiped the pointer, and there is no area in the gap after the superblock either.
    let (device, _) = adopted();
    put(&device, POINTER_BYTES, &[0; 4096]);
    assert_eq!(header(open(&device)), Flaw::Foreign);
    // The pointer names an invalid extent.
    for (offset_bytes, len_bytes) in [(0, 4 << 20), (77 << 20, 4096), (129 << 20, 4 << 20), (u64::MAX - 4095, 4 << 20)]
    {
        let extent = Extent { offset_bytes, len_bytes };
        put(&device, POINTER_BYTES, &pointer::encode(extent, &SEAL));
        assert_eq!(header(open(&device)), Flaw::Field("location of the area"));
        let made = poll_once(Area::create_in(device.clone(), extent, SEAL, Lease::DEFAULT, b"one"));
        assert!(matches!(made, Err(AreaError::NoRoom)));
    }
    assert!(matches!(poll_once(Area::open(adopted().0, b"other")), Err(AreaError::Copied)));
    drop(area);
}

#[test]
fn reformatted_volume_has_its_area_after_the_superblock() {
    let (device, _) = adopted();
    let made = poll_once(Area::create(device.clone(), SEAL, Lease::DEFAULT, b"one")).unwrap();
    poll_once(made.write(4096, &[1; 4096])).unwrap();
    let found = poll_once(device.read((128 << 10) + 4096, IoBuf::zeroed(4096))).unwrap();
    assert_eq!(found[..], [1; 4096]);
    assert_eq!(open(&device).unwrap().header().layout, Layout::SMALL);
}

#[test]
fn events_of_all_rings_are_read() {
    let (_, area) = adopted();
    let layout = area.header().layout;
    for (slot, text) in [(0, "20 7 b\n40 7 d\nnonsense\n"), (63, "10 8 e\n30 7 c\n90 6 a\u{7}\n")] {
        let slot = SlotNo(slot);
        let entry = Entry { nonce: Nonce(1), slot, generation: Generation(1), sequence: 3, text: text.to_owned() };
        let offset = layout.ring_entry(slot, 3);
        poll_once(area.write(offset, &entry.encode(&SEAL, offset))).unwrap();
    }
    let events = poll_once(area.events()).unwrap();
    let texts: Vec<(u8, &str)> = events.iter().map(|event| (event.node.slot.0, event.text.as_str())).collect();
    assert_eq!(texts, [(63, "a"), (0, "b"), (63, "c"), (0, "d"), (63, "e")]);
}

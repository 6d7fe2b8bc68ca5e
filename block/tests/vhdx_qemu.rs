//! Tests `.vhdx` files against `qemu-img`: each implementation must read the images that the other creates and writes.

#![allow(clippy::unwrap_used, reason = "the tests' configuration does not reach functions beside the tests")]

use std::os::unix::fs::FileExt;
use std::path::Path;

use block::device::{Durability, IoBuf};
use block::vhdx::{VhdxKind, create};
use block::{OpenOptions, open};
use test_kit::Rng;

use crate::common::{Scratch, assert_content, block_on, run, run_random_io};

const MIB: u64 = 1 << 20;
const READ_ONLY: OpenOptions = OpenOptions { read_only: true, io_uring: true };

fn has_qemu() -> bool {
    let is_installed = std::process::Command::new("qemu-img").arg("--version").output().is_ok();
    if !is_installed {
        eprintln!("qemu-img is not installed, nothing tested");
    }
    is_installed
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Checks the image with `qemu-img`, and returns the content that it reads.
fn read_with_qemu(scratch: &Scratch, vhdx: &Path) -> Vec<u8> {
    run("qemu-img", &["check", "-f", "vhdx", text(vhdx)]);
    let raw = scratch.path("converted");
    run("qemu-img", &["convert", "-f", "vhdx", "-O", "raw", text(vhdx), text(&raw)]);
    std::fs::read(raw).unwrap()
}

fn zeroes(len_bytes: u64) -> Vec<u8> {
    vec![0; usize::try_from(len_bytes).unwrap()]
}

/// Opens the image several times for random I/O. After each time, lunfs and `qemu-img` must read the model's content.
fn assert_random_io_matches_qemu(scratch: &Scratch, vhdx: &Path, model: &mut [u8], seed: u64) {
    for session in 0..3 {
        let options = OpenOptions { read_only: false, io_uring: session % 2 == 0 };
        let device = open(vhdx, options).unwrap();
        assert_eq!(device.geometry().size_bytes, model.len() as u64);
        assert_content(&*device, model);
        // Some requests are longer than a block of 1 MiB.
        let longest = if session == 2 { 3 * MIB } else { 64 * 1024 };
        run_random_io(&*device, model, 60, longest, seed + session);
        drop(device);
        assert!(read_with_qemu(scratch, vhdx) == *model, "session {session}, seed {seed}");
        assert_content(&*open(vhdx, READ_ONLY).unwrap(), model);
    }
}

#[test]
fn disks_created_by_qemu_are_read_and_written_correctly() {
    if !has_qemu() {
        return;
    }
    let scratch = Scratch::new();
    for (kind, block, size) in
        [("dynamic", "1M", 24 * MIB), ("fixed", "1M", 24 * MIB), ("dynamic", "8M", 21 * MIB), ("fixed", "8M", 21 * MIB)]
    {
        let vhdx = scratch.path(&format!("{kind}-{block}.vhdx"));
        let options = format!("subformat={kind},block_size={block}");
        run("qemu-img", &["create", "-q", "-f", "vhdx", "-o", &options, text(&vhdx), &size.to_string()]);
        assert_random_io_matches_qemu(&scratch, &vhdx, &mut zeroes(size), 1);
    }
}

#[test]
fn disk_converted_by_qemu_has_the_same_content() {
    if !has_qemu() {
        return;
    }
    let scratch = Scratch::new();
    let raw = scratch.path("raw");
    let mut model = zeroes(20 * MIB);
    let mut rng = Rng::new(7);
    for start in [0, 5 * MIB + 512, 19 * MIB] {
        let start = usize::try_from(start).unwrap();
        model[start..start + 100_000].copy_from_slice(&rng.bytes(100_000));
    }
    std::fs::write(&raw, &model).unwrap();
    for kind in ["dynamic", "fixed"] {
        let vhdx = scratch.path(&format!("{kind}.vhdx"));
        let options = format!("subformat={kind},block_size=1M");
        run("qemu-img", &["convert", "-f", "raw", "-O", "vhdx", "-o", &options, text(&raw), text(&vhdx)]);
        assert_random_io_matches_qemu(&scratch, &vhdx, &mut model.clone(), 20);
    }
}

#[test]
fn allocating_a_fixed_disk_keeps_its_content_and_reuses_unreferenced_space() {
    if !has_qemu() {
        return;
    }
    let scratch = Scratch::new();
    let raw = scratch.path("raw");
    let mut model = zeroes(20 * MIB);
    model[5 << 20..][..100_000].copy_from_slice(&Rng::new(7).bytes(100_000));
    std::fs::write(&raw, &model).unwrap();
    for kind in ["dynamic", "fixed"] {
        let vhdx = scratch.path(&format!("{kind}.vhdx"));
        let options = format!("subformat={kind},block_size=1M");
        run("qemu-img", &["convert", "-f", "raw", "-O", "vhdx", "-o", &options, text(&raw), text(&vhdx)]);
        let file = std::fs::File::options().write(true).open(&vhdx).unwrap();
        let file_bytes = file.metadata().unwrap().len();
        if kind == "fixed" {
            // Stale data in unreferenced space must not become visible.
            file.write_all_at(b"stale", 10 * MIB).unwrap();
        }
        let device = open(&vhdx, OpenOptions::default()).unwrap();
        assert!(device.grows(), "qemu-img allocated every block of the {kind} disk");
        block_on(device.allocate_fixed()).unwrap();
        assert_content(&*device, &model);
        drop(device);
        assert_eq!(open(&vhdx, READ_ONLY).unwrap().grows(), kind == "dynamic");
        assert_eq!(file.metadata().unwrap().len(), file_bytes);
        assert_random_io_matches_qemu(&scratch, &vhdx, &mut model.clone(), 30);
    }
}

#[test]
fn disks_created_by_lunfs_are_valid_for_qemu() {
    if !has_qemu() {
        return;
    }
    let scratch = Scratch::new();
    for (name, kind) in [("fixed", VhdxKind::Fixed), ("dynamic", VhdxKind::Dynamic)] {
        let vhdx = scratch.path(&format!("{name}.vhdx"));
        let size = 19 * MIB + 512;
        create(&vhdx, size, kind, 512).unwrap();
        let info = run("qemu-img", &["info", text(&vhdx)]);
        assert!(info.contains(&format!("({size} bytes)")), "{info}");
        assert_random_io_matches_qemu(&scratch, &vhdx, &mut zeroes(size), 40);
    }
}

#[test]
fn a_large_dynamic_disk_has_entries_for_sector_bitmaps_in_between() {
    if !has_qemu() {
        return;
    }
    // With blocks of 1 MiB and sectors of 512 bytes, every 4097th entry is for a sector bitmap. A disk of 5 GiB has
    // one.
    let scratch = Scratch::new();
    let vhdx = scratch.path("large.vhdx");
    run("qemu-img", &["create", "-q", "-f", "vhdx", "-o", "block_size=1M", text(&vhdx), "5G"]);
    let device = open(&vhdx, OpenOptions::default()).unwrap();
    let mut rng = Rng::new(3);
    let (bytes, at) = (rng.bytes(4096), 4097 * MIB);
    for offset in [0, 4095 * MIB, 4096 * MIB, at] {
        block_on(device.write(offset, IoBuf::copied_from(&bytes), Durability::Durable)).unwrap();
    }
    drop(device);
    run("qemu-img", &["check", "-f", "vhdx", text(&vhdx)]);
    let mut last = zeroes(MIB);
    last[..4096].copy_from_slice(&bytes);
    // The whole content, sparse on both sides.
    let raw = scratch.path("large.raw");
    run("qemu-img", &["convert", "-f", "vhdx", "-O", "raw", text(&vhdx), text(&raw)]);
    let raw = open(&raw, READ_ONLY).unwrap();
    for offset in [0, 4095 * MIB, 4096 * MIB, at] {
        assert!(block_on(raw.read(offset, IoBuf::zeroed(1 << 20))).unwrap()[..] == last[..], "byte {offset}");
    }
}

#[test]
fn create_refuses_an_existing_file_and_invalid_sizes() {
    let scratch = Scratch::new();
    let path = scratch.image("taken.vhdx", 10);
    create(&path, MIB, VhdxKind::Dynamic, 512).unwrap_err();
    assert_eq!(std::fs::metadata(&path).unwrap().len(), 10);
    for (size, sector) in [(0, 512), (100, 512), (512, 4096), (MIB, 1024), ((64 << 40) + 512, 512)] {
        create(&scratch.path("new.vhdx"), size, VhdxKind::Dynamic, sector).unwrap_err();
        assert!(!scratch.path("new.vhdx").exists());
    }
}

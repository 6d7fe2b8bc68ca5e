//! Tests a killed writer: its acknowledged writes are durable, its image is consistent, and its claim is released.

#![allow(clippy::unwrap_used, reason = "the tests' configuration does not reach functions beside the tests")]

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use block::claim::{Claim, ClaimError, Sharing};
use block::device::{BlockDevice, Durability, IoBuf};
use block::vhdx::{VhdxKind, create};
use block::{OpenOptions, open};

use crate::common;
use crate::common::{Scratch, block_on};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 256 * MIB;
/// Set in the child process, to the path of the disk that it writes.
const DISK: &str = "LUNFS_TEST_KILLED_DISK";

/// The offset of write `index`. The offsets are scattered, so each of the first writes allocates a block of a dynamic
/// disk.
fn offset_of(index: u64) -> u64 {
    index * 37 % 128 * 2 * MIB + index / 128 * 4096
}

fn bytes(index: u64) -> IoBuf {
    IoBuf::copied_from(&[u8::try_from(index % 251).unwrap() + 1; 4096])
}

fn write_until_killed(path: &Path) {
    let _claim = Claim::take(path, Sharing::Exclusive).unwrap();
    let device = open(path, OpenOptions::default()).unwrap();
    for index in 0..u64::MAX {
        block_on(device.write(offset_of(index % 8192), bytes(index % 8192), Durability::Durable)).unwrap();
        println!("\nwrote {index}");
    }
}

/// Kills a process that writes to `path` after `wanted` writes. Returns how many writes it has acknowledged.
fn write_and_kill(path: &Path, wanted: u64) -> u64 {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "killed::killed_writer_leaves_its_disk_consistent_and_unclaimed", "--nocapture"])
        .env(DISK, path)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut done = 0;
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        // The pipe may still hold lines after the kill.
        let line = line.unwrap();
        let Some(index) = line.strip_prefix("wrote ") else { continue };
        done = index.parse::<u64>().unwrap() + 1;
        if done == wanted {
            assert!(matches!(Claim::take(path, Sharing::Exclusive), Err(ClaimError::InUse { .. })));
            child.kill().unwrap();
        }
    }
    child.wait().unwrap();
    done
}

fn assert_writes_are_present(device: &dyn BlockDevice, done: u64) {
    for index in 0..done {
        let seen = block_on(device.read(offset_of(index), IoBuf::zeroed(4096))).unwrap();
        assert!(seen[..] == bytes(index)[..], "write {index} of {done}");
    }
}

#[test]
fn killed_writer_leaves_its_disk_consistent_and_unclaimed() {
    if let Some(path) = std::env::var_os(DISK) {
        return write_until_killed(path.as_ref());
    }
    let scratch = Scratch::new();
    let vhdx = scratch.path("disk.vhdx");
    create(&vhdx, SIZE, VhdxKind::Dynamic, 512).unwrap();
    for path in [vhdx.clone(), scratch.image("image", SIZE)] {
        for wanted in [1, 2, 17, 60] {
            let done = write_and_kill(&path, wanted);
            assert!(done >= wanted);
            drop(common::claim_when_free(&path, Sharing::Exclusive));
            assert_writes_are_present(&*open(&path, OpenOptions::default()).unwrap(), done);
        }
    }
    common::run("qemu-img", &["check", "-f", "vhdx", vhdx.to_str().unwrap()]);
}

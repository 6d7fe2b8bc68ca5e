//! Appends of several nodes to one file, through descriptors that stay open.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::{IoSlice, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;
use rustix::io::{Errno, ReadWriteFlags, pwritev2};

fn open_log(dir: &Path) -> File {
    File::options().append(true).create(true).open(dir.join("log")).unwrap()
}

#[test]
fn the_offset_after_an_append_is_the_end_of_its_record() {
    let _watchdog = Watchdog::minutes("appends in turns", 3);
    let Some(nodes) = Mounts::new("appends-offset", 3) else { return };
    let mut logs = [0, 1, 2].map(|node| open_log(&nodes.dir(node)));
    for turn in 0..60 {
        let log = &mut logs[turn % 3];
        log.write_all(&[b'r'; 700]).unwrap();
        assert_eq!(log.stream_position().unwrap(), 700 * (turn as u64 + 1));
    }
    drop(logs);
    nodes.end();
}

#[test]
fn the_flags_of_one_call_switch_appending_on_and_off() {
    let _watchdog = Watchdog::minutes("RWF_APPEND", 3);
    let Some(nodes) = Mounts::new("appends-flags", 2) else { return };
    let files = [0, 1].map(|node| File::create(nodes.dir(node).join("log")).unwrap());
    for turn in 0..40_u8 {
        pwritev2(&files[usize::from(turn % 2)], &[IoSlice::new(&[turn])], 0, ReadWriteFlags::APPEND).unwrap();
    }
    let mut expected: Vec<u8> = (0..40).collect();
    let no_append = ReadWriteFlags::from_bits_retain(libc::RWF_NOAPPEND.cast_unsigned());
    match pwritev2(open_log(&nodes.dir(0)), &[IoSlice::new(b"head")], 3, no_append) {
        Ok(_) => {
            pwritev2(open_log(&nodes.dir(0)), &[IoSlice::new(b"er")], 7, no_append).unwrap();
            expected[3..9].copy_from_slice(b"header");
        }
        Err(error) => assert!(error == Errno::OPNOTSUPP && need::running_linux() < (6, 9), "{error}"),
    }
    assert_eq!(std::fs::read(nodes.dir(1).join("log")).unwrap(), expected);
    drop(files);
    nodes.end();
}

/// The kernel splits each large record into three requests.
#[test]
fn no_append_of_a_peer_lands_within_a_large_one() {
    const LARGE_BYTES: usize = 3_000_000;
    let _watchdog = Watchdog::minutes("large appends", 5);
    let Some(nodes) = Mounts::sized("appends-large", 2, "1G") else { return };
    let [mut large, mut small] = [0, 1].map(|node| open_log(&nodes.dir(node)));
    let (count, record) = (need::amounts(15, 100, 100), vec![b'L'; LARGE_BYTES]);
    let writer = thread::spawn(move || (0..count).for_each(|_| assert_eq!(large.write(&record).unwrap(), LARGE_BYTES)));
    while !writer.is_finished() {
        small.write_all(b"s").unwrap();
    }
    writer.join().unwrap();
    let log = std::fs::read(nodes.dir(1).join("log")).unwrap();
    let runs: Vec<usize> = log.split(|byte| *byte == b's').map(<[u8]>::len).filter(|len| *len > 0).collect();
    assert!(runs.iter().all(|len| len.is_multiple_of(LARGE_BYTES)), "{runs:?}");
    assert_eq!(runs.iter().sum::<usize>(), count * LARGE_BYTES);
    drop(small);
    nodes.end();
}

/// As beside the `copytruncate` of logrotate.
#[test]
fn readers_get_no_zeroes_while_a_peer_truncates_their_log() {
    let _watchdog = Watchdog::minutes("a log that a peer truncates", 10);
    let Some(nodes) = Mounts::new("appends-truncated", 2) else { return };
    let rotated = File::create(nodes.dir(0).join("log")).unwrap();
    let (follower, mut log) = (File::open(nodes.dir(1).join("log")).unwrap(), open_log(&nodes.dir(1)));
    let rotation = thread::spawn(move || {
        for _ in 0..need::amount(400, 10_000) {
            thread::sleep(Duration::from_millis(5));
            rotated.set_len(0).unwrap();
        }
    });
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut data = vec![0; 1 << 16];
                for offset in (0..4).map(|part| part << 16).cycle().take_while(|_| !rotation.is_finished()) {
                    let len = follower.read_at(&mut data, offset).unwrap();
                    assert_eq!(data[..len].iter().position(|byte| *byte == 0), None, "{len} bytes at {offset}");
                }
            });
        }
        while !rotation.is_finished() {
            log.write_all(&vec![b'r'; 30_000]).unwrap();
        }
    });
    rotation.join().unwrap();
    drop((follower, log));
    nodes.end();
}

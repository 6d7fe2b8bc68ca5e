//! Descriptors that write through the page cache give the same results as direct ones. Kernels before Linux 6.12 need
//! them for mappings, and `rdwr=cached` selects them on later ones.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{File, FileTimes};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::time::{Duration, SystemTime};

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::mapping::Mapping;
use lunfs_tests::mount::mountinfo;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{Advice, fadvise};

/// Two nodes. On the first, `O_RDWR` descriptors use the page cache on every kernel.
fn cached_nodes(name: &str) -> Option<Mounts> {
    need::linux_at_least((5, 14), "writes through the page cache");
    need::tools(&["python3"]);
    let mut nodes = Mounts::sized(name, 2, "256M")?;
    if need::linux() >= (6, 12) {
        nodes.mounts.remove(0).umount();
        nodes.mounts.insert(0, nodes.mount_with(0, "rdwr=cached"));
    }
    Some(nodes)
}

fn assert_zeroes_are_appended() {
    let _watchdog = Watchdog::minutes("appended zeroes", 5);
    let Some(nodes) = cached_nodes("appended-zeroes") else { return };
    let script = need::repository().join("tests/suites/caching/write_through/zeroes.py");
    run("python3", [script, nodes.dir(0), nodes.dir(1)]).ok();
    nodes.end();
}

#[test]
fn zeroes_are_spliced_into_a_mapped_page_on_the_older_path() {
    need::older_path();
    assert_zeroes_are_appended();
}

#[test]
fn zeroes_are_spliced_into_a_mapped_page_with_rdwr_cached() {
    need::linux_at_least((6, 12), "rdwr=cached");
    assert_zeroes_are_appended();
}

/// No peer touches the files, so none of these stores can be mistaken for a zeroing of a peer's append.
#[test]
fn zeroes_are_stored_after_a_truncation_that_has_waited_for_readahead() {
    const SIZE: usize = 50_000;
    need::older_path();
    let _watchdog = Watchdog::minutes("truncation beside readahead", 5);
    let Some(nodes) = cached_nodes("truncated-readahead") else { return };
    let fill = |file: &File, byte: u8| {
        let mut mapping = Mapping::shared(file, SIZE);
        mapping.write(0, &vec![byte; SIZE]);
        mapping.sync();
    };
    for round in 0..100 {
        let name = round.to_string();
        let file = File::create_new(nodes.dir(0).join(&name)).unwrap();
        file.set_len(SIZE as u64).unwrap();
        fill(&file, 1);
        assert_eq!(file.metadata().unwrap().len(), SIZE as u64);
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        fadvise(&file, 0, None, Advice::WillNeed).unwrap();
        // The truncation meets the READ at another step in each round.
        std::thread::sleep(Duration::from_micros(round * 10));
        if round % 2 == 0 {
            file.set_len(2 * SIZE as u64).unwrap();
        } else {
            file.set_len(100).unwrap();
            file.set_len(SIZE as u64).unwrap();
            fill(&file, 1);
        }
        fill(&file, 0);
        assert!(std::fs::read(nodes.dir(1).join(&name)).unwrap().iter().all(|byte| *byte == 0), "round {round}");
    }
    nodes.end();
}

#[test]
fn a_read_write_descriptor_changes_atime_when_it_reads_and_not_when_it_opens() {
    const OLD: u64 = 1000;
    need::older_path();
    let _watchdog = Watchdog::minutes("atime", 5);
    let Some(nodes) = cached_nodes("atime") else { return };
    for (name, flags, is_updated) in [("plain", 0, true), ("noatime", libc::O_NOATIME, false)] {
        let (local, remote) = (nodes.dir(0).join(name), nodes.dir(1).join(name));
        std::fs::write(&remote, "data").unwrap();
        let times = FileTimes::new().set_accessed(SystemTime::UNIX_EPOCH + Duration::from_secs(OLD));
        File::options().write(true).open(&remote).unwrap().set_times(times).unwrap();
        let are_updated = || [&local, &remote].map(|path| path.metadata().unwrap().atime() != OLD as i64);

        let file = File::options().read(true).write(true).custom_flags(flags).open(&local).unwrap();
        file.write_all_at(b"more", 4).unwrap();
        assert_eq!(are_updated(), [false; 2], "{name}");
        file.read_exact_at(&mut [0; 8], 0).unwrap();
        assert_eq!(are_updated(), [is_updated; 2], "{name}");
    }
    nodes.end();
}

#[test]
fn the_older_path_lacks_what_its_kernels_lack_and_names_the_setting_for_dovecot() {
    const MAP: &str = "python3 -c 'import mmap, os, sys
for flags in os.O_DIRECT, os.O_APPEND, os.O_APPEND, 0:
    try:
        mmap.mmap(os.open(sys.argv[1], os.O_RDWR | flags), 0)
        print(0)
    except OSError as error:
        print(error.errno)' \"$1\"";
    need::older_path();
    let _watchdog = Watchdog::minutes("the older path", 5);
    let Some(nodes) = cached_nodes("older-path") else { return };
    let file = nodes.dir(0).join("log");
    std::fs::write(&file, "record").unwrap();
    assert_eq!(bash(MAP, [&file]).ok().stdout, format!("{0}\n{0}\n{0}\n0\n", libc::ENODEV));
    let explanations = || nodes.mounts[0].log().matches("mmap_disable = yes").count();
    until("the daemon has explained the failure", Duration::from_secs(60), || explanations() > 0);

    let doctor = run(need::lunfs(), ["doctor".as_ref(), nodes.dir(0).as_os_str()]).text();
    let doctor = doctor.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(doctor.contains("mmap_disable = yes") && doctor.contains("wait for the disk"), "{doctor}");
    assert!(mountinfo().iter().any(|line| line.dir == nodes.dir(0) && line.fstype == "fuseblk.lunfs"));
    assert_eq!(explanations(), 1);
    nodes.end();
}

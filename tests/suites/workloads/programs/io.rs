//! Runs fsx and fio: self-checking random reads and writes that are buffered, mapped, direct and asynchronous.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run};
use lunfs_tests::need;
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::site::Mode;
use lunfs_tests::watchdog::{Watchdog, step};

use super::workspace::Workspace;

/// The weights of fsx's operations, without mappings and with them.
const BUFFERED: &str = "flen = 1048576\nopsize.min = 1\nopsize.max = 65536\n[weights]\nclose_open = 0.2\ninvalidate = 0\nmapread = 0\n\
    mapwrite = 0\nread = 10\nwrite = 10\ntruncate = 4\nfsync = 0.3\nfdatasync = 0.3\nposix_fallocate = 1\npunch_hole = 2\n\
    sendfile = 1\nposix_fadvise = 1\ncopy_file_range = 2\n";
const MAPPED: &str = "flen = 1048576\nopsize.min = 1\nopsize.max = 65536\n[weights]\nclose_open = 0.2\ninvalidate = 1\nmapread = 10\n\
    mapwrite = 10\nread = 10\nwrite = 10\ntruncate = 4\nfsync = 0.3\nfdatasync = 0.3\nposix_fallocate = 1\npunch_hole = 2\n\
    sendfile = 1\nposix_fadvise = 1\ncopy_file_range = 2\n";

fn fsx(mode: Mode, config: &str, seeds: u32) {
    let _watchdog = Watchdog::minutes("fsx", need::amount(15, 120));
    let operations = need::amounts("1000", "4000", "100000");
    let workspace = Workspace::in_mode(mode, "fsx", "512M", &["fsx"]);
    let mut rng = Rng::new(seed());
    let config_path = workspace.scratch.path("fsx.toml");
    std::fs::write(&config_path, config).unwrap();
    let mount = workspace.mount();
    for _ in 0..seeds {
        let seed = rng.below(u64::from(u32::MAX)).to_string();
        let file = workspace.path(&format!("fsx-{seed}"));
        let _step = step(&format!("fsx, seed {seed}"));
        let args = ["-q", "-N", operations, "-S", &seed].map(OsStr::new);
        let more = ["-f".as_ref(), config_path.as_os_str(), "-P".as_ref(), workspace.scratch.dir().as_os_str()];
        run("fsx", args.into_iter().chain(more).chain([file.as_os_str()])).ok();
    }
    println!("fsx: {seeds} seeds, {operations} operations each");
    workspace.umount(mount);
}

#[test]
fn fsx_reads_what_it_wrote() {
    fsx(Mode::usual(), BUFFERED, need::amounts(1, 2, 20));
}

#[test]
fn fsx_reads_what_it_wrote_through_mappings() {
    Mode::usual().need_writable_mappings();
    fsx(Mode::usual(), MAPPED, need::amounts(1, 2, 20));
}

#[test]
fn fsx_reads_what_it_wrote_on_the_older_path() {
    need::older_path();
    let seeds = std::env::var("LUNFS_FSX_SEEDS").map_or(2, |count| count.parse().unwrap());
    fsx(Mode::usual(), MAPPED, seeds);
}

#[test]
fn fsx_reads_what_it_wrote_in_single_node_mode() {
    fsx(Mode::Single, MAPPED, need::amount(1, 20));
}

/// Runs fio with a fixed seed, from which a later run with `--verify_only` derives the expected data.
fn fio(dir: &Path, engine: &str, more: &[&str]) -> Outcome {
    let (directory, engine) = (format!("--directory={}", dir.display()), format!("--ioengine={engine}"));
    let size = need::amounts("--size=4m", "--size=16m", "--size=512m");
    let what = ["--name=random", "--rw=randwrite", "--bsrange=4k-64k", "--numjobs=2", "--randseed=4711"];
    let verify =
        ["--verify=crc32c", "--verify_fatal=1", "--verify_dump=0", "--verify_state_save=0", "--group_reporting"];
    let args = what.into_iter().chain(verify).chain([directory.as_str(), &engine, size]);
    run("fio", args.chain(more.iter().copied()))
}

/// Has fio write and verify its files, and verify them again after a remount. Then checks that fio detects a wrong
/// byte.
fn fio_across_a_remount(workspace: &Workspace, engine: &str, more: &[&str]) {
    let _step = step(&format!("fio with {engine} {more:?}"));
    let mount = workspace.mount();
    let outcome = fio(mount.dir(), engine, &[more, &["--do_verify=1"]].concat()).ok();
    assert!(outcome.stdout.contains("READ:") && outcome.stdout.contains("WRITE:"), "{}", outcome.text());
    workspace.umount(mount);
    let mount = workspace.mount();
    let only = [more, &["--verify_only"]].concat();
    fio(mount.dir(), engine, &only).ok();
    let file = File::options().read(true).write(true).open(mount.path("random.1.0")).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, 1_234_567).unwrap();
    file.write_all_at(&[!byte[0]], 1_234_567).unwrap();
    drop(file);
    let outcome = fio(mount.dir(), engine, &only);
    assert!(
        outcome.status != 0 && outcome.text().contains("verify"),
        "fio does not see a wrong byte: {}",
        outcome.text()
    );
    bash("rm -- \"$1\"/random.*", [mount.dir()]).ok();
    workspace.umount(mount);
}

#[test]
fn fio_finds_its_checksums() {
    let _watchdog = Watchdog::minutes("fio_finds_its_checksums", need::amount(15, 90));
    let workspace = Workspace::new("fio", need::amount("512M", "4G"), &["fio"]);
    fio_across_a_remount(&workspace, "psync", &["--direct=1"]);
    fio_across_a_remount(&workspace, "libaio", &["--direct=1", "--iodepth=16"]);
    fio_across_a_remount(&workspace, "io_uring", &["--direct=1", "--iodepth=16"]);
    fio_across_a_remount(&workspace, "io_uring", &["--direct=0", "--iodepth=16"]);
    fio_across_a_remount(&workspace, "psync", &["--direct=0", "--fsync=50"]);
}

#[test]
fn fio_finds_its_checksums_through_mappings() {
    Mode::usual().need_writable_mappings();
    let _watchdog = Watchdog::minutes("fio_finds_its_checksums_through_mappings", need::amount(15, 90));
    let workspace = Workspace::new("fio-mapped", need::amount("512M", "4G"), &["fio"]);
    fio_across_a_remount(&workspace, "mmap", &["--direct=0", "--bsrange=4k-4k"]);
}

#[test]
fn fio_finds_its_checksums_in_single_node_mode() {
    let _watchdog = Watchdog::minutes("fio_finds_its_checksums_in_single_node_mode", need::amount(15, 90));
    let workspace = Workspace::in_mode(Mode::Single, "fio-single", need::amount("512M", "4G"), &["fio"]);
    fio_across_a_remount(&workspace, "libaio", &["--direct=1", "--iodepth=16"]);
    fio_across_a_remount(&workspace, "psync", &["--direct=0", "--fsync=50"]);
}

//! Each step of the cache coherence protocol is needed: a scenario that passes shows stale data without it.
//!
//! `LUNFS_MUTANT` switches steps off in a daemon with debug assertions (`fuse-mount/src/mutants.rs`).
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;
use std::time::Duration;

use lunfs_tests::coherence::counter::{Change, Sides, check_counter};
use lunfs_tests::command::until;
use lunfs_tests::mapping::Mapping;
use lunfs_tests::mount::Mount;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::rng::seed;
use lunfs_tests::watchdog::Watchdog;
use lunfs_tests::{aio, need};
use rustix::fs::{Mode, OFlags};

/// A stale entry may expire before a scenario reads it, so detecting a mutant on a real mount is a search. Only the
/// soak does that. The mount simulation has a witness for each of these mutants.
fn search_length() -> u64 {
    need::amounts(0, 60, 60)
}

/// Among the switches, this selects the I/O path of kernels that cannot map a direct open.
const OLD_KERNEL: &str = "OldKernel";
const SLOW_OLD_KERNEL: &str = "OldKernel,SlowWriteThrough";

fn remount(nodes: &mut Mounts, node: usize, switches: &str) {
    let wrapper = nodes.path("lunfs");
    let path = if switches.contains(OLD_KERNEL) { "LUNFS_FUSE_MINOR=38" } else { "" };
    let script = format!("#!/bin/sh\n{path} LUNFS_MUTANT={switches} exec '{}' \"$@\"\n", need::lunfs().display());
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    nodes.mounts.remove(node).umount();
    nodes.mounts.insert(node, Mount::foreground_of(&wrapper, nodes.volume(), &nodes.dir(node), "rw"));
}

/// Two nodes, of which node 0 runs with `switches`.
fn nodes_with(switches: &str) -> Option<Mounts> {
    // `--full` mounts a release build.
    if need::full() || !cfg!(debug_assertions) {
        need::skip("needs a daemon with debug assertions");
    }
    need::tools(&["python3"]);
    let mut nodes = Mounts::sized("cache-protocol", 2, "256M")?;
    remount(&mut nodes, 0, switches);
    Some(nodes)
}

fn is_stale(nodes: &Mounts, scenario: &str) -> bool {
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("cache_protocol/steps.py"), scenario]).args([nodes.dir(0), nodes.dir(1)]);
    python.env("LUNFS_BIN", need::lunfs());
    match python.arg(nodes.mounts[0].pid().unwrap().to_string()).status().unwrap().code() {
        Some(0) => false,
        Some(3) => true,
        Some(4) if need::linux() < (5, 14) => need::skip("needs Linux 5.14 for shared mappings"),
        other => panic!("the scenario {scenario} failed with {other:?}"),
    }
}

/// `scenario` passes with the switches `base`, and in the soak fails with each of `mutants` in addition.
fn assert_needed(scenario: &'static str, base: &str, mutants: &[&str]) {
    let _watchdog = Watchdog::minutes(scenario, 5);
    let Some(mut nodes) = nodes_with(base) else { return };
    assert!(!is_stale(&nodes, scenario));
    for mutant in mutants.iter().filter(|_| search_length() > 0) {
        remount(&mut nodes, 0, &format!("{base},{mutant},IgnoreInvariants"));
        assert!((0..search_length()).any(|_| is_stale(&nodes, scenario)), "{mutant} is not detected");
    }
    nodes.end();
}

#[test]
fn a_demotion_invalidates_attributes() {
    assert_needed("attributes", "", &["KeepAttributes"]);
}

#[test]
fn a_demotion_invalidates_pages() {
    assert_needed("pages", "", &["KeepPages"]);
}

#[test]
fn the_barrier_invalidates_a_removed_name() {
    assert_needed("removed", "", &["SkipDirectoryBarrier", "TrustPositiveDentries"]);
}

#[test]
fn the_barrier_invalidates_a_created_name() {
    assert_needed("created", "", &["TrustNegativeDentries"]);
}

#[test]
fn the_barrier_follows_a_local_rename() {
    assert_needed("renamed", "", &["LoseRenamedRecord"]);
}

#[test]
fn concurrent_renames_to_one_name_have_one_winner() {
    assert_needed("rename_race", "", &[]);
    assert_needed("directory_race", "", &[]);
}

#[test]
fn the_barrier_drops_names_while_the_directory_is_locked() {
    assert_needed("locked_directory", "SlowTruncation", &["SkipForcedLookups"]);
    assert_needed("locked_root", "SlowTruncation", &[]);
}

#[test]
fn the_barrier_drops_names_in_whichever_kernel_function_a_caller_is_blocked() {
    assert_needed("blocked_elsewhere", "SlowTruncation", &[]);
}

#[test]
fn the_barrier_lets_the_holder_of_the_directory_pass() {
    let _watchdog = Watchdog::minutes("a directory that two nodes change", 5);
    let Some(nodes) = nodes_with("") else { return };
    assert!(!is_stale(&nodes, "sessions"));
    assert_eq!(nodes.mounts[0].log().lines().find(|line| line.contains("cached names")), None);
    nodes.end();
}

#[test]
fn the_holder_of_a_directory_passes_however_many_names_have_changed() {
    let _watchdog = Watchdog::minutes("many changed names", 5);
    let Some(nodes) = nodes_with("SlowTruncation") else { return };
    assert!(!is_stale(&nodes, "many_names"));
    assert!(!is_stale(&nodes, "many_open_names"));
    assert_eq!(nodes.mounts[0].log().lines().find(|line| line.contains("cannot drop the cached names")), None);
    nodes.end();
}

#[test]
fn a_write_through_of_zeroes_succeeds_after_a_truncation() {
    assert_needed("zeroes_after_truncation", OLD_KERNEL, &[]);
}

#[test]
fn a_mapped_tail_keeps_the_append_of_a_peer() {
    assert_needed("appended", "", &[]);
    assert_needed("appended", "CacheReadWrite", &[]);
}

#[test]
fn a_listing_is_invalidated_although_the_mtime_is_restored() {
    assert_needed("listing", "", &["KeepReaddirCache"]);
}

#[test]
fn a_request_that_bypasses_the_page_cache_invalidates_its_pages() {
    assert_needed("bypassed", "", &["KeepOverwrittenPages"]);
}

#[test]
fn a_demotion_invalidates_the_pages_of_a_write_through() {
    assert_needed("written", OLD_KERNEL, &["LoseWrittenPages"]);
}

#[test]
fn a_write_through_invalidates_refilled_pages() {
    assert_needed("refilled", SLOW_OLD_KERNEL, &["KeepRefilledPages"]);
}

#[test]
fn a_write_through_does_not_wait_for_the_page_that_its_writer_holds() {
    assert_needed("locked_page", OLD_KERNEL, &[]);
}

#[test]
fn a_write_through_that_fails_keeps_the_stores_to_its_pages() {
    let _watchdog = Watchdog::minutes("a failed write-through", 5);
    let Some(mut nodes) = nodes_with(OLD_KERNEL) else { return };
    assert!(!is_stale(&nodes, "failed_write"));
    // The only witness of this mutant. Later kernels are not known to read a dirty page again.
    if need::running_linux() < (6, 2) {
        remount(&mut nodes, 0, &format!("{OLD_KERNEL},RereadFailedWrite"));
        assert!(is_stale(&nodes, "failed_write"));
    }
    nodes.end();
}

#[test]
fn a_direct_read_into_a_mapping_reaches_its_file() {
    assert_needed("read_into_mapping", "", &["IgnoreReadDestination"]);
}

#[test]
fn a_direct_read_sees_the_stores_to_a_mapping() {
    assert_needed("direct_read", "", &[]);
}

#[test]
fn stores_to_a_mapping_survive_a_resize_during_a_demotion() {
    let mutants: &[_] = if need::running_linux() >= (6, 16) { &[] } else { &["SkipHeldWriteback"] };
    assert_needed("resized", "SlowTruncation", mutants);
}

#[test]
fn the_sticky_bit_protects_a_file_that_a_peer_has_just_replaced() {
    assert_needed("sticky", SLOW_OLD_KERNEL, &[]);
}

#[test]
fn msync_makes_the_new_mtime_durable() {
    let _watchdog = Watchdog::minutes("the mtime after msync", 5);
    assert_ne!(nodes_with("").map(|nodes| is_stale(&nodes, "mapped_mtime")), Some(true));
}

#[test]
fn a_file_with_a_blocked_writer_stays_readable_on_a_frozen_volume() {
    assert_needed("frozen", "", &[]);
    assert_needed("frozen", OLD_KERNEL, &[]);
}

/// With that switch, the daemon refuses the zeroes of each write whose buffer it cannot read.
#[test]
fn the_zeroes_of_a_write_and_of_aio_are_checked_in_the_writers_buffer() {
    need::linux_at_least((5, 14), "shared mappings");
    let _watchdog = Watchdog::minutes("the writer's buffer", 5);
    let Some(nodes) = nodes_with(&format!("{OLD_KERNEL},KeepZeroings")) else { return };
    let data = [vec![255; 3900], vec![0; 96]].concat();
    for name in ["pwrite", "aio"] {
        let file = File::create_new(nodes.dir(0).join(name)).unwrap();
        file.write_all_at(&[1; 100], 0).unwrap();
        Mapping::shared(&file, 100).write(0, &[2]);
        let written = match name {
            "aio" => aio::write(&file, &[(100, &data)], || ()).remove(0),
            _ => file.write_at(&data, 100),
        };
        assert_eq!(written.unwrap(), data.len(), "{name}");
        assert_eq!(std::fs::read(nodes.dir(1).join(name)).unwrap()[100..], data, "{name}");
    }
    nodes.end();
}

#[test]
fn an_open_that_an_old_kernel_cannot_map_is_logged() {
    let _watchdog = Watchdog::minutes("the log of refused mappings", 5);
    for (flag, cause) in [(OFlags::APPEND, "open with O_APPEND"), (OFlags::DIRECT, "open with O_DIRECT")] {
        let Some(nodes) = nodes_with(OLD_KERNEL) else { return };
        drop(rustix::fs::open(nodes.dir(0).join("file"), OFlags::CREATE | OFlags::RDWR | flag, Mode::RWXU).unwrap());
        let is_logged = || nodes.mounts[0].log().contains(cause);
        until("the daemon has logged the cause", Duration::from_secs(30), is_logged);
        nodes.end();
    }
}

#[test]
fn the_guardian_invalidates_attributes_before_a_peer_takes_over() {
    let _watchdog = Watchdog::minutes("the guardian's invalidation", 10);
    let is_stale_with = |switches| nodes_with(switches).map(|nodes| is_stale(&nodes, "killed"));
    assert_ne!(is_stale_with(""), Some(true));
    // These attributes have the long timeout, so the mutant needs no search.
    assert_ne!(is_stale_with("GuardianKeepsAttributes"), Some(false));
}

#[test]
fn the_guardian_of_a_single_mount_invalidates_its_caches() {
    let _watchdog = Watchdog::minutes("the guardian of a single mount", 5);
    let Some(mut nodes) = Mounts::new("cache-protocol-single", 1) else { return };
    nodes.mounts.remove(0).umount();
    let (mount, path) = (nodes.mount_with(0, "single"), nodes.dir(0).join("file"));
    std::fs::write(&path, "old").unwrap();
    let file = File::open(&path).unwrap();
    let is_served = || file.read_at(&mut [0], 0).is_ok() || file.metadata().is_ok() || path.exists();
    assert!(is_served());
    mount.kill();
    until("the dead mount serves nothing", Duration::from_secs(60), || !is_served());
    drop(file);
    nodes.mounts.push(nodes.mount(0));
    nodes.end();
}

#[test]
fn the_counter_check_passes_with_write_through() {
    let _watchdog = Watchdog::minutes("the counter check with write-through", 10);
    let Some(mut nodes) = nodes_with(OLD_KERNEL) else { return };
    remount(&mut nodes, 1, OLD_KERNEL);
    let watch = nodes.watch();
    let (sides, seed) = (Sides { writer: &nodes.dir(0), readers: &nodes.dir(1) }, seed());
    println!("LUNFS_SEED={seed}");
    for change in [Change::OverwriteReadWrite, Change::Append, Change::Truncate, Change::Mapping] {
        let report = check_counter(sides, change, Duration::from_secs(need::amount(1, 50)), seed);
        assert!(report.unwrap_or_else(|error| panic!("{error}")).changes > 0);
    }
    drop(watch);
    nodes.end();
}

/// The daemon must see a caller's system call to give two racing renames one winner.
#[test]
fn a_daemon_refuses_callers_outside_its_pid_namespace() {
    let _watchdog = Watchdog::minutes("callers outside the daemon's container", 3);
    need::tools(&["unshare"]);
    let Some(mut nodes) = Mounts::new("cache-protocol-hidden", 2) else { return };
    let wrapper = nodes.path("lunfs");
    let script = format!("#!/bin/sh\nexec unshare --pid --kill-child '{}' \"$@\"\n", need::lunfs().display());
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    nodes.mounts.remove(0).umount();
    nodes.mounts.insert(0, Mount::foreground_of(&wrapper, nodes.volume(), &nodes.dir(0), "rw"));
    assert_eq!(File::create(nodes.dir(0).join("file")).unwrap_err().raw_os_error(), Some(libc::EPERM));
    until("the log names the cause", Duration::from_secs(30), || nodes.mounts[0].log().contains("PID namespace"));
    nodes.end();
}

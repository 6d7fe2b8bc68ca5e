//! sync(2), syncfs(2), `lunfs sync` and the idle commit make changes survive the death of the daemon.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)] // A failed check panics.

use lunfs_tests::command::bash;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{LoopDevice, Volume, binary_named};
use lunfs_tests::watchdog::Watchdog;

/// Shell functions for the scenarios. The periodic commit is off, so only the call under test can save the data.
const PRELUDE: &str = include_str!("durable_sync/prelude.sh");

/// Runs `script` in mount and PID namespaces of its own, then checks the volume.
fn scenario(name: &'static str, script: &str) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "losetup", "unshare", "setarch", "findmnt", "python3"]);
    let _watchdog = Watchdog::minutes(name, 10);
    let scratch = Scratch::new(name);
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8M"]);
    let device = LoopDevice::attach(volume.image(), &["--direct-io=on"]);
    let (script, lunfs) = (format!("{PRELUDE}{script}"), binary_named("lunfs"));
    let arguments = [script.as_ref(), scratch.dir(), volume.image(), device.path(), lunfs.parent().unwrap()];
    bash(r#"unshare -m -p -f --mount-proc --kill-child bash -euo pipefail -c "$1" bash "${@:2}""#, arguments).ok();
    drop(device);
    volume.assert_clean();
}

/// The same for a scenario that needs a kernel which sends SYNCFS.
fn syncfs_scenario(name: &'static str, script: &str) {
    if need::linux() < (6, 18) {
        println!("not run: SYNCFS needs Linux 6.18");
        return;
    }
    scenario(name, script);
}

#[test]
fn syncfs_is_durable_on_a_device_also_after_a_remount_beside_the_dead_superblock() {
    syncfs_scenario(
        "syncfs-device",
        r#"
        node a "$device"
        listed_as a fuseblk.lunfs "$device"
        test "$(mountpoint -d a)" = "$(mountpoint -x "$device")"
        fill a/first; sync -f a
        exec 7< a/first/1
        crash a
        intact a/first
        listed_as a fuseblk.lunfs "$device"
        fill a/second; sync -f a
        crash a
        intact a/second
        exec 7<&-
        umount.lunfs a
        "#,
    );
}

#[test]
fn syncfs_is_durable_for_a_second_node_on_the_same_device() {
    syncfs_scenario(
        "syncfs-peer",
        r#"
        node a "$device"; node b "$device"
        test "$(mountpoint -d a)" != "$(mountpoint -d b)"
        fill b/files; sync -f b
        crash b
        intact a/files
        umount.lunfs a; umount.lunfs b
        "#,
    );
}

#[test]
fn syncfs_is_durable_on_an_image_file_and_no_loop_device_stays() {
    syncfs_scenario(
        "syncfs-image",
        r#"
        node a "$image"
        listed_as a fuseblk.lunfs "$image"
        fill a/files; sync -f a
        crash a
        intact a/files
        loop=/sys/dev/block/$(mountpoint -d a); generation=$(cat "$loop/diskseq")
        umount.lunfs a
        detached() { test "$(cat "$loop/diskseq")" != "$generation"; }
        eventually detached
        "#,
    );
}

#[test]
fn lunfs_sync_is_durable_and_includes_dirty_mmap_pages() {
    if need::linux() < (5, 14) {
        println!("not run: shared mappings need Linux 5.14");
        return;
    }
    scenario("lunfs-sync", include_str!("durable_sync/lunfs_sync.sh"));
}

#[test]
fn lunfs_sync_fails_without_a_live_mount() {
    scenario(
        "lunfs-sync-status",
        r#"
        refused() { local status=0; lunfs sync "$1" 2> said || status=$?; test $status = 1; grep -q "$2" said; }
        mkdir a
        refused a "no lunfs volume is mounted"
        refused "$device" "no lunfs volume is mounted"
        refused missing missing
        mount.lunfs "$image" "$PWD/a" -o single
        mkdir a/sub; lunfs sync a/sub
        lunfs sync a --json | grep -q '"synced"'
        pid=$(daemon a); kill -KILL "$pid"
        eventually test ! -e "/proc/$pid/fd/0"
        eventually refused a "is not running"
        mount.lunfs "$image" "$PWD/a" -o single
        umount.lunfs a
        "#,
    );
}

#[test]
fn lunfs_sync_waits_for_a_restart() {
    scenario(
        "lunfs-sync-restart",
        r#"
        node a "$image"
        (until test -e done; do echo text > a/file; lunfs sync "$PWD/a"; done) &
        for round in 1 2 3; do lunfs restart a; done
        touch done; wait $!
        umount.lunfs a
        "#,
    );
}

#[test]
fn an_idle_node_commits_if_the_kernel_sends_no_syncfs() {
    scenario(
        "idle-commit",
        r#"
        old_kernel_node a "$image"
        listed_as a fuse.lunfs "$image"
        fill a/files
        mkdir a/last-change-of-this-test
        # The name reaches the disk only with the commit that contains it.
        eventually grep -q last-change-of-this-test "$image"
        # A second commit starts only when the first is complete.
        mkdir a/one-more-change-of-this-test
        eventually grep -q one-more-change-of-this-test "$image"
        crash a
        intact a/files
        umount.lunfs a
        "#,
    );
}

#[test]
fn removed_files_count_as_free_after_a_sync_on_every_node() {
    scenario(
        "free-space",
        r#"
        node a "$image"; node b "$image"
        before=$(free a)
        for round in 1 2 3; do
            head -c 100M /dev/zero > a/big; lunfs sync a
            test "$(free b)" -lt $((before - 25000))
            now=$(python3 -c 'import ctypes, os
root = os.open("a", 0); os.unlink("a/big"); os.fsync(root); ctypes.CDLL(None).syncfs(root)
print(os.statvfs("a").f_bavail)')
            test "$now" -ge $((before - 10))
            lunfs sync a
            test "$(free b)" -ge $((before - 10))
        done
        umount.lunfs a; umount.lunfs b
        "#,
    );
}

#[test]
fn death_recovery_and_takeover_are_logged_at_the_default_level() {
    scenario(
        "death-log",
        r#"
        unset LUNFS_LOG
        node a "$image"
        fill a/files; lunfs sync a
        crash a
        for line in "daemon died" "replayed" "new daemon has taken over"; do eventually grep -q "$line" log; done
        umount.lunfs a
        "#,
    );
}

/// The kernel unmounts when the namespace's last process exits, and on `fuseblk` waits for that process to reply.
#[test]
fn a_killed_daemon_exits_although_it_is_the_last_process_of_its_mount_namespace() {
    scenario(
        "last-in-namespace",
        r#"
        mkdir a
        pid=$(unshare -m bash -c "mount.lunfs $device $PWD/a -o single; $(declare -f daemon); daemon a")
        kill -KILL "$pid"
        exited() { ! grep -qs '^State:.[^Z]' "/proc/$pid"/task/*/status; }
        eventually exited
        mount.lunfs "$device" "$PWD/a" -o single
        umount.lunfs a
        "#,
    );
}

/// In this namespace, sysfs shows the device as a write-through map on a SCSI path that has a write cache.
#[test]
fn nothing_writes_to_a_device_that_drops_flushes() {
    scenario(
        "drops-flushes",
        r#"
        sysfs=/sys/block/${device##*/}
        mkdir -p slaves sdmock/queue; ln -s "$PWD/sdmock" slaves/; mount --bind slaves "$sysfs/slaves"
        echo "write back" > sdmock/queue/write_cache
        echo "write through" > mode; mount --bind mode "$sysfs/queue/write_cache"
        mkdir a; before=$(cksum < "$image")
        for words in "mount $device a" "mount -o ro $device a" "mount -o ro,single $device a" "fsck -fy $device" \
            "label $device new" "journals $device add" "evict $device a --confirm-dead" "mkfs -f $device"; do
            if lunfs $words > said 2>&1; then false; fi
            grep -q "does not flush it.*multipath -r" said
        done
        lunfs fsck -n "$device"
        mount.lunfs "$device" "$PWD/a" -o single,norecovery
        umount.lunfs a
        test "$before" = "$(cksum < "$image")"

        # A new daemon waits until the device is repaired.
        echo "write back" > mode
        node a "$device"
        fill a/files; lunfs sync a
        echo "write through" > mode
        pid=$(daemon a); kill -KILL "$pid"
        explained() { lunfs status a > said 2>&1 || true; grep -q "cannot open for writing.*does not flush it" said; }
        eventually explained
        echo "write back" > mode
        eventually replaced a "$pid"
        intact a/files
        umount.lunfs a
        "#,
    );
}

#[test]
fn sync_of_the_whole_machine_includes_dirty_mmap_pages() {
    if std::env::var_os("LUNFS_IN_GUEST").is_none() {
        need::skip("needs a guest, because sync(2) would disturb other tests");
    }
    need::linux_at_least((6, 18), "SYNCFS");
    scenario("sync-mapped", include_str!("durable_sync/sync_mapped.sh"));
}

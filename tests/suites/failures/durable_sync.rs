//! sync(2), syncfs(2), umount(2) and `lunfs sync` make changes survive the death of the daemon.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

mod safeguards;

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
    need::tools(&["fsck.gfs2", "losetup", "unshare", "findmnt", "python3", "blkid", "pgrep"]);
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

#[test]
fn syncfs_is_durable_on_a_device_also_after_a_remount_beside_the_dead_superblock() {
    scenario(
        "syncfs-device",
        r#"
        node a "$device"
        listed_as a fuseblk.lunfs "$device"
        has_served_anchor || test "$(mountpoint -d a)" = "$(mountpoint -x "$device")"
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
    scenario(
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
    scenario(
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
fn syncfs_is_durable_without_the_request_also_after_a_restart_and_a_crash() {
    scenario(
        "served-anchor",
        r#"
        old_kernel_node a "$device"
        has_served_anchor; [[ $(lunfs status a) != *"commits each change"* ]]
        fill a/first; sync -f a; crash a; intact a/first
        fill a/second; sync -f a; crash a; intact a/second
        lunfs restart a
        fill a/third; sync -f a; crash a; intact a/third
        umount.lunfs a
        has_exited() { ! has_served_anchor; }; eventually has_exited
        "#,
    );
}

/// NFS-Ganesha builds its file handles from the UUID of the device behind `st_dev`.
#[test]
fn a_served_anchor_makes_single_and_services_durable_and_shows_the_uuid_of_the_volume() {
    scenario(
        "anchor-uuid",
        r#"
        uuid=$(blkid -p -s UUID -o value "$device")
        for option in single services; do
            options=,$option old_kernel_node a "$device"
            test "$(anchor a)" != "$device"
            test "$(blkid -c /dev/null -s UUID -o value "$(anchor a)")" = "$uuid"
            store_and_sync a/mapped-$option "$(daemon a)"
            if test $option = single; then eventually old_kernel_node a "$device"; fi
            test "$(tr -cd x < a/mapped-$option | wc -c)" = 32768
            umount.lunfs a
        done
        "#,
    );
}

#[test]
fn without_the_request_syncfs_fails_from_the_kill_of_its_daemon_until_the_loss_is_cleared() {
    scenario(
        "anchor-killed-daemon",
        r#"
        options=,dead_after=120 old_kernel_node a "$image"
        # After the first refusal, the kernel sends no SYNCFS.
        sync -f a; fill a/files; pid=$(daemon a)
        python3 -c 'import ctypes, os, signal, sys
root = os.open("a", 0); os.kill(int(sys.argv[1]), signal.SIGSTOP)
sys.exit(ctypes.CDLL(None).syncfs(root) == 0)' "$pid" &
        eventually grep -q '^State:.D' /proc/$!/status
        kill -KILL "$pid"; wait $!
        eventually replaced a "$pid"
        if sync -f a; then false; fi
        # As for periodic writeback, no program takes the error of this write.
        python3 -c 'import ctypes, os, sys, time
anchor, zero = os.open(sys.argv[1], 0), ctypes.c_long(0)
assert ctypes.CDLL(None).sync_file_range(anchor, zero, zero, 2) == 0
while open(sys.argv[2]).read().split() != ["0", "0"]: time.sleep(0.01)' "$(anchor a)" "/sys/dev/block/$(mountpoint -d a)/inflight"
        lunfs clear a; sync -f a
        umount.lunfs a
        "#,
    );
}

#[test]
fn a_mount_that_sync_does_not_reach_commits_each_change_and_says_so() {
    scenario(
        "commit-each-change",
        r#"
        says_so() { [[ $(lunfs status a) = *"commits each change"* ]]; }
        old_kernel_node a "$image"
        fill a/earlier
        kill -KILL "$(anchor_server)"; eventually says_so
        fill a/later; crash a; intact a/earlier; intact a/later
        says_so; fill a/inherited; crash a; intact a/inherited
        umount.lunfs a
        mount --bind /dev/null /dev/loop-control
        node a "$image"; listed_as a fuse.lunfs "$image"; says_so
        fill a/unanchored; crash a; intact a/unanchored
        umount.lunfs a
        "#,
    );
}

#[test]
fn a_new_daemon_that_its_anchor_cannot_reach_commits_each_change() {
    scenario(
        "anchor-no-socket",
        r#"
        unset XDG_RUNTIME_DIR
        old_kernel_node a "$image"; lunfs sync a; pid=$(daemon a)
        socket=/run/lunfs/$(mountpoint -d a).sock
        rm "$socket"; mkdir "$socket"
        kill -KILL "$pid"; eventually grep -q "because its daemon has no control socket" log
        fill a/files
        rmdir "$socket"; crash a; intact a/files
        umount.lunfs a
        "#,
    );
}

#[test]
fn an_unmount_is_durable_without_the_helper_and_beside_a_bind_mount() {
    scenario(
        "umount",
        r#"
        node a "$image"; mkdir b; mount --bind a b
        fill a/bound; umount.lunfs a; crash b; intact b/bound
        umount.lunfs b
        old_kernel_node a "$image"; fill a/last
        python3 -c 'import contextlib, ctypes, os, sys
os.mkdir("a/latest"); assert ctypes.CDLL(None).umount2(b"a", 0) == 0
with contextlib.suppress(ProcessLookupError): os.kill(int(sys.argv[1]), 9)' "$(daemon a)"
        eventually node a "$image"; intact a/last; test -d a/latest
        umount.lunfs a
        "#,
    );
}

#[test]
fn the_device_stays_busy_between_daemons_and_is_free_after_the_unmount() {
    scenario(
        "claimed",
        r#"
        is_free() { python3 -c 'import os, sys; os.open(sys.argv[1], os.O_EXCL)' "$device"; }
        old_kernel_node a "$device"
        python3 -c 'import contextlib, os, sys, time
while not os.path.exists("done"):
    with contextlib.suppress(OSError):
        os.open(sys.argv[1], os.O_EXCL); sys.exit("the device was free")
    open("probing", "w"); time.sleep(0.002)' "$device" &
        eventually test -e probing
        lunfs restart a; crash a; lunfs restart a
        touch done; wait $!
        umount.lunfs a; is_free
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
    scenario("sync-mapped", include_str!("durable_sync/sync_mapped.sh"));
}

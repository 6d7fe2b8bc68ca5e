//! A first mount fails on a host that denies it a guardian, a record, a control socket or the search for copies.

use lunfs_tests::need;

use super::scenario;

/// `refused DEVICE TEXT` expects a mount to fail with TEXT, and to leave no mount, process or dirty journal.
const REFUSED: &str = r#"
    refused() {
        local status=0; node a "$1" 2> said || status=$?
        cat said; test $status = 32; grep -q "$2" said
        if mountpoint -q a; then false; fi
        has_ended() { ! pgrep 'lunfs'; }; eventually has_ended
        fsck.gfs2 -n "$1" 2> said; test ! -s said
    }
"#;

#[test]
fn a_first_mount_needs_its_record_and_socket_and_a_successor_does_not() {
    let script = r#"
        unset XDG_RUNTIME_DIR
        mkdir /run/lunfs; mount -t tmpfs -o size=64k full /run/lunfs
        cat /dev/zero > /run/lunfs/ballast || true
        for options in "" ,single; do refused "$image" "cannot write its record.*No space left"; done
        options=,single,ro node a "$image"; umount.lunfs a; eventually has_ended
        options=

        # The path of a socket has at most 107 bytes.
        mount -o remount,ro /run/lunfs
        XDG_RUNTIME_DIR=$PWD/$(printf %0100d 0) refused "$image" "cannot create its control socket"

        mount -o remount,rw /run/lunfs; rm /run/lunfs/ballast
        node a "$image"; fill a/files; lunfs sync a; pid=$(daemon a)
        mount -t tmpfs -o ro hidden /run/lunfs
        kill -KILL "$pid"; eventually grep -q "cannot write its record.*the mount continues" log
        intact a/files; fill a/later
        umount.lunfs a; eventually has_ended
    "#;
    scenario("needs-record", &format!("{REFUSED}{script}"));
}

#[test]
fn a_first_mount_needs_a_guardian_that_starts_and_can_abort_the_connection() {
    need::tools(&["cc"]);
    let script = r#"
        cc -shared -fPIC -o exit.so -x c - <<< '#include <string.h>
            #include <unistd.h>
            __attribute__((constructor)) static void start(int count, char **words) {
                while (count--) if (!strcmp(words[count], "--guard") && !access("/run/denied", F_OK)) _exit(2);
            }'
        touch /run/denied
        LD_PRELOAD=$PWD/exit.so refused "$image" "guardian process does not start.*exit status: 2"

        # A replacement that exits at once does not count as a guardian.
        rm /run/denied; LD_PRELOAD=$PWD/exit.so node a "$image"; touch /run/denied
        kill -KILL "$(pgrep -f '^mount.lunfs .* --guard')"
        says_so() { [[ $(lunfs status a) = *"no guardian"* ]]; }; eventually says_so
        umount.lunfs a

        mount -t tmpfs hidden /sys/fs/fuse
        refused "$image" "mount -t fusectl"
    "#;
    scenario("needs-guardian", &format!("{REFUSED}{script}"));
}

#[test]
fn a_first_mount_of_a_device_needs_a_working_blkid_and_a_successor_does_not() {
    let script = r#"
        truncate -s 256M other.img; other=$(losetup --find --show other.img)
        exec 7< "$other"; losetup --detach "$other"
        mkdir stubs; PATH=$PWD/stubs:$PATH
        # The stubs stand for a blkid that cannot run, and for BusyBox's.
        for status in 127 0; do
            printf '#!/bin/sh\nexit %s\n' $status > stubs/blkid; chmod +x stubs/blkid
            refused "$device" "Install the blkid of util-linux"
        done
        mv stubs/blkid .; node a "$device"; mv blkid stubs
        crash a; umount.lunfs a
    "#;
    scenario("needs-blkid", &format!("{REFUSED}{script}"));
}

/// The kernel never writes the pages of a ramfs to swap.
#[test]
fn the_requests_that_wait_for_a_new_daemon_are_in_a_ramfs() {
    let script = r#"
        node a "$image"
        for _ in first successor; do
            for name in ledger spill; do
                file=$(find "/proc/$(daemon a)/fd" -lname "*lunfs-$name*" -print -quit)
                test "$(stat -f -c %T "$file")" = ramfs
            done
            crash a
        done
        umount.lunfs a
    "#;
    scenario("unswappable", script);
}

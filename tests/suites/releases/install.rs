//! Tests `lunfs install`, and then mount(8), umount(8) and fstab. Each test runs in a private mount namespace over
//! copies of the system's directories, so the host does not change.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)] // A failed check panics.

use lunfs_tests::installed::in_a_copy_of_the_system;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::watchdog::Watchdog;

fn needs() -> Watchdog {
    need::root_and_fuse();
    need::tools(&["unshare", "mount", "umount", "fsck.gfs2", "pgrep"]);
    Watchdog::minutes("install", 5)
}

#[test]
fn mount_umount_and_fstab_work_after_install() {
    let _watchdog = needs();
    let scratch = Scratch::new("install");
    in_a_copy_of_the_system(
        &scratch,
        r#"
        "$lunfs" install --prefix "$here/prefix"
        for name in mkfs.lunfs mount.lunfs mount.fuse.lunfs mount.fuseblk.lunfs umount.lunfs umount.fuse.lunfs umount.fuseblk.lunfs; do
            test "$(realpath "/sbin/$name")" = "$here/prefix/sbin/lunfs"
        done
        mkfs.lunfs -q -j 1 -J 8M -L things volume.img 300M

        # mount(8) and umount(8), which returns when the image is clean: at once, without a wait.
        for round in 1 2 3; do
            mount -t lunfs -o single volume.img mnt
            findmnt -n -o FSTYPE,SOURCE mnt
            cp -a /usr/share/doc/bash "mnt/$round"
            dd if=/dev/zero of=mnt/big$round bs=1M count=30 status=none
            umount mnt
            fsck.gfs2 -n volume.img > said 2> complaints || { cat said complaints; exit 1; }
            test ! -s complaints || { cat complaints; exit 1; }
        done

        # A line of fstab, by path.
        echo "$here/volume.img $here/mnt lunfs single,noatime,nofail,_netdev 0 0" > fstab
        mount --fstab fstab "$here/mnt"
        test -d mnt/1 -a -d mnt/3
        diff -r /usr/share/doc/bash mnt/2
        umount "$here/mnt"
        fsck.gfs2 -n volume.img > said 2> complaints
        test ! -s complaints

        # By label, on a loop device.
        loop=$(losetup --find --show volume.img); blockdev --setrw "$loop"
        mount -t lunfs -o single LABEL=things mnt
        test -d mnt/1
        umount mnt
        # Detached, lazily: what is open stays usable, and the daemon ends when it is closed.
        mount -t lunfs -o single "$loop" mnt
        exec 7> mnt/open
        umount -l mnt
        echo late >&7
        exec 7>&-
        losetup -d "$loop"
        while losetup --associated volume.img | grep .; do sleep 0.02; done
        mount -t lunfs -o single volume.img mnt
        test "$(cat mnt/open)" = late
        umount mnt

        "$lunfs" install --prefix "$here/prefix" --uninstall
        test ! -e /sbin/mount.lunfs -a ! -e "$here/prefix/sbin/lunfs"
        find prefix -type f | { ! grep . ; }
        "#,
    )
    .ok();
}

#[test]
fn the_generator_completes_the_shared_lines_of_fstab() {
    let _watchdog = needs();
    need::tools(&["findmnt"]);
    let scratch = Scratch::new("install-generator");
    in_a_copy_of_the_system(
        &scratch,
        r#"
        "$lunfs" install --prefix "$here/odd prefix"
        cat > fstab <<END
            LABEL=short /my\040data lunfs _netdev 0 2
            LABEL=long /long lunfs _netdev,noauto,x-systemd.mount-timeout=5 0 2
            LABEL=single /single lunfs single 0 2
            LABEL=other /other ext4 _netdev 0 2
END
        mkdir units
        LIBMOUNT_FSTAB=fstab "odd prefix/lib/systemd/system-generators/lunfs" units early late
        cd units
        grep -x TimeoutSec=900 'my\x20data.mount.d'/*.conf
        grep -x After=watchdog-mux.service 'my\x20data.mount.d'/*.conf
        grep -x JobRunningTimeoutSec=900 'dev-disk-by\x2dlabel-short.device.d'/*.conf
        grep -F "ExecStart=\"$here/odd prefix/sbin/lunfs\"" 'dev-disk-by\x2dlabel-short.device.wants'/*.service
        # The options of a line prevail.
        test "$(grep -c TimeoutSec long.mount.d/*.conf)" = 0
        test "$(readlink lunfs-boot-disks/*)" = /dev/disk/by-label/short
        test -z "$(find . -name '*single*' -o -name '*other*')"
        "#,
    )
    .ok();
}

#[test]
fn the_mount_table_shows_the_link_from_fstab_and_commands_follow_the_daemon() {
    let _watchdog = needs();
    need::tools(&["findmnt", "losetup"]);
    let scratch = Scratch::new("install-link");
    in_a_copy_of_the_system(
        &scratch,
        r#"
        "$lunfs" install --prefix "$here/prefix"
        mkfs.lunfs -q -j 2 -J 8M volume.img 300M
        loop=$(losetup --find --show volume.img); blockdev --setrw "$loop"
        link=/dev/lunfstest-${loop#/dev/}
        trap 'umount -l mnt || true; rm -f "$link"; losetup -d "$loop"' EXIT
        ln -sf "$loop" "$link"
        export LIBMOUNT_FSTAB=$here/fstab
        echo "$link $here/mnt lunfs _netdev 0 2" > fstab
        mount -a; mount -a
        # mount(8) recognizes a fuseblk mount by its device number, and calls the helper for others.
        mount.lunfs "$loop" mnt -o _netdev
        test "$(findmnt --noheadings --output SOURCE mnt)" = "$link"
        findmnt --noheadings --mtab --output OPTIONS mnt | grep _netdev
        # udev moves a link to another disk that has the same label.
        ln -sf /dev/null "$link"
        "$lunfs" sync "$loop"
        if "$lunfs" umount /dev/null; then exit 1; fi
        "$lunfs" umount "$loop"
        test -z "$(findmnt mnt)"
        "#,
    )
    .ok();
}

#[test]
fn umount_reports_a_mount_in_another_namespace() {
    let _watchdog = needs();
    let scratch = Scratch::new("install-namespace");
    in_a_copy_of_the_system(
        &scratch,
        r#"
        "$lunfs" install --prefix "$here/prefix"
        mkfs.lunfs -q -j 1 -J 8M volume.img 300M
        mount -t lunfs -o single volume.img mnt
        mkfifo here go
        unshare --mount --propagation private sh -c 'echo > here; read line < go; cat mnt/late' > late &
        read line < here
        echo late > mnt/late
        umount mnt 2> said
        grep -q 'mounted elsewhere' said
        # The daemon goes on serving the other mount, and ends with it.
        daemon=$(pgrep --exact lunfs)
        echo > go
        wait
        test "$(cat late)" = late
        while test -e "/proc/$daemon"; do sleep 0.01; done
        fsck.gfs2 -n volume.img > said 2> complaints
        test ! -s complaints
        "#,
    )
    .ok();
}

#[test]
fn install_does_not_overwrite_a_foreign_file() {
    let _watchdog = needs();
    let scratch = Scratch::new("install-foreign");
    let outcome = in_a_copy_of_the_system(
        &scratch,
        r#"
        rm -f /usr/sbin/mount.lunfs
        echo 'of somebody else' > /usr/sbin/mount.lunfs
        status=0; "$lunfs" install --prefix "$here/prefix" || status=$?
        grep -q 'of somebody else' /usr/sbin/mount.lunfs
        test $status -ne 0
        "#,
    );
    let outcome = outcome.ok();
    assert!(outcome.stderr.contains("mount.lunfs"), "the message names the file");
}

//! Tests the effects of mount options: `suiddir`, synchronous mounts, `commit=`, `data=writeback`, `norecovery`, atime,
//! remounts, and the flags that go to the kernel.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::mount::{Mount, mount_lunfs};
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::tree::hash_file;
use lunfs_tests::volume::{Kind, LoopDevice, Volume};
use lunfs_tests::watchdog::Watchdog;

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "losetup", "setpriv", "python3", "getfattr"]);
}

fn small(scratch: &Scratch) -> Volume {
    Volume::make(scratch.path("volume.img"), "64M", &["-j", "1", "-J", "8M"])
}

/// The timeout of a step, sized for a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(120);

const BOTH_TRANSPORTS: [&str; 2] = ["single", "single,transport=fuser"];

/// Users 1000 and 2000 create files in a setuid directory of user 2000. Prints which later writes succeed, and the
/// owner and mode of each file.
const SHARE: &str = r#"cd "$1"; chmod 755 .; rm -rf s; mkdir s; chown 2000:2000 s; chmod 4777 s
    as() { setpriv --reuid=$1 --regid=$1 --clear-groups bash -c "umask 022; cd s; $2"; }
    as 1000 'echo late > f; ln -s f link; mkdir d; python3 -c "import os; os.open(\"program\", os.O_CREAT, 0o755)"'
    as 1000 'exec 3> open; rm f; echo late >&3; echo 1 > f'
    as 1000 'echo more >> f' 2> /dev/null && echo 'its maker writes to it again'
    as 2000 'python3 -c "import os; os.open(\"own\", os.O_CREAT, 0o755)"; echo 2 >> f' 2> /dev/null || echo 'its directory has another owner'
    cd s; cat open; stat -c '%n %u:%g %a' d f link own program"#;

#[test]
fn suiddir_gives_new_files_to_the_owner_of_the_directory() {
    needs();
    let _watchdog = Watchdog::minutes("suiddir_gives_new_files_to_the_owner_of_the_directory", 5);
    let inherited =
        "late\nd 2000:1000 4755\nf 2000:1000 644\nlink 2000:1000 777\nown 2000:2000 755\nprogram 2000:1000 644\n";
    let owned_by_creator = "its maker writes to it again\nits directory has another owner\nlate\nd 1000:1000 755\nf 1000:1000 644\n\
                  link 1000:1000 777\nown 2000:2000 755\nprogram 1000:1000 755\n";
    for transport in BOTH_TRANSPORTS {
        let scratch = Scratch::new("suiddir");
        std::fs::set_permissions(scratch.dir(), PermissionsExt::from_mode(0o755)).unwrap();
        let volume = small(&scratch);
        for (option, wanted) in [("suiddir", inherited), ("nosuiddir", owned_by_creator)] {
            let mount = Mount::new(&volume, &scratch.path("mnt"), &format!("{transport},{option}"));
            assert_eq!(bash(SHARE, [mount.dir()]).ok().stdout, wanted, "{transport},{option}");
            mount.umount();
            volume.assert_consistent();
        }
    }
}

/// The changes that `sync` or `dirsync` makes synchronous survive SIGKILL of the daemon. With `async` none does.
#[test]
fn a_synchronous_mount_keeps_acknowledged_changes_after_a_kill() {
    needs();
    let _watchdog = Watchdog::minutes("a_synchronous_mount_keeps_acknowledged_changes_after_a_kill", 10);
    let make = r#"cd "$1"; echo one > f; mkdir d; mv f d/g; : > gone; rm gone; ln d/g h"#;
    let change = r#"cd "$1"; echo two > d/g; chmod 600 h; python3 -c 'import os; os.setxattr("h", "user.a", b"b")'"#;
    let inspect = r#"cd "$1"; find . -mindepth 1 -printf '%p %m\n' | sort; cat d/g 2>/dev/null; getfattr --only-values -n user.a h 2> /dev/null"#;
    for transport in BOTH_TRANSPORTS {
        for (option, wanted) in [
            ("async", ""),
            ("dirsync", "./d 755\n./d/g 644\n./h 644\n"),
            ("sync", "./d 755\n./d/g 600\n./h 600\ntwo\nb"),
        ] {
            // The periodic writeback of a served anchor may commit the changes.
            if option == "async" && need::linux() < (6, 18) {
                continue;
            }
            let scratch = Scratch::new("sync");
            let (volume, dir) = (small(&scratch), scratch.path("mnt"));
            let mount = Mount::foreground(&volume, &dir, &format!("{transport},{option},commit=3600"));
            bash(make, [&dir]).ok();
            bash(change, [&dir]).ok();
            mount.kill();
            let mount = Mount::new(&volume, &dir, "single");
            let found = bash(&format!("set +e; {inspect}; exit 0"), [&dir]).ok().stdout;
            // `dirsync` guarantees only the directory entries.
            let found = match option {
                "dirsync" => found.get(..wanted.len()).unwrap_or(&found).replace(" 600", " 644"),
                _ => found,
            };
            assert_eq!(found, wanted, "{transport},{option}");
            mount.umount();
            volume.assert_consistent();
        }
    }
}

/// Changes become durable without a sync, soon after the `commit=` interval.
#[test]
fn unsynced_changes_become_durable_after_the_commit_interval() {
    needs();
    let _watchdog = Watchdog::minutes("unsynced_changes_become_durable_after_the_commit_interval", 10);
    let scratch = Scratch::new("commit");
    let (volume, dir) = (small(&scratch), scratch.path("mnt"));
    let mount = Mount::foreground(&volume, &dir, "single,commit=1");
    std::fs::write(mount.path("file"), "text").unwrap();
    std::fs::create_dir(mount.path("dir")).unwrap();
    let (copy, copied) = (Volume::existing(scratch.path("copy.img")), scratch.path("copied"));
    until("a copy of the disk has it", Duration::from_secs(60), || {
        std::fs::copy(volume.image(), copy.image()).unwrap();
        let found = Mount::foreground(&copy, &copied, "single");
        let is_there =
            std::fs::read(found.path("file")).is_ok_and(|text| text == b"text") && found.path("dir").is_dir();
        found.umount();
        is_there
    });
    mount.umount();
    volume.assert_consistent();
}

#[test]
fn generic_mount_flags_reach_the_kernel() {
    needs();
    let _watchdog = Watchdog::minutes("generic_mount_flags_reach_the_kernel", 5);
    let scratch = Scratch::new("flags");
    let (volume, dir) = (small(&scratch), scratch.path("mnt"));
    let options = "single,sync,dirsync,lazytime,nosymfollow,nosuid,nodev,noexec,nodiratime,suiddir,data=writeback,errors=withdraw";
    let mount = Mount::new(&volume, &dir, options);
    let shown = bash("grep -F \" $1 \" /proc/self/mounts", [&dir]).ok().stdout;
    for flag in ["rw", "sync", "dirsync", "lazytime", "nosymfollow", "nosuid", "nodev", "noexec", "nodiratime"] {
        assert!(shown.split([' ', ',']).any(|word| word == flag), "{flag} is missing: {shown}");
    }
    bash("cd \"$1\"; echo 1 > f; ln -s f l; ! cat l 2> /dev/null", [&dir]).ok();
    mount.umount();
    let mount = Mount::new(&volume, &dir, "single,lazytime,nolazytime,async");
    let shown = bash("grep -F \" $1 \" /proc/self/mounts", [&dir]).ok().stdout;
    assert!(!shown.contains("sync") && !shown.contains("lazytime"), "{shown}");
    mount.umount();
    volume.assert_consistent();
}

#[test]
fn mount_lists_the_userspace_options() {
    needs();
    let _watchdog = Watchdog::minutes("mount_lists_the_userspace_options", 5);
    let scratch = Scratch::new("utab");
    let (volume, dir) = (small(&scratch), scratch.path("mnt"));
    let mount = Mount::new(&volume, &dir, "single,_netdev,nofail,x-test.of=lunfs,X-gone,noatime");
    // The daemon adds the entry in the background, and the mount does not wait for that.
    let listed = || bash("mount | grep -F \" $1 \"", [&dir]).ok().stdout;
    until("the table has the entry", WAIT_MAX, || listed().contains("uhelper=lunfs"));
    let shown = listed();
    assert!(shown.contains(",_netdev,x-test.of=lunfs") && shown.contains("noatime"), "{shown}");
    assert!(!shown.contains("X-gone") && !shown.contains("nofail"), "{shown}");
    mount.umount();
}

#[test]
fn a_remount_refuses_to_change_fixed_options() {
    needs();
    let _watchdog = Watchdog::minutes("a_remount_refuses_to_change_fixed_options", 5);
    let scratch = Scratch::new("settled");
    let (volume, dir) = (small(&scratch), scratch.path("mnt"));
    let mount = Mount::new(&volume, &dir, "single,commit=30,dirsync,quota=account");
    for option in [
        "commit=5",
        "cache=64M",
        "data=writeback",
        "quota_quantum=5",
        "noacl",
        "discard",
        "suiddir",
        "norecovery",
        "spectator",
        "transport=fuser",
        "no_io_uring",
        "foreground",
    ] {
        let reply = mount_lunfs(volume.image(), &dir, &format!("remount,nosuid,{option}")).status_is(&[1]);
        let says = |words| reply.stderr.contains(words);
        assert!(says("cannot be changed by a remount") && reply.stderr.lines().count() == 1, "{}", reply.stderr);
    }
    let reply = mount_lunfs(volume.image(), &dir, "remount,commit=5").stderr;
    assert!(reply.contains("'commit=5'") && reply.contains("commit=30") && reply.contains("unmount"), "{reply}");
    let shown = || bash("grep -F \" $1 \" /proc/self/mounts", [&dir]).ok().stdout;
    assert!(!shown().contains("nosuid"), "refused, and done all the same: {}", shown());
    // A remount may repeat the current values, as mount(8) does with the options in fstab.
    mount_lunfs(volume.image(), &dir, "remount,nosuid,single,commit=30,dirsync,quota=account,data=ordered,acl,_netdev")
        .ok();
    assert!(shown().contains("nosuid"), "{}", shown());
    mount.umount();
    volume.assert_consistent();
}

/// Reads a file and a directory whose atime is older than their last change, and prints whether each atime moved. Both
/// reads reach the daemon.
const READ: &str = r#"cd "$1"; rm -rf d f; mkdir d; head -c 4096 /dev/zero > f; touch -a -d @1 f d
    dd if=f of=/dev/null iflag=direct status=none; ls d; set -- f d
    for name; do if [ "$(stat -c %X "$name")" = 1 ]; then echo -n 'kept '; else echo -n 'moved '; fi; done"#;

#[test]
fn atime_follows_the_mount_options() {
    needs();
    let _watchdog = Watchdog::minutes("atime_follows_the_mount_options", 5);
    for transport in BOTH_TRANSPORTS {
        let scratch = Scratch::new("atime");
        let (volume, dir) = (small(&scratch), scratch.path("mnt"));
        let read = || bash(READ, [&dir]).ok().stdout;
        for (option, wanted) in [
            ("", "moved moved "),
            ("noatime", "kept kept "),
            ("nodiratime", "moved kept "),
            ("strictatime,nodiratime", "moved kept "),
            ("nodiratime,diratime,noatime,atime", "moved moved "),
        ] {
            let mount = Mount::new(&volume, &dir, &format!("{transport},{option}"));
            assert_eq!(read(), wanted, "{transport},{option}");
            mount.umount();
        }
        let mount = Mount::new(&volume, &dir, transport);
        for (option, wanted) in
            [("noatime", "kept kept "), ("relatime", "moved moved "), ("nodiratime,relatime", "moved kept ")]
        {
            mount_lunfs(volume.image(), &dir, &format!("remount,{option}")).ok();
            until("the daemon follows the remount", WAIT_MAX, || read() == wanted);
            let shown = bash("grep -F \" $1 \" /proc/self/mounts", [&dir]).ok().stdout;
            assert!(option.split(',').all(|flag| shown.contains(flag)), "{shown}");
        }
        run("mount", ["-i".as_ref(), "-o".as_ref(), "remount,noatime".as_ref(), dir.as_os_str()]).ok();
        until("the daemon follows the remount", WAIT_MAX, || read() == "kept kept ");
        mount.umount();
        volume.assert_consistent();
    }
}

/// Reads a file in each access mode and lists a directory, with the open flag `argv[2]`, and prints whether each
/// atime moved. The directory is large enough for both READDIRPLUS and READDIR.
const READ_WITH_FLAG: &str = r#"
import mmap, os, sys, tempfile
os.chdir(tempfile.mkdtemp(dir=sys.argv[1]))
def report(name, flags, read):
    os.utime(name, (1, 1))
    fd = os.open(name, flags | getattr(os, sys.argv[2]))
    assert read(fd)
    os.fsync(fd)
    os.chmod(fd, 0o700)
    print("kept" if os.fstat(fd).st_atime == 1 else "moved", end=" ")
for number, flags in enumerate([os.O_RDONLY, os.O_RDWR, os.O_RDONLY | os.O_DIRECT]):
    with open(f"f{number}", "wb") as file:
        file.truncate(8192)
    report(f"f{number}", flags, lambda fd: os.readv(fd, [mmap.mmap(-1, 8192)]))
for number in range(300):
    os.mknod(f"{number:0200}")
report(".", os.O_RDONLY | os.O_DIRECTORY, os.listdir)
"#;

#[test]
fn reads_with_o_noatime_keep_the_atime() {
    needs();
    let _watchdog = Watchdog::minutes("reads_with_o_noatime_keep_the_atime", 5);
    let scratch = Scratch::new("o-noatime");
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "1", "-J", "8M"]);
    let dir = scratch.path("mnt");
    for options in ["rw", "single"] {
        let mount = Mount::new(&volume, &dir, options);
        let read = |flag| run("python3", ["-c", READ_WITH_FLAG, dir.to_str().unwrap(), flag]).ok().stdout;
        assert_eq!(read("O_CLOEXEC"), "moved moved moved moved ", "{options}");
        assert_eq!(read("O_NOATIME"), "kept kept kept kept ", "{options}");
        mount.umount();
    }
}

#[test]
fn fsynced_data_survives_a_kill_with_data_writeback() {
    needs();
    let _watchdog = Watchdog::minutes("fsynced_data_survives_a_kill_with_data_writeback", 10);
    let scratch = Scratch::new("writeback");
    let (volume, dir) = (small(&scratch), scratch.path("mnt"));
    for round in 0..5 {
        let mount = Mount::foreground(&volume, &dir, "single,data=writeback,commit=3600");
        let script = r#"cd "$1"; echo "promised $2" > kept; head -c 3M /dev/urandom > big; sync kept big; sha256sum big
            head -c 5M /dev/zero > late; head -c 9000 /dev/zero >> kept; head -c 1M /dev/zero >> big; echo x > other; sync other"#;
        let sum = bash(script, [dir.as_os_str(), round.to_string().as_ref()]).ok().stdout;
        mount.kill();
        let mount = Mount::new(&volume, &dir, "single");
        let inspect = r#"cd "$1"; head -n 1 kept | head -c 11 | tr -d '\0'; head -c 3M big | sha256sum; cat other"#;
        let found = bash(inspect, [&dir]).ok().stdout;
        let sum = sum.split(' ').next().unwrap();
        assert_eq!(found, format!("promised {round}\n{sum}  -\nx\n"));
        bash("cd \"$1\"; rm -f kept big late other", [&dir]).ok();
        mount.umount();
        volume.assert_consistent();
    }
}

#[test]
fn norecovery_shows_the_checkpointed_state_and_writes_nothing() {
    needs();
    let _watchdog = Watchdog::minutes("norecovery_shows_the_checkpointed_state_and_writes_nothing", 10);
    for (option, with_device) in
        [("norecovery", false), ("spectator,rw", false), ("norecovery,transport=fuser", false), ("norecovery", true)]
    {
        println!("{option}, block device: {with_device}");
        let scratch = Scratch::new("norecovery");
        let (volume, dir) = (small(&scratch), scratch.path("mnt"));
        let mount = Mount::foreground(&volume, &dir, "single,commit=3600");
        bash("cd \"$1\"; echo settled > settled", [&dir]).ok();
        mount.umount();
        let mount = Mount::foreground(&volume, &dir, "single,commit=3600");
        bash("cd \"$1\"; echo logged > logged; sync logged", [&dir]).ok();
        mount.kill();
        let image = volume.image().to_owned();
        let before = hash_file(&image);

        let device = with_device.then(|| LoopDevice::attach(&image, &["--direct-io=on"]));
        let mounted = device.as_ref().map_or(volume.clone(), |device| Volume::existing(device.path().to_owned()));
        let mount = Mount::foreground(&mounted, &dir, &format!("single,{option}"));
        let log = mount.log();
        assert!(log.contains("not replayed: journal 0") && log.contains("may be older"), "{log}");
        let inspect = r#"cd "$1"; cat settled; ls; ! touch new 2> /dev/null; ! rm -f settled 2> /dev/null; grep -F " $1 " /proc/self/mounts | grep -c '[ ,]ro,'"#;
        assert_eq!(bash(inspect, [&dir]).ok().stdout, "settled\nsettled\n1\n");
        let refused = mount_lunfs(&image, &dir, "remount,rw");
        assert_ne!(refused.status, 0, "{}", refused.text());
        mount.umount();
        drop(device);
        assert_eq!(hash_file(&image), before, "{option}: the image has changed");

        let mount = Mount::new(&volume, &dir, "single");
        assert_eq!(bash("cd \"$1\"; cat settled logged", [&dir]).ok().stdout, "settled\nlogged\n");
        mount.umount();
        volume.assert_consistent();
    }
}

#[test]
fn a_dirty_volume_on_a_read_only_device_mounts_only_with_norecovery() {
    needs();
    let _watchdog = Watchdog::minutes("a_dirty_volume_on_a_read_only_device_mounts_only_with_norecovery", 5);
    let scratch = Scratch::new("protected");
    let (volume, dir) = (small(&scratch), scratch.path("mnt"));
    let mount = Mount::foreground(&volume, &dir, "single,commit=3600");
    bash("cd \"$1\"; echo logged > logged; sync logged", [&dir]).ok();
    mount.kill();
    let device = LoopDevice::attach(volume.image(), &["--read-only"]);
    let refused = mount_lunfs(device.path(), &dir, "single,ro").status_is(&[32]);
    assert!(refused.stderr.contains("-o norecovery") && refused.stderr.lines().count() == 1, "{}", refused.stderr);
    let mount = Mount::new(&Volume::existing(device.path().to_owned()), &dir, "single,norecovery");
    assert_eq!(files(&dir), "");
    mount.umount();
}

fn files(dir: &Path) -> String {
    run("ls", [dir]).ok().stdout
}

/// A mount runs other programs, and the search for them visits each directory in PATH, here also the mount point.
#[test]
fn a_directory_in_path_can_be_the_mount_point() {
    let _watchdog = Watchdog::minutes("a folder of PATH", 2);
    need::root_and_fuse();
    let scratch = Scratch::new("path-folder");
    let volume = Volume::make(scratch.path("volume.img"), "300M", &["-j", "1", "-J", "8M"]);
    let dir = scratch.path("bin");
    std::fs::create_dir(&dir).unwrap();
    if volume.kind() == Kind::Lunfs {
        let script = "PATH=$3:$PATH exec \"$1\" mount -o single \"$2\" \"$3\"";
        bash(script, [need::lunfs().as_os_str(), volume.image().as_os_str(), dir.as_os_str()]).ok();
        Mount::adopt(volume.image(), &dir).umount();
    }
    volume.assert_clean();
}

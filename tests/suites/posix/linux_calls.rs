//! Linux calls that containers and ordinary programs rely on: `O_TMPFILE`, whiteouts, idmapped mounts, and locks that
//! end with close(2).
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.
#![allow(unsafe_code)] // rustix has neither OFD locks nor mount_setattr.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::services::signal;
use lunfs_tests::volume::{LoopDevice, Volume};
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{AtFlags, CWD, FlockOperation, Mode, OFlags, RenameFlags, flock, renameat_with};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};
use rustix::process::Signal;

fn tmpfile(dir: &Path, more: OFlags) -> File {
    rustix::fs::open(dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC | more, Mode::from(0o640)).unwrap().into()
}

fn link_as(file: &File, path: &Path) -> Result<(), Errno> {
    rustix::fs::linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW)
}

fn free_blocks(dir: &Path) -> u64 {
    rustix::fs::statvfs(dir).unwrap().f_bfree
}

/// Runs a shell line in `dir` as `user`. Whether it succeeded.
fn as_user(user: u32, dir: &Path, line: &str) -> bool {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={user}"), format!("--regid={user}")]).args(["--clear-groups", "sh", "-ec", line]);
    command.current_dir(dir).status().unwrap().success()
}

#[test]
fn a_tmpfile_can_be_named_once_and_is_freed_otherwise() {
    need::linux_at_least((6, 1), "O_TMPFILE on FUSE");
    let _watchdog = Watchdog::minutes("tmpfile", 5);
    let Some(mut nodes) = Mounts::new("tmpfile", 2) else { return };
    let (other, dir) = (nodes.dir(0), nodes.dir(1));
    let mut named = tmpfile(&dir, OFlags::empty());
    named.write_all(b"content").unwrap();
    assert_eq!((named.metadata().unwrap().nlink(), fs::read_dir(&other).unwrap().count()), (0, 0));
    link_as(&named, &dir.join("named")).unwrap();
    assert_eq!(fs::read(other.join("named")).unwrap(), b"content");
    assert_eq!(fs::metadata(other.join("named")).unwrap().mode() & 0o777, 0o640);
    fs::remove_file(other.join("named")).unwrap();
    assert_eq!(link_as(&named, &dir.join("again")), Err(Errno::NOENT), "a file that lost its name stays unlinked");
    assert_eq!(link_as(&tmpfile(&dir, OFlags::EXCL), &dir.join("never")), Err(Errno::NOENT));
    drop(named);

    let (mut kept, mut orphan) = (tmpfile(&dir, OFlags::empty()), tmpfile(&dir, OFlags::empty()));
    kept.write_all(b"kept").unwrap();
    link_as(&kept, &dir.join("kept")).unwrap();
    let before = free_blocks(&other);
    orphan.write_all(&vec![1; 8 << 20]).unwrap();
    kept.sync_all().and_then(|()| orphan.sync_all()).unwrap();
    nodes.mounts.pop().unwrap().kill();
    drop((kept, orphan));
    assert_eq!(fs::read(other.join("kept")).unwrap(), b"kept");
    nodes.mounts.push(nodes.mount(1));
    until("recovery frees the unnamed file", Duration::from_secs(120), || free_blocks(&other) + 100 > before);
    nodes.end();
}

#[test]
fn a_rename_leaves_a_whiteout_that_another_node_sees() {
    let _watchdog = Watchdog::minutes("whiteouts", 5);
    let Some(nodes) = Mounts::new("whiteout", 2) else { return };
    let (dir, other) = (nodes.dir(0), nodes.dir(1));
    bash("cd \"$1\" && mkdir sub tree && echo a >a && echo b >b && echo old >sub/b", [&dir]).ok();
    let rename = |from, to, more| renameat_with(CWD, dir.join(from), CWD, dir.join(to), RenameFlags::WHITEOUT | more);
    assert_eq!(rename("b", "sub/b", RenameFlags::NOREPLACE), Err(Errno::EXIST));
    for (from, to) in [("a", "moved"), ("b", "sub/b"), ("tree", "sub/tree")] {
        let ino = fs::metadata(other.join(from)).unwrap().ino();
        rename(from, to, RenameFlags::empty()).unwrap();
        let whiteout = fs::metadata(other.join(from)).unwrap();
        assert!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0, "{from}: {whiteout:?}");
        assert_eq!(fs::metadata(other.join(to)).unwrap().ino(), ino);
    }
    nodes.end();
}

#[test]
fn overlayfs_keeps_its_upper_directory_on_the_volume() {
    need::tools(&["setpriv"]);
    if !fs::read_to_string("/proc/filesystems").unwrap().contains("overlay") && run("modprobe", ["overlay"]).status != 0
    {
        need::skip("needs overlayfs");
    }
    let _watchdog = Watchdog::minutes("overlay", 5);
    let Some(nodes) = Mounts::new("overlay", 2) else { return };
    let (dir, merged) = (nodes.dir(0), nodes.path("merged"));
    let line = "cd \"$1\" && mkdir -p low/d up work \"$2\" && echo x | tee low/d/f low/d/g && chown -R 1000:1000 low/d
        mount -t overlay overlay -o lowerdir=low,upperdir=up,workdir=work \"$2\"";
    bash(line, [&dir, &merged]).ok();
    // Overlayfs copies up with the credentials of its mounter, not of this user.
    let worked =
        as_user(1000, &merged, "echo y >>d/f; chmod 600 d/f; mv d/f d/moved; rm d/g; test \"$(ls d)\" = moved");
    run("umount", [&merged]).ok();
    assert!(worked);
    assert_eq!(fs::read(nodes.dir(1).join("up/d/moved")).unwrap(), b"x\ny\n");
    nodes.end();
}

/// Mounts `source` on `target` so that user N of the volume is user 100000 + N.
fn mount_idmapped(source: &Path, target: &Path) -> io::Result<()> {
    let mut holder = Command::new("unshare").args(["--user", "cat"]).stdin(Stdio::piped()).spawn().unwrap();
    let file = |name: &str| format!("/proc/{}/{name}", holder.id());
    let own = fs::read_link("/proc/self/ns/user").unwrap();
    until("the user namespace exists", Duration::from_secs(30), || fs::read_link(file("ns/user")).unwrap() != own);
    for map in ["uid_map", "gid_map"] {
        fs::write(file(map), "0 100000 65536").unwrap();
    }
    let namespace = File::open(file("ns/user")).unwrap();
    drop(holder.stdin.take());
    holder.wait().unwrap();
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree = rustix::mount::open_tree(CWD, source, flags).unwrap();
    let attr = [libc::MOUNT_ATTR_IDMAP, 0, 0, u64::try_from(namespace.as_raw_fd()).unwrap()];
    // SAFETY: `attr` has the layout and size of `struct mount_attr`.
    let result = unsafe {
        let empty = c"".as_ptr();
        libc::syscall(libc::SYS_mount_setattr, tree.as_raw_fd(), empty, libc::AT_EMPTY_PATH, &attr, size_of_val(&attr))
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(rustix::mount::move_mount(&tree, c"", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

#[test]
fn an_idmapped_mount_maps_owners_and_their_rights() {
    need::linux_at_least((6, 12), "idmapped FUSE mounts");
    need::tools(&["setpriv", "setfacl", "unshare"]);
    let _watchdog = Watchdog::minutes("idmap", 5);
    let Some(mut nodes) = Mounts::new("idmap", 2) else { return };
    let (mapped, there) = (nodes.path("mapped"), nodes.dir(1).join("f"));
    fs::create_dir(&mapped).unwrap();
    fs::set_permissions(nodes.dir(0), Permissions::from_mode(0o777)).unwrap();
    nodes.mounts.pop().unwrap().umount();
    nodes.mounts.push(nodes.mount_with(1, "noidmap"));
    assert_eq!(mount_idmapped(&nodes.dir(1), &mapped).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    mount_idmapped(&nodes.dir(0), &mapped).unwrap();
    let owns = as_user(101_000, &mapped, "echo x >f; chmod 4766 f; touch -d 2001-01-01 f; setfacl -m u:101002:r f");
    let created_for = fs::metadata(&there).map(|file| (file.uid(), file.gid())).ok();
    let other_user = (as_user(101_001, &mapped, "chmod 777 f"), as_user(101_001, &mapped, "echo y >>f"));
    let setuid = fs::metadata(&there).map(|file| file.mode() & 0o4000).ok();
    chown(&there, Some(1001), Some(1001)).ok();
    let after_chown = (as_user(101_001, &mapped, "chmod 600 f"), as_user(101_000, &mapped, "chmod 666 f"));
    run("umount", [&mapped]).ok();
    assert_eq!((owns, created_for), (true, Some((1000, 1000))));
    assert_eq!((other_user, setuid), ((false, true), Some(0)), "another user may write, which clears setuid");
    assert_eq!(after_chown, (true, false), "only the owner that another node has set may chmod");
    nodes.end();
}

fn lock_description(file: &File, command: i32) -> Result<i32, Errno> {
    let mut range =
        libc::flock { l_type: libc::F_WRLCK.try_into().unwrap(), l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    // SAFETY: both OFD commands take a `struct flock`.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut range) } {
        0 => Ok(range.l_type.into()),
        _ => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap()),
    }
}

#[test]
fn a_lock_is_free_on_every_node_when_close_returns() {
    let _watchdog = Watchdog::minutes("locks after close", need::amount(5, 60));
    let Some(nodes) = Mounts::new("lock-close", 3) else { return };
    let open = |node: usize| File::create(nodes.dir(node).join("lock")).unwrap();
    for turn in 0..need::amounts(300, 900, 100_000) {
        // Each node follows itself and each other node.
        let file = open([0, 0, 1, 1, 2, 2, 1, 0, 2][turn % 9]);
        if turn % 2 == 0 {
            assert_eq!(lock_description(&file, libc::F_OFD_GETLK), Ok(libc::F_UNLCK), "turn {turn}");
        }
        assert_eq!(lock_description(&file, libc::F_OFD_SETLK), Ok(libc::F_WRLCK), "turn {turn}");
        assert_eq!(flock(&file, FlockOperation::NonBlockingLockExclusive), Ok(()), "turn {turn}");
    }
    let held = open(0);
    lock_description(&held, libc::F_OFD_SETLK).and_then(|_| flock(&held, FlockOperation::LockExclusive)).unwrap();
    drop(held.try_clone().unwrap());
    for node in 0..3 {
        assert_eq!(lock_description(&open(node), libc::F_OFD_SETLK), Err(Errno::AGAIN), "a duplicate is still open");
        assert_eq!(flock(open(node), FlockOperation::NonBlockingLockExclusive), Err(Errno::AGAIN));
    }
    drop(held);
    nodes.end();
}

/// The lock owner of an open file description is its address in the kernel, which the next one usually reuses.
#[test]
fn a_lock_test_is_not_interrupted_by_the_release_of_a_closed_description() {
    let _watchdog = Watchdog::minutes("lock test beside a release", 5);
    let Some(nodes) = Mounts::new("lock-test", 2) else { return };
    let open = |node: usize| File::create(nodes.dir(node).join("lock")).unwrap();
    let connection = nodes.mounts[0].connection();
    let limit = fs::read_to_string(connection.join("max_background")).unwrap();
    let waiting = || fs::read_to_string(connection.join("waiting")).unwrap().trim().parse::<u32>().unwrap();
    // The first node to use a lock becomes its master.
    let (first, master) = (open(1), nodes.mounts[1].pid().unwrap());
    assert_eq!(lock_description(&first, libc::F_OFD_GETLK), Ok(libc::F_UNLCK));
    let (closed, other) = (open(0), open(0));
    assert_eq!(lock_description(&closed, libc::F_OFD_SETLK), Ok(libc::F_WRLCK));

    // RELEASE is a background request, so the kernel now holds it back.
    let mut max_background = File::options().write(true).open(connection.join("max_background")).unwrap();
    max_background.write_all(b"0").unwrap();
    drop(closed);
    let new = open(0);
    signal(master, Signal::STOP);
    std::thread::scope(|scope| {
        let test = scope.spawn(|| lock_description(&new, libc::F_OFD_GETLK));
        until("GETLK waits for the master", Duration::from_secs(60), || waiting() >= 2 || test.is_finished());
        max_background.write_all(limit.as_bytes()).unwrap();
        // A new background request makes the kernel send the queued one.
        drop(other);
        until("the releases have ended", Duration::from_secs(60), || waiting() <= 1);
        signal(master, Signal::CONT);
        assert_eq!(test.join().unwrap(), Ok(libc::F_UNLCK));
    });
    drop((first, new));
    nodes.end();
}

/// The kernel would write swap pages past the glocks and the fencing, or to an anchor: the empty loop device that
/// stands in for the disk of a `fuseblk` mount.
#[test]
fn swapon_refuses_a_file_of_a_default_mount() {
    need::root_and_fuse();
    need::tools(&["losetup", "mkswap", "swapon"]);
    let _watchdog = Watchdog::minutes("swapon", 5);
    let scratch = Scratch::new("swap");
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8"]);
    let device = LoopDevice::attach(volume.image(), &[]);
    let on_device = Volume::existing(device.path().to_owned());
    for (volume, options) in [(&on_device, "rw"), (&volume, "single")] {
        let mount = Mount::foreground(volume, &scratch.path("mnt"), options);
        let file = mount.path("swap");
        bash("head -c 4M /dev/zero >\"$1\" && chmod 600 \"$1\" && mkswap \"$1\"", [&file]).ok();
        let is_active = run("swapon", [&file]).status == 0;
        if is_active {
            run("swapoff", [&file]).ok();
        }
        assert!(!is_active, "{options}");
        mount.umount();
    }
}

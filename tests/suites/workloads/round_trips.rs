//! Counts the calls to a peer that one system call makes in a served directory, and checks that the permission checks
//! which make none still follow the peer's changes.
#![allow(clippy::unwrap_used)] // A failed check panics.

use std::ffi::OsStr;
use std::path::Path;

use lunfs_tests::command::run;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;

const SCENARIO: &str = r#"
cd "$1"; image=$2 lunfs=$3
mount -t tmpfs none /run
mkdir a b
"$lunfs" mount -o node=a,addr=127.0.0.1 "$image" a
LUNFS_LOG=fs_core::fs::shipping=debug "$lunfs" mount -o node=b,addr=127.0.0.1,foreground "$image" b 2> b.log &
until mountpoint -q b; do kill -0 $!; sleep 0.05; done
python3 -c "$4"
"$lunfs" umount b; wait $!
"$lunfs" umount a
"#;

/// Node `a` serves two directories, in which `b` renames a file, creates files, and then loses a permission.
const PROGRAM: &str = r#"
import os, time
a, b = (os.open(node, os.O_RDONLY) for node in "ab")
def put(node, path):
    file = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, dir_fd=node)
    os.write(file, b"data")
    os.close(file)
def serve():
    for node in a, b, a, b, a, b, a:
        for name in "01":
            os.utime(name, dir_fd=node)
def pause():
    time.sleep(0.02)
for name in "01":
    os.mkdir(name, dir_fd=a)
    os.chmod(name, 0o777, dir_fd=a)
put(a, "0/moved")
serve()
for count in range(20):
    os.rename(f"{count % 2}/moved", f"{1 - count % 2}/moved", src_dir_fd=b, dst_dir_fd=b)
    pause()
serve()
for count in range(20):
    put(b, f"0/upload{count}")
    pause()

def may_create(name):
    os.seteuid(1000)
    try:
        put(b, f"0/{name}")
        return True
    except PermissionError:
        return False
    finally:
        os.seteuid(0)
        pause()
no_access = b"\2\0\0\0" + b"".join(
    tag.to_bytes(2, "little") + bits.to_bytes(2, "little") + who.to_bytes(4, "little", signed=True)
    for tag, bits, who in [(1, 7, -1), (2, 5, 1000), (4, 7, -1), (16, 7, -1), (32, 7, -1)]
)
os.chown("a/0", 1000, 0)
for number, (mode, deny) in enumerate([
    (0o755, lambda: os.chmod("a/0", 0o555)),
    (0o755, lambda: os.chown("a/0", 0, 0)),
    (0o777, lambda: os.setxattr("a/0", "system.posix_acl_access", no_access)),
]):
    os.chmod("a/0", mode)
    serve()
    assert all(may_create(f"allowed{number}-{count}") for count in range(3))
    deny()
    assert not may_create(f"denied{number}"), f"change {number} of the permissions is ignored"

os.removexattr("a/0", "system.posix_acl_access")
serve()
assert may_create("last")
put(a, "0/newer")
assert os.stat("b/0").st_mtime_ns == os.stat("a/0").st_mtime_ns, "stat shows an outdated time"
"#;

/// The fewest calls that `log` has from one call that starts with `last` to the next. The daemon cannot always see a
/// thread's system call in time, and then makes a further call.
fn calls_per_operation(log: &str, last: &str) -> usize {
    let calls = log.lines().filter_map(|line| Some(line.split_once(" shipping lock=")?.1.split_once("call=")?.1));
    let ends: Vec<usize> = calls.enumerate().filter(|(_, call)| call.starts_with(last)).map(|(at, _)| at).collect();
    ends.windows(2).take(19).map(|pair| pair[1] - pair[0]).min().unwrap()
}

#[test]
fn a_rename_and_an_upload_take_three_calls_and_permissions_stay_current() {
    need::root_and_fuse();
    need::tools(&["python3", "unshare"]);
    if kind() != Kind::Lunfs {
        return;
    }
    let _watchdog = Watchdog::minutes("round trips", 5);
    let scratch = Scratch::new("round-trips");
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8"]);
    let shell = ["-m", "-p", "-f", "--mount-proc", "--kill-child", "bash", "-euc", SCENARIO, "bash"];
    let arguments = [scratch.dir(), volume.image(), need::lunfs(), PROGRAM.as_ref()].map(Path::as_os_str);
    run("unshare", shell.map(OsStr::new).into_iter().chain(arguments)).ok();
    volume.assert_clean();

    let log = std::fs::read_to_string(scratch.path("b.log")).unwrap();
    assert_eq!(["rename(", "write("].map(|last| calls_per_operation(&log, last)), [3, 3], "{log}");
}

//! Tests the permissions and data of an open file after a peer has changed it. The local kernel still has the old
//! attributes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{BufRead, BufReader, Lines, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use lunfs_tests::command::bash;
use lunfs_tests::mapping::Mapping;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};

/// A process that keeps a file open and runs commands on it: see `open_files/held.py`.
struct Holder {
    process: Child,
    replies: Lines<BufReader<ChildStdout>>,
    commands: ChildStdin,
}

impl Holder {
    fn new(path: &Path, flags: &str, uid: u32) -> Self {
        let script = need::repository().join("tests/suites/caching/open_files/held.py");
        let mut command = Command::new("python3");
        command.arg("-B").arg(script).arg(path).args([flags, &uid.to_string()]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (replies, commands) = (process.stdout.take().unwrap(), process.stdin.take().unwrap());
        let mut holder = Self { process, replies: BufReader::new(replies).lines(), commands };
        assert_eq!(holder.next(), "open");
        holder
    }

    fn next(&mut self) -> String {
        self.replies.next().expect("it goes on").unwrap()
    }

    fn ask(&mut self, line: &str) -> String {
        writeln!(self.commands, "{line}").unwrap();
        self.next()
    }

    fn end(mut self) {
        drop(self.commands);
        assert!(self.process.wait().unwrap().success());
    }
}

#[test]
fn a_former_owner_cannot_change_owner_mode_or_acl_after_a_peers_chown() {
    need::tools(&["python3"]);
    let _watchdog = Watchdog::minutes("a file that was given away", 5);
    let Some(nodes) = Mounts::new("open-owner", 2) else { return };
    let path = |node: usize| nodes.dir(node).join("file");
    std::fs::write(path(0), "content").unwrap();
    chown(path(0), Some(1000), Some(1000)).unwrap();
    let mut former = Holder::new(&path(0), "RDWR", 1000);
    for allowed in ["mode 384", "times 7", "list", "mode 384"] {
        assert_eq!(former.ask(allowed), "ok", "{allowed}");
    }
    chown(path(1), Some(0), Some(0)).unwrap();
    // 0o4755
    for refused in ["mode 2541", "owner 1000", "group 1000", "times 7", "list"] {
        assert_eq!(former.ask(refused), "EPERM", "{refused}");
    }
    assert_eq!(former.ask("touch"), "ok", "who has it open for writing may say so");
    let found = path(1).metadata().unwrap();
    assert_eq!((found.uid(), found.gid(), found.mode() & 0o7777), (0, 0, 0o600));
    // The user owns the file again, with a group that the user is not in. The local kernel has to refresh the
    // attributes first, which the fstat does.
    chown(path(1), Some(1000), Some(1001)).unwrap();
    assert_eq!(former.ask("size"), "7");
    assert_eq!(former.ask("mode 420"), "ok");
    former.end();
    nodes.end();
}

#[test]
fn an_acl_changed_by_a_peer_applies_to_each_hard_link() {
    need::tools(&["setfacl", "setpriv"]);
    let _watchdog = Watchdog::minutes("access lists of several nodes", 5);
    let Some(nodes) = Mounts::new("open-lists", 2) else { return };
    for node in [0, 1] {
        std::fs::set_permissions(nodes.dir(node), Permissions::from_mode(0o755)).unwrap();
    }
    let may_read = |name: &str| {
        let line = "setpriv --reuid=1000 --regid=1000 --clear-groups cat \"$1\"";
        bash(line, [nodes.dir(0).join(name)]).status == 0
    };
    std::fs::write(nodes.dir(0).join("one"), "secret").unwrap();
    bash("chmod 640 \"$1\"; setfacl -m u:1000:r \"$1\"", [nodes.dir(0).join("one")]).ok();
    let open = File::open(nodes.dir(0).join("one")).unwrap();
    assert!(may_read("one"));
    // The cached dentry and attributes expire during the sleep. The cached ACL has no timeout.
    std::thread::sleep(std::time::Duration::from_secs(2));
    bash("setfacl -x u:1000 \"$1/one\"; ln \"$1/one\" \"$1/two\"", [nodes.dir(1)]).ok();
    // The read makes this node acquire the glock again, but its kernel has not refreshed the attributes since the
    // change.
    open.read_exact_at(&mut [0], 0).unwrap();
    assert!(!may_read("two"));
    drop(open);
    nodes.end();
}

#[test]
fn aio_reads_and_failed_writes_respect_a_peers_appends() {
    need::tools(&["python3"]);
    let _watchdog = Watchdog::minutes("asynchronous calls", 5);
    let Some(nodes) = Mounts::sized("open-aio", 2, "256M") else { return };
    let path = |node: usize| nodes.dir(node).join("file");
    std::fs::write(path(0), vec![1; 1 << 20]).unwrap();
    let mut writer = Holder::new(&path(0), "RDWR|DIRECT", 0);
    let mut other = OpenOptions::new().append(true).open(path(1)).unwrap();
    other.write_all(&vec![2; 2 << 20]).unwrap();
    other.sync_all().unwrap();
    // Until the kernel refreshes the size, it ends such a read at the old EOF without a request; see docs/semantics.md.
    assert_eq!(writer.ask("size"), (3 << 20).to_string());
    assert_eq!(writer.ask("read 1048576 4096"), "4096");

    other.write_all(&vec![3; 1 << 20]).unwrap();
    other.sync_all().unwrap();
    // Fill the volume completely.
    let large = File::create(nodes.dir(1).join("large")).unwrap();
    let (mut at, mut piece) = (0, 64 << 20);
    while piece >= 4096 {
        match fallocate(&large, FallocateFlags::empty(), at, piece) {
            Ok(()) => at += piece,
            Err(_) => piece /= 2,
        }
    }
    // After an extending direct write has failed, the kernel truncates the file to its cached size.
    assert_eq!(writer.ask("write 8388608 1048576"), "ENOSPC");
    let mut expected = vec![1; 1 << 20];
    expected.extend(vec![2; 2 << 20]);
    expected.extend(vec![3; 1 << 20]);
    assert!(std::fs::read(path(1)).unwrap() == expected, "what was appended is gone");
    drop((other, large));
    writer.end();
    nodes.end();
}

#[test]
fn stores_to_a_mapping_keep_a_peers_appends() {
    need::linux_at_least((5, 14), "shared mappings");
    let _watchdog = Watchdog::minutes("a mapping of what grows", 5);
    let Some(nodes) = Mounts::new("open-mapped", 2) else { return };
    let path = |node: usize| nodes.dir(node).join("file");
    std::fs::write(path(0), [1; 100]).unwrap();
    let file = OpenOptions::new().read(true).write(true).open(path(0)).unwrap();
    let mut mapping = Mapping::shared(&file, 4096);
    mapping.write(0, &[9]);
    mapping.sync();
    let appended = OpenOptions::new().append(true).open(path(1)).unwrap();
    let mut expected = vec![1; 100];
    for round in 0..need::amount(20, 200) {
        (&appended).write_all(&[2; 50]).unwrap();
        expected.extend([2; 50]);
        for (at, byte) in [(0, 3 + round % 100), (1, 4 + round % 100)] {
            mapping.write(at, &[u8::try_from(byte).unwrap()]);
            expected[at] = u8::try_from(byte).unwrap();
            mapping.sync();
            assert_eq!(file.metadata().unwrap().len(), expected.len() as u64);
            assert!(
                mapping.bytes()[..expected.len()] == expected,
                "round {round}, store {at}: the mapping is outdated"
            );
        }
        assert!(std::fs::read(path(1)).unwrap() == expected, "round {round}: what was appended is gone");
    }
    drop((mapping, file, appended));
    nodes.end();
}

#[test]
fn stores_to_a_mapping_are_found_by_seek_data() {
    need::linux_at_least((5, 14), "shared mappings");
    let _watchdog = Watchdog::minutes("holes and mappings", 5);
    let Some(nodes) = Mounts::new("open-holes", 1) else { return };
    let file =
        File::options().read(true).write(true).create(true).truncate(true).open(nodes.dir(0).join("file")).unwrap();
    file.set_len(64 << 10).unwrap();
    let mut mapping = Mapping::shared(&file, 64 << 10);
    mapping.write(32 << 10, &[1]);
    assert_eq!(seek(&file, SeekFrom::Data(0)), Ok(32 << 10));
    let mut byte = [0];
    file.read_exact_at(&mut byte, 32 << 10).unwrap();
    assert_eq!(byte, [1]);
    drop((mapping, file));
    nodes.end();
}

#[test]
fn a_store_into_a_hole_that_does_not_fit_the_volume_raises_sigbus() {
    const STORES: &str = "import mmap, os, sys; mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0).write(b'r' * (16 << 20))";
    need::linux_at_least((5, 14), "writable shared mappings");
    need::tools(&["python3"]);
    let _watchdog = Watchdog::minutes("a mapping on a full volume", 5);
    let Some(nodes) = Mounts::sized("open-holes", 2, "128M") else { return };
    let [output, filler] = ["output", "filler"].map(|name| nodes.dir(0).join(name));
    let space = rustix::fs::statvfs(nodes.dir(0)).unwrap();
    std::fs::write(&filler, vec![1; usize::try_from(space.f_bavail * space.f_frsize).unwrap() - (8 << 20)]).unwrap();
    File::create(&output).unwrap().set_len(16 << 20).unwrap();
    let store = || Command::new("python3").args(["-c", STORES]).arg(&output).status().unwrap();
    assert_eq!(store().signal(), Some(libc::SIGBUS));
    File::create(filler).unwrap().sync_all().unwrap();
    assert!(store().success());
    assert!(std::fs::read(nodes.dir(1).join("output")).unwrap() == vec![b'r'; 16 << 20]);
    nodes.end();
}

//! Tests each FUSE notification against the running kernel, and also the interruption of waiting processes and the
//! resending of requests.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.
#![allow(clippy::cast_possible_truncation)] // Sizes here are small.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fuse::{FuseNodeId, Notifier, Session, Transport, TransportOptions};
use lunfs_tests::command::until;
use lunfs_tests::need;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::watchdog::Watchdog;
use mounts::mountinfo::FsType;
use mounts::syscall::{self, Source};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

mod one_file_fs;

use one_file_fs::{FILE, NAME, OneFileFs};

const WAIT_MAX: Duration = Duration::from_secs(60);

/// A mounted [`OneFileFs`].
struct TestMount {
    filesystem: Arc<OneFileFs>,
    notifier: Notifier,
    dir: PathBuf,
    session: Option<std::thread::JoinHandle<()>>,
    _runtime: tokio::runtime::Runtime,
    _guard: Guard,
    _scratch: Scratch,
    _watchdog: Watchdog,
}

impl TestMount {
    fn new(transport: Transport) -> Self {
        need::root_and_fuse();
        let watchdog = Watchdog::minutes("notifications", 5);
        let scratch = Scratch::new("notifications");
        let dir = scratch.path("mnt");
        std::fs::create_dir(&dir).unwrap();
        let guard = Guard::new(Leftover::Mount(dir.clone()));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let fuse = support::features::open_fuse().unwrap();
        let source = Source { kind: FsType::Fuse, device: Path::new("shelf"), block_bytes: 0 };
        syscall::mount(&fuse, source, &dir, rustix::mount::MountFlags::empty(), &[]).unwrap();
        let filesystem = Arc::new(OneFileFs::default());
        *filesystem.content.lock() = Some(b"old content".to_vec());
        let options = TransportOptions { transport, ..TransportOptions::default() };
        let session = Session::open(fuse, Arc::clone(&filesystem), runtime.handle().clone(), options, None).unwrap();
        let notifier = session.notifier().unwrap();
        let session = Some(std::thread::spawn(move || drop(session.run().unwrap())));
        Self {
            filesystem,
            notifier,
            dir,
            session,
            _runtime: runtime,
            _guard: guard,
            _scratch: scratch,
            _watchdog: watchdog,
        }
    }

    fn file(&self) -> PathBuf {
        self.dir.join(std::str::from_utf8(NAME).unwrap())
    }

    fn text(&self) -> String {
        let mut text = String::new();
        std::fs::File::open(self.file()).unwrap().read_to_string(&mut text).unwrap();
        text
    }

    /// Asserts that `counter` counts exactly `times` requests while `action` runs.
    fn assert_requests(&self, counter: &AtomicU64, times: u64, action: impl FnOnce()) {
        let before = counter.load(Ordering::SeqCst);
        action();
        assert_eq!(counter.load(Ordering::SeqCst) - before, times);
    }

    fn stat(&self) {
        self.file().metadata().unwrap();
    }

    /// A process that waits for a lock of the file.
    fn waiting_process(&self) -> Child {
        const WAIT: &str = "import fcntl, sys; fcntl.flock(open(sys.argv[1]), fcntl.LOCK_EX)";
        let before = self.filesystem.locks.load(Ordering::SeqCst);
        let child = Command::new("python3").arg("-c").arg(WAIT).arg(self.file()).spawn().unwrap();
        until("the process waits", WAIT_MAX, || self.filesystem.locks.load(Ordering::SeqCst) > before);
        child
    }
}

impl Drop for TestMount {
    fn drop(&mut self) {
        let unmounted = syscall::unmount(&self.dir, UnmountFlags::DETACH);
        if let (Ok(()), Some(session)) = (unmounted, self.session.take()) {
            let ended = session.join();
            assert!(ended.is_ok() || std::thread::panicking(), "the session ends with the mount");
        }
    }
}

/// Runs `test` over both transports, which send the same notifications.
fn over_both(test: impl Fn(&TestMount)) {
    for transport in [Transport::Native, Transport::Fuser] {
        test(&TestMount::new(transport));
    }
}

fn errno(result: std::io::Result<()>) -> Errno {
    Errno::from_raw_os_error(result.unwrap_err().raw_os_error().unwrap())
}

#[test]
fn invalidated_attributes_are_fetched_again() {
    over_both(|mounted| {
        mounted.stat();
        mounted.assert_requests(&mounted.filesystem.getattrs, 0, || mounted.stat());
        *mounted.filesystem.content.lock() = Some(b"longer than before".to_vec());
        mounted.notifier.invalidate_attributes(FILE).unwrap();
        mounted.assert_requests(&mounted.filesystem.getattrs, 1, || {
            assert_eq!(mounted.file().metadata().unwrap().size(), 18)
        });
        assert_eq!(errno(mounted.notifier.invalidate_attributes(FuseNodeId(99))), Errno::NOENT);
    });
}

#[test]
fn invalidated_pages_are_read_again() {
    over_both(|mounted| {
        assert_eq!(mounted.text(), "old content");
        *mounted.filesystem.content.lock() = Some(b"new content".to_vec());
        mounted.assert_requests(&mounted.filesystem.reads, 0, || assert_eq!(mounted.text(), "old content"));
        mounted.notifier.invalidate_pages(FILE, 0, 0).unwrap();
        mounted.assert_requests(&mounted.filesystem.reads, 1, || assert_eq!(mounted.text(), "new content"));
        assert_eq!(errno(mounted.notifier.invalidate_pages(FuseNodeId(99), 0, 0)), Errno::NOENT);
    });
}

/// The kinds of notifications that only these tests send.
const INVAL_ENTRY: i32 = 3;
const STORE: i32 = 4;
const DELETE: i32 = 6;
const RESEND: i32 = 7;

/// Sends a notification that consists of fields of 64 bits, fields of 32 bits, and `rest`.
fn send(notifier: &Notifier, kind: i32, wide: &[u64], narrow: &[u32], rest: &[u8]) -> std::io::Result<()> {
    let mut message = kind.to_ne_bytes().to_vec();
    message.extend(wide.iter().flat_map(|field| field.to_ne_bytes()));
    message.extend(narrow.iter().flat_map(|field| field.to_ne_bytes()));
    message.extend(rest);
    Notifier::execute(notifier.descriptor()?, &message)
}

fn expire_entry(notifier: &Notifier, name: &[u8]) -> std::io::Result<()> {
    const EXPIRE_ONLY: u32 = 1;
    send(notifier, INVAL_ENTRY, &[FuseNodeId::ROOT.0], &[name.len() as u32, EXPIRE_ONLY], &[name, b"\0"].concat())
}

fn delete(notifier: &Notifier, name: &[u8]) -> std::io::Result<()> {
    send(notifier, DELETE, &[FuseNodeId::ROOT.0, FILE.0], &[name.len() as u32, 0], &[name, b"\0"].concat())
}

fn store(notifier: &Notifier, node: FuseNodeId, offset_bytes: u64, data: &[u8]) -> std::io::Result<()> {
    send(notifier, STORE, &[node.0, offset_bytes], &[data.len() as u32, 0], data)
}

#[test]
fn invalidated_dentries_are_looked_up_again() {
    over_both(|mounted| {
        let (lookups, notifier) = (&mounted.filesystem.lookups, &mounted.notifier);
        let again = |invalidate: &dyn Fn()| {
            mounted.stat();
            mounted.assert_requests(lookups, 0, || mounted.stat());
            invalidate();
            mounted.assert_requests(lookups, 1, || mounted.stat());
        };
        again(&|| notifier.invalidate_entry(FuseNodeId::ROOT, NAME).unwrap());
        if need::linux() >= (6, 2) {
            again(&|| expire_entry(notifier, NAME).unwrap());
        }
        if need::linux() >= (6, 16) {
            again(&|| notifier.expire_all_entries().unwrap());
        }
        assert_eq!(errno(notifier.invalidate_entry(FuseNodeId::ROOT, b"other")), Errno::NOENT);
        assert_eq!(errno(notifier.invalidate_entry(FuseNodeId(99), NAME)), Errno::NOENT);
    });
}

#[test]
fn delete_removes_a_cached_dentry() {
    over_both(|mounted| {
        mounted.stat();
        *mounted.filesystem.content.lock() = None;
        mounted.stat();
        delete(&mounted.notifier, NAME).unwrap();
        assert!(!mounted.file().exists());
        assert_eq!(errno(delete(&mounted.notifier, b"other")), Errno::NOENT);
    });
}

#[test]
fn store_fills_the_page_cache() {
    over_both(|mounted| {
        mounted.stat();
        store(&mounted.notifier, FILE, 0, b"pushed over").unwrap();
        mounted.assert_requests(&mounted.filesystem.reads, 0, || assert_eq!(mounted.text(), "pushed over"));
        // The kernel still asks the daemon for the file's size, so the stored data beyond it stays invisible.
        store(&mounted.notifier, FILE, 7, b"past the end").unwrap();
        assert_eq!(mounted.text(), "pushed past");
        assert_eq!(errno(store(&mounted.notifier, FuseNodeId(99), 0, b"x")), Errno::NOENT);
    });
}

#[test]
fn retrieve_returns_cached_pages() {
    let mounted = TestMount::new(Transport::Native);
    mounted.stat();
    assert_eq!(mounted.notifier.retrieve(FILE, 0, 4096).unwrap().recv_timeout(WAIT_MAX).unwrap().data, b"");
    mounted.text();
    let pages = mounted.notifier.retrieve(FILE, 0, 4096).unwrap().recv_timeout(WAIT_MAX).unwrap();
    assert_eq!((pages.offset_bytes, pages.data), (0, b"old content".to_vec()));
    mounted.notifier.retrieve(FuseNodeId(99), 0, 4096).unwrap_err();
}

#[test]
fn prune_evicts_unused_inodes() {
    if need::linux() < (6, 18) {
        println!("not run: the kernel cannot do it");
        return;
    }
    over_both(|mounted| {
        mounted.stat();
        assert_eq!(mounted.filesystem.forgotten.load(Ordering::SeqCst), 0);
        mounted.notifier.prune(&[FILE, FuseNodeId(99)]).unwrap();
        let references = mounted.filesystem.lookups.load(Ordering::SeqCst);
        until("it is forgotten", WAIT_MAX, || mounted.filesystem.forgotten.load(Ordering::SeqCst) == references);
    });
}

#[test]
fn a_lock_waiter_can_be_killed() {
    need::tools(&["python3"]);
    let mounted = TestMount::new(Transport::Native);
    for _ in 0..20 {
        let interrupted = mounted.filesystem.interrupted.load(Ordering::SeqCst);
        let mut child = mounted.waiting_process();
        child.kill().unwrap();
        child.wait().unwrap();
        until("the handler knows", WAIT_MAX, || mounted.filesystem.interrupted.load(Ordering::SeqCst) > interrupted);
    }
}

#[test]
fn a_lock_waiter_gets_the_lock_after_an_unlock() {
    need::tools(&["python3"]);
    let mounted = TestMount::new(Transport::Native);
    let mut child = mounted.waiting_process();
    mounted.filesystem.unlock.notify_waiters();
    assert!(child.wait().unwrap().success());
    assert_eq!(mounted.filesystem.interrupted.load(Ordering::SeqCst), 0);
}

#[test]
fn resend_repeats_pending_requests() {
    need::tools(&["python3"]);
    if need::linux() < (6, 9) {
        println!("not run: the kernel cannot do it");
        return;
    }
    let mounted = TestMount::new(Transport::Native);
    let mut child = mounted.waiting_process();
    send(&mounted.notifier, RESEND, &[], &[], &[]).unwrap();
    until("it has come twice", WAIT_MAX, || mounted.filesystem.locks.load(Ordering::SeqCst) == 2);
    mounted.filesystem.unlock.notify_waiters();
    assert!(child.wait().unwrap().success());
}

//! A file that behaves like a Linux watchdog device with magic close, and resets nothing.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    IoctlFlags, LockOwner, OpenFlags, ReplyAttr, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyOpen, ReplyWrite, Request,
    WriteFlags,
};
use lunfs_tests::scratch::{Guard, Leftover};
use parking_lot::Mutex;

const WDIOC_GETSUPPORT: u32 = 0x8028_5700;
const WDIOC_KEEPALIVE: u32 = 0x8004_5705;
const WDIOC_SETTIMEOUT: u32 = 0xc004_5706;
const WDIOF_MAGICCLOSE: u32 = 0x0100;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct State {
    pub(crate) opens: u32,
    pub(crate) pets: u32,
    pub(crate) timeout_s: u32,
    /// The last pet, while it is armed.
    armed: Option<Instant>,
    allows_release: bool,
}

impl State {
    pub(crate) const fn is_armed(&self) -> bool {
        self.armed.is_some()
    }

    /// Like Intel's watchdog, it would reset the machine only at its second expiry.
    pub(crate) fn has_expired(&self) -> bool {
        self.armed.is_some_and(|at| at.elapsed() > 2 * Duration::from_secs(self.timeout_s.into()))
    }
}

pub(crate) struct MockWatchdog {
    pub(crate) path: PathBuf,
    state: Arc<Mutex<State>>,
    _mounted: Guard,
    _session: BackgroundSession,
}

impl MockWatchdog {
    pub(crate) fn mount(dir: &Path) -> Self {
        std::fs::create_dir_all(dir).unwrap();
        let state = Arc::new(Mutex::new(State { timeout_s: 60, ..State::default() }));
        let _session = fuser::spawn_mount(Device(Arc::clone(&state)), dir, &Config::default()).unwrap();
        Self { path: dir.join("watchdog"), state, _mounted: Guard::new(Leftover::Mount(dir.to_owned())), _session }
    }

    pub(crate) fn state(&self) -> State {
        *self.state.lock()
    }
}

struct Device(Arc<Mutex<State>>);

fn attributes(ino: INodeNo) -> FileAttr {
    FileAttr {
        ino,
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: if ino == INodeNo::ROOT { FileType::Directory } else { FileType::RegularFile },
        perm: 0o700,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 512,
        flags: 0,
    }
}

impl Filesystem for Device {
    fn lookup(&self, _: &Request, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        reply.entry(&Duration::ZERO, &attributes(INodeNo(2)), Generation(0));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&Duration::ZERO, &attributes(ino));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let mut state = self.0.lock();
        (state.opens, state.armed, state.allows_release) = (state.opens + 1, Some(Instant::now()), false);
        reply.opened(FileHandle(state.opens.into()), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut state = self.0.lock();
        (state.armed, state.allows_release) = (Some(Instant::now()), data.contains(&b'V'));
        reply.written(data.len().try_into().unwrap());
    }

    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        command: u32,
        input: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        let mut state = self.0.lock();
        match command {
            WDIOC_GETSUPPORT => reply.ioctl(0, &[&WDIOF_MAGICCLOSE.to_ne_bytes()[..], &[0; 36]].concat()),
            WDIOC_KEEPALIVE => {
                (state.pets, state.armed) = (state.pets + 1, Some(Instant::now()));
                reply.ioctl(0, &[0; 4]);
            }
            WDIOC_SETTIMEOUT => {
                state.timeout_s = u32::from_ne_bytes(input.try_into().unwrap());
                reply.ioctl(0, input);
            }
            _ => reply.error(Errno::ENOTTY),
        }
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let mut state = self.0.lock();
        // FUSE sends a release asynchronously, so it may follow the next open.
        if state.allows_release && handle == FileHandle(state.opens.into()) {
            state.armed = None;
        }
        reply.ok();
    }
}

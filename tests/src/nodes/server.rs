//! Shows the disks of all nodes as files of one FUSE mount, served by threads of the test process.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, KernelConfig, LockOwner, MountOption, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyWrite, SessionACL, WriteFlags,
};

use super::disk::{Disk, Request};
use super::leftovers;
use crate::scratch::{Leftover, remember, undo};

/// The name of the file of a node's disk.
pub(super) fn file_name(node: usize) -> String {
    format!("node{node}")
}

/// The mount. Dropping it ends all requests with an error.
pub(super) struct Server {
    mounted: Leftover,
    session: Option<BackgroundSession>,
    disks: Vec<Arc<Disk>>,
}

impl Server {
    /// Mounts at `dir`; the disks are there when it returns.
    pub(super) fn mount(dir: &Path, disks: Vec<Arc<Disk>>) -> Self {
        std::fs::create_dir_all(dir).unwrap();
        let mounted = Leftover::Mount(dir.to_owned());
        remember(mounted.clone());
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName(leftovers::mark()), MountOption::Subtype("lunfs-nodes".into())];
        config.acl = SessionACL::All;
        // Several threads, so that a slow write to the image does not delay other requests.
        config.n_threads = Some(4);
        let session = fuser::spawn_mount(Files { disks: disks.clone() }, dir, &config).expect("FUSE can be mounted");
        Self { mounted, session: Some(session), disks }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for disk in &self.disks {
            disk.end();
        }
        undo(&self.mounted);
        if let Some(session) = self.session.take() {
            let _ = session.join();
        }
    }
}

struct Files {
    disks: Vec<Arc<Disk>>,
}

/// The timeout of dentries and attributes, which never change.
const CACHE_TIMEOUT: Duration = Duration::from_secs(1 << 30);

impl Files {
    /// The root is number 1, the disks follow.
    fn disk(&self, inode: INodeNo) -> Option<&Arc<Disk>> {
        self.disks.get(usize::try_from(inode.0).ok()?.checked_sub(2)?)
    }

    fn attributes(&self, inode: INodeNo) -> Option<FileAttr> {
        let (kind, size, perm) = match self.disk(inode) {
            Some(disk) => (FileType::RegularFile, disk.size_bytes(), 0o600),
            None if inode == INodeNo::ROOT => (FileType::Directory, 0, 0o755),
            None => return None,
        };
        Some(FileAttr {
            ino: inode,
            size,
            blocks: size.div_ceil(512),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        })
    }
}

impl Filesystem for Files {
    fn init(&mut self, _: &fuser::Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without these, the kernel allows few asynchronous requests in flight, and the held requests of one node would
        // block those of the other nodes.
        let _ = config.set_max_background(u16::MAX);
        let _ = config.set_congestion_threshold(u16::MAX);
        Ok(())
    }

    fn lookup(&self, _: &fuser::Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let index = (0..self.disks.len()).find(|index| name == file_name(*index).as_str());
        match index.and_then(|index| self.attributes(INodeNo(index as u64 + 2))) {
            Some(attributes) => reply.entry(&CACHE_TIMEOUT, &attributes, Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &fuser::Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(inode) {
            Some(attributes) => reply.attr(&CACHE_TIMEOUT, &attributes),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn open(&self, _: &fuser::Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // No page cache; and several writes of a node at once, so that a held one does not block the others.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES);
    }

    fn read(
        &self,
        from: &fuser::Request,
        inode: INodeNo,
        _: FileHandle,
        offset_bytes: u64,
        len_bytes: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.disk(inode) {
            Some(disk) => disk.submit(from.pid(), Request::Read { offset_bytes, len_bytes, reply }),
            None => reply.error(Errno::EISDIR),
        }
    }

    fn write(
        &self,
        from: &fuser::Request,
        inode: INodeNo,
        _: FileHandle,
        offset_bytes: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.disk(inode) {
            Some(disk) => disk.submit(from.pid(), Request::Write { offset_bytes, data: data.to_vec(), reply }),
            None => reply.error(Errno::EISDIR),
        }
    }

    fn fallocate(
        &self,
        _: &fuser::Request,
        inode: INodeNo,
        _: FileHandle,
        offset_bytes: u64,
        len_bytes: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        match self
            .disk(inode)
            .ok_or(Errno::EISDIR)
            .and_then(|disk| disk.fallocate(mode.bits(), offset_bytes, len_bytes))
        {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    fn fsync(&self, from: &fuser::Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.disk(inode) {
            Some(disk) => disk.submit(from.pid(), Request::Flush { reply }),
            None => reply.ok(),
        }
    }
}

//! A filesystem that does nothing: it keeps directory entries and sizes in memory, discards data and reads zeroes.
//!
//! It is the baseline for benchmarks: the cost of FUSE and a transport when the filesystem itself costs nothing. It
//! negotiates the same FUSE features as a lunfs mount.
//!
//! `null_fs DIR [native|fuser]` mounts it, and exits when DIR is unmounted.

use std::collections::HashMap;
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, Caller, DirEntry, FileKind, OpenFlags, SeekTarget, SetAttr, Timestamp, WriteFlags};
use fuse::{
    AttributeService, Attributes, DataService, DirectoryService, Entry, EntryService, Errno, FuseNodeId, IoctlService,
    LookupResult, Opened, Process, Reader, RenameFlags, Requester, Service, Session, SpaceService, StatfsReply,
    Transport, TransportOptions, XattrService,
};
use mounts::mountinfo::FsType;
use mounts::syscall::{self, Source};

const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
const BLOCK_BYTES: u32 = 4096;
const EXISTS: Errno = Errno(17);
const NOT_FOUND: Errno = Errno(2);

/// Inodes and directory entries. Inodes are never freed: a benchmark ends before that matters.
struct Tree {
    inodes: HashMap<u64, Attr>,
    entries: HashMap<(u64, Vec<u8>), u64>,
    next: u64,
}

struct NullFs {
    tree: Mutex<Tree>,
    zeroes: Arc<[u8]>,
}

/// The first `len` bytes of a shared buffer of zeroes.
struct Zeroes {
    all: Arc<[u8]>,
    len: usize,
}

impl Deref for Zeroes {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.all.get(..self.len).unwrap_or_default()
    }
}

impl NullFs {
    fn new(options: &TransportOptions) -> Self {
        let root = attr(FuseNodeId::ROOT.0, FileKind::Directory, 0o755);
        let inodes = root.map(|root| (root.ino.get(), root)).into_iter().collect();
        let tree = Tree { inodes, entries: HashMap::new(), next: 2 };
        let zeroes = vec![0; usize::try_from(options.write_max_bytes).unwrap_or_default()].into();
        Self { tree: Mutex::new(tree), zeroes }
    }

    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.tree.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn create_inode(&self, parent: FuseNodeId, name: &[u8], kind: FileKind, mode: u32) -> Result<Entry, Errno> {
        let mut tree = self.tree();
        let name = (parent.0, name.to_vec());
        if tree.entries.contains_key(&name) {
            return Err(EXISTS);
        }
        let number = tree.next;
        let attr = attr(number, kind, mode & 0o7777).ok_or(Errno::IO)?;
        tree.next += 1;
        tree.inodes.insert(number, attr);
        tree.entries.insert(name, number);
        Ok(entry(attr))
    }

    fn remove(&self, parent: FuseNodeId, name: &[u8]) -> Result<(), Errno> {
        self.tree().entries.remove(&(parent.0, name.to_vec())).map(drop).ok_or(NOT_FOUND)
    }

    /// The entries of `dir` above cookie `after`. The cookie is the inode number, so the order is stable under creates
    /// and removals.
    fn entries_of(&self, dir: FuseNodeId, after: u64) -> Vec<(DirEntry, Attr)> {
        let tree = self.tree();
        let mut entries: Vec<_> =
            tree.entries.iter().filter(|((parent, _), number)| *parent == dir.0 && **number > after).collect();
        entries.sort_unstable_by_key(|(_, number)| **number);
        let found = entries.into_iter().filter_map(|((_, name), number)| {
            let attr = *tree.inodes.get(number)?;
            Some((DirEntry { ino: attr.ino, kind: attr.kind, name: name.clone(), cookie: *number }, attr))
        });
        found.collect()
    }
}

fn attr(number: u64, kind: FileKind, permissions: u32) -> Option<Attr> {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = Timestamp { sec: i64::try_from(since.as_secs()).unwrap_or(i64::MAX), nsec: since.subsec_nanos() };
    Some(Attr {
        ino: InodeNo::new(number)?,
        generation: 0,
        kind,
        permissions,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: (0, 0),
        size_bytes: 0,
        sectors: 0,
        block_size_bytes: BLOCK_BYTES,
        atime: now,
        mtime: now,
        ctime: now,
        is_passing: false,
    })
}

fn entry(attr: Attr) -> Entry {
    Entry { node: FuseNodeId(attr.ino.get()), attr, valid: FOREVER, attr_valid: FOREVER }
}

impl EntryService for NullFs {
    async fn lookup(&self, _: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<LookupResult, Errno> {
        let tree = self.tree();
        let found = tree.entries.get(&(parent.0, name.to_vec())).and_then(|number| tree.inodes.get(number));
        Ok(found.map_or(LookupResult::Nothing { valid: FOREVER }, |attr| LookupResult::Entry(entry(*attr))))
    }

    fn forget(&self, _node: FuseNodeId, _count: u64) {}

    async fn mknod(
        &self,
        _: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        _rdev: (u32, u32),
        _caller: Caller,
    ) -> Result<Entry, Errno> {
        self.create_inode(parent, name, FileKind::from_mode(mode).unwrap_or(FileKind::Regular), mode)
    }

    async fn create(
        &self,
        _: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        _exclusive: bool,
        _flags: OpenFlags,
        _caller: Caller,
    ) -> Result<(Entry, Opened), Errno> {
        Ok((
            self.create_inode(parent, name, FileKind::Regular, mode)?,
            Opened { keep_cache: true, ..Opened::default() },
        ))
    }

    async fn mkdir(
        &self,
        _: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        _caller: Caller,
    ) -> Result<Entry, Errno> {
        self.create_inode(parent, name, FileKind::Directory, mode)
    }

    async fn symlink(
        &self,
        _: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        _target: &[u8],
        _caller: Caller,
    ) -> Result<Entry, Errno> {
        self.create_inode(parent, name, FileKind::Symlink, 0o777)
    }

    async fn link(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _parent: FuseNodeId,
        _name: &[u8],
        _caller: Caller,
    ) -> Result<Entry, Errno> {
        Err(Errno::NOSYS)
    }

    async fn unlink(&self, _: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<(), Errno> {
        self.remove(parent, name)
    }

    async fn rmdir(&self, _: &Requester, parent: FuseNodeId, name: &[u8]) -> Result<(), Errno> {
        self.remove(parent, name)
    }

    async fn rename(
        &self,
        _: &Requester,
        source: (FuseNodeId, &[u8]),
        target: (FuseNodeId, &[u8]),
        flags: RenameFlags,
        _caller: Caller,
    ) -> Result<(), Errno> {
        if flags.whiteout {
            return Err(Errno::INVAL);
        }
        let mut tree = self.tree();
        let number = tree.entries.remove(&(source.0.0, source.1.to_vec())).ok_or(NOT_FOUND)?;
        tree.entries.insert((target.0.0, target.1.to_vec()), number);
        Ok(())
    }
}

impl AttributeService for NullFs {
    async fn getattr(&self, _: &Requester, node: FuseNodeId) -> Result<Attributes, Errno> {
        let attr = *self.tree().inodes.get(&node.0).ok_or(Errno::STALE)?;
        Ok(Attributes { attr, valid: FOREVER })
    }

    async fn setattr(
        &self,
        _: &Requester,
        node: FuseNodeId,
        change: &SetAttr,
        _process: Process,
    ) -> Result<Attributes, Errno> {
        let mut tree = self.tree();
        let attr = tree.inodes.get_mut(&node.0).ok_or(Errno::STALE)?;
        attr.permissions = change.permissions.unwrap_or(attr.permissions);
        attr.uid = change.uid.unwrap_or(attr.uid);
        attr.gid = change.gid.unwrap_or(attr.gid);
        attr.size_bytes = change.size_bytes.unwrap_or(attr.size_bytes);
        Ok(Attributes { attr: *attr, valid: FOREVER })
    }

    async fn readlink(&self, _node: FuseNodeId) -> Result<Vec<u8>, Errno> {
        Err(Errno::NOSYS)
    }
}

impl DataService for NullFs {
    type Data = Zeroes;

    async fn open(
        &self,
        _: &Requester,
        _node: FuseNodeId,
        _flags: OpenFlags,
        _caller: Caller,
    ) -> Result<Opened, Errno> {
        Ok(Opened { keep_cache: true, ..Opened::default() })
    }

    async fn read(
        &self,
        _: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        len_bytes: u32,
        _reader: Reader,
    ) -> Result<Zeroes, Errno> {
        let size = self.tree().inodes.get(&node.0).map_or(0, |attr| attr.size_bytes);
        let left = size.saturating_sub(offset_bytes).min(len_bytes.into());
        Ok(Zeroes { all: Arc::clone(&self.zeroes), len: usize::try_from(left).unwrap_or_default() })
    }

    async fn write(
        &self,
        _: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        data: Vec<u8>,
        _flags: WriteFlags,
        _process: Process,
    ) -> Result<u32, Errno> {
        let mut tree = self.tree();
        let attr = tree.inodes.get_mut(&node.0).ok_or(Errno::STALE)?;
        attr.size_bytes = attr.size_bytes.max(offset_bytes.saturating_add(data.len() as u64));
        attr.sectors = attr.size_bytes.div_ceil(512);
        u32::try_from(data.len()).map_err(|_| Errno::INVAL)
    }

    async fn seek(&self, _node: FuseNodeId, _offset_bytes: i64, _target: SeekTarget) -> Result<i64, Errno> {
        Err(Errno::NOSYS)
    }

    async fn fsync(&self, _node: FuseNodeId) -> Result<(), Errno> {
        Ok(())
    }

    async fn syncfs(&self) -> Result<(), Errno> {
        Ok(())
    }
}

impl DirectoryService for NullFs {
    async fn readdir(
        &self,
        _: &Requester,
        node: FuseNodeId,
        after: u64,
        add: &mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> Result<(), Errno> {
        for (name, _) in self.entries_of(node, after) {
            if !add(&name) {
                break;
            }
        }
        Ok(())
    }

    async fn readdirplus(
        &self,
        _: &Requester,
        node: FuseNodeId,
        after: u64,
        _count_max: usize,
        add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> Result<(), Errno> {
        for (name, attr) in self.entries_of(node, after) {
            if !add(&name, &entry(attr)) {
                break;
            }
        }
        Ok(())
    }
}

impl SpaceService for NullFs {
    async fn statfs(&self, _node: FuseNodeId) -> Result<StatfsReply, Errno> {
        let blocks = 1 << 30;
        Ok(StatfsReply {
            block_size_bytes: BLOCK_BYTES,
            blocks_total: blocks,
            blocks_free: blocks,
            blocks_available: blocks,
            inodes_total: blocks,
            inodes_free: blocks,
            name_max_bytes: 255,
        })
    }
}

impl XattrService for NullFs {}

impl IoctlService for NullFs {}

impl Service for NullFs {}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args_os().skip(1);
    let dir = std::fs::canonicalize(arguments.next().ok_or("usage: null_fs DIR [native|fuser]")?)?;
    let transport = match arguments.next().as_deref().and_then(|name| name.to_str()) {
        None | Some("native") => Transport::Native,
        Some("fuser") => Transport::Fuser,
        Some(other) => return Err(format!("{other}: no such transport").into()),
    };
    let options = TransportOptions { transport, ..TransportOptions::default() };
    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    let fuse = support::features::open_fuse()?;
    let source = Source { kind: FsType::Fuse, device: Path::new("null"), block_bytes: 0 };
    syscall::mount(&fuse, source, &dir, rustix::mount::MountFlags::empty(), &[])?;
    let service = Arc::new(NullFs::new(&options));
    let session = Session::open(fuse, service, runtime.handle().clone(), options, None)?;
    syscall::set_readahead(syscall::mounted_at(&dir)?.fs, options.write_max_bytes);
    drop(session.run()?);
    Ok(())
}

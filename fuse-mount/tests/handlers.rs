//! Tests the handlers' replies to the kernel, on a real volume in memory.

// An unexpected result fails the test.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::sync::Arc;

use block::mem::MemDevice;
use fs_core::format::dinode::RawDinode;
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::attr::{
    Caller, FileKind, OpenFlags, RenameMode, SeekTarget, SetAttr, SetXattr, Timestamp, WriteFlags, XattrMode,
};
use fuse::{
    AttributeService, DataService, DirectoryService, Entry, EntryService, Errno, FuseNodeId, LookupResult, Process,
    Reader, RenameFlags, Requester, SpaceService, XattrService,
};
use fuse_mount::handlers::Handlers;
use node::linux::clock::Clock;

const VOLUME_BYTES: u64 = 64 << 20;
const ROOT: FuseNodeId = FuseNodeId::ROOT;
const USER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };
const READ: OpenFlags = OpenFlags { write: false, truncate: false, append: false };

const fn process_of(caller: Caller) -> Process {
    Process { caller, pid: 0 }
}

async fn volume() -> (Arc<Fs>, Handlers) {
    use block::device::BlockDevice;
    let device = MemDevice::new(VOLUME_BYTES);
    let options = mkfs::options::Options { journals: Some(1), journal_bytes: Some(8 << 20), ..Default::default() };
    let plan = mkfs::plan::Plan::new(VOLUME_BYTES, &device.geometry(), &options).unwrap();
    let identity = mkfs::options::Identity::new(None, Timestamp::default());
    mkfs::format(&device, &plan, &identity, false, &|_| {}).await.unwrap();
    give_root_a_generation(&device).await;
    let fs = Fs::mount(Arc::new(device), MountOptions::default(), Arc::new(Clock)).await.unwrap();
    (Arc::clone(&fs), Handlers::new(fs))
}

/// Gives the root a non-zero generation, as other implementations may. The block is marked as having no checksum.
async fn give_root_a_generation(device: &MemDevice) {
    use block::device::{BlockDevice, Durability, IoBuf};
    let superblock = fs_core::mount::read_superblock(device).await.unwrap();
    let offset_bytes = superblock.root.get() << superblock.block_size.shift();
    let mut block = device.read(offset_bytes, IoBuf::zeroed(superblock.block_size.bytes())).await.unwrap();
    block[8..16].fill(0);
    let at = std::mem::offset_of!(RawDinode, generation);
    block[at..at + 8].copy_from_slice(&7_u64.to_be_bytes());
    device.write(offset_bytes, block, Durability::Durable).await.unwrap();
}

async fn create(handlers: &Handlers, name: &[u8]) -> Entry {
    handlers.create(Requester::none(), ROOT, name, 0o100_644, true, READ, USER).await.unwrap().0
}

#[tokio::test]
async fn root_has_node_id_one_and_reports_its_inode_number() {
    let (fs, handlers) = volume().await;
    let root = handlers.getattr(Requester::none(), ROOT).await.unwrap().attr;
    assert_eq!(root.ino, fs.root());
    assert_ne!(root.ino.get(), ROOT.0);
    assert_eq!(root.generation, 7);
    assert_eq!(root.kind, FileKind::Directory);
    let file = create(&handlers, b"file").await;
    assert_eq!(file.node, FuseNodeId(file.attr.ino.get()));
    assert_eq!(handlers.getattr(Requester::none(), FuseNodeId(0)).await.unwrap_err(), Errno::STALE);
}

#[tokio::test]
async fn lookup_of_dot_resolves_a_file_handle() {
    let (fs, handlers) = volume().await;
    let file = create(&handlers, b"file").await;
    let found = |node, name: &'static [u8]| {
        let handlers = &handlers;
        async move {
            match handlers.lookup(Requester::none(), node, name).await {
                Ok(LookupResult::Entry(entry)) => Ok((entry.node, entry.attr.generation)),
                Ok(LookupResult::Nothing { .. }) => panic!("something that may be remembered"),
                Err(errno) => Err(errno),
            }
        }
    };
    assert_eq!(found(file.node, b".").await, Ok((file.node, file.attr.generation)));
    let dir = handlers.mkdir(Requester::none(), ROOT, b"dir", 0o755, USER).await.unwrap();
    for (node, name) in [(ROOT, b".".as_slice()), (ROOT, b".."), (dir.node, b"..")] {
        assert_eq!(found(node, name).await, Ok((ROOT, 0)), "the kernel knows no other root than generation 0");
    }
    for node in [0, 2, fs.root().get(), file.node.0 + 1, u64::MAX] {
        assert_eq!(found(FuseNodeId(node), b".").await, Err(Errno::STALE), "{node}");
    }
}

#[tokio::test]
async fn missing_entry_gets_a_cacheable_negative_reply() {
    let (_fs, handlers) = volume().await;
    match handlers.lookup(Requester::none(), ROOT, b"nothing").await.unwrap() {
        LookupResult::Nothing { valid } => assert!(!valid.is_zero()),
        LookupResult::Entry(entry) => panic!("{entry:?}"),
    }
    create(&handlers, b"nothing").await;
    assert!(matches!(handlers.lookup(Requester::none(), ROOT, b"nothing").await.unwrap(), LookupResult::Entry(_)));
}

#[tokio::test]
async fn create_opens_an_existing_file_unless_exclusive() {
    let (_fs, handlers) = volume().await;
    let first = create(&handlers, b"file").await;
    handlers
        .write(Requester::none(), first.node, 0, b"data".to_vec(), WriteFlags::default(), process_of(USER))
        .await
        .unwrap();
    let truncating = OpenFlags { write: true, truncate: true, append: false };
    let (second, opened) =
        handlers.create(Requester::none(), ROOT, b"file", 0o100_644, false, truncating, USER).await.unwrap();
    assert_eq!((second.node, second.attr.size_bytes), (first.node, 0));
    assert!(opened.keep_cache);
    assert_eq!(handlers.getattr(Requester::none(), first.node).await.unwrap().attr.size_bytes, 0);
    let refused = handlers.create(Requester::none(), ROOT, b"file", 0o100_644, true, READ, USER).await;
    assert_eq!(refused.unwrap_err(), Errno(17));
}

/// The kernel treats a file that CREATE opens as new, and checks nothing. If a check is needed, ESTALE makes it repeat
/// the lookup.
#[tokio::test]
async fn create_of_an_existing_entry_that_needs_checks_fails_with_estale() {
    let (_fs, handlers) = volume().await;
    handlers.mkdir(Requester::none(), ROOT, b"directory", 0o755, USER).await.unwrap();
    handlers.symlink(Requester::none(), ROOT, b"link", b"elsewhere", USER).await.unwrap();
    handlers
        .create(Requester::none(), ROOT, b"secret", 0o100_600, true, READ, Caller { uid: 7, ..USER })
        .await
        .unwrap();
    for name in ["directory", "link", "secret"] {
        let opened = handlers.create(Requester::none(), ROOT, name.as_bytes(), 0o100_644, false, READ, USER).await;
        assert_eq!(opened.unwrap_err(), Errno::STALE, "{name}");
    }
    handlers
        .create(Requester::none(), ROOT, b"secret", 0o100_644, false, READ, Caller { uid: 0, ..USER })
        .await
        .unwrap();
}

#[tokio::test]
async fn full_readdirplus_reply_continues_after_its_last_entry() {
    let (_fs, handlers) = volume().await;
    for number in 0..50 {
        create(&handlers, format!("file{number}").as_bytes()).await;
    }
    let (mut names, mut after) = (Vec::new(), 0);
    loop {
        let (mut slots_left, before, start) = (7, names.len(), after);
        let mut add = |name: &fs_core::types::attr::DirEntry, entry: &Entry| {
            slots_left -= 1;
            if slots_left < 0 {
                return false;
            }
            assert_eq!(entry.attr.ino, name.ino);
            after = name.cookie;
            names.push(name.name.clone());
            true
        };
        handlers.readdirplus(Requester::none(), ROOT, start, 20, &mut add).await.unwrap();
        if names.len() == before {
            break;
        }
    }
    assert_eq!(names.len(), 52);
    names.sort();
    names.dedup();
    assert_eq!(names.len(), 52);
}

#[tokio::test]
async fn seek_finds_data_and_holes_and_read_stops_at_eof() {
    let (_fs, handlers) = volume().await;
    let file = create(&handlers, b"file").await.node;
    let written = handlers
        .write(Requester::none(), file, 1 << 20, vec![7; 10], WriteFlags::default(), process_of(USER))
        .await
        .unwrap();
    assert_eq!(written, 10);
    assert_eq!(handlers.seek(file, 0, SeekTarget::Hole).await.unwrap(), 0);
    assert!(handlers.seek(file, 0, SeekTarget::Data).await.unwrap() <= 1 << 20);
    assert_eq!(handlers.seek(file, 2 << 20, SeekTarget::Data).await.unwrap_err(), Errno::NXIO);
    assert_eq!(handlers.seek(file, -1, SeekTarget::Data).await.unwrap_err(), Errno::NXIO);
    let data = handlers.read(Requester::none(), file, (1 << 20) + 5, 100, Reader::Process).await.unwrap();
    assert_eq!(&*data, [7; 5]);
}

#[tokio::test]
async fn unlinked_file_exists_until_the_kernel_forgets_it() {
    let (fs, handlers) = volume().await;
    let file = create(&handlers, b"file").await.node;
    let flags = RenameFlags { mode: RenameMode::NoReplace, whiteout: false };
    handlers.rename(Requester::none(), (ROOT, b"file"), (ROOT, b"other"), flags, Caller::default()).await.unwrap();
    handlers.unlink(Requester::none(), ROOT, b"other").await.unwrap();
    assert_eq!(handlers.getattr(Requester::none(), file).await.unwrap().attr.nlink, 0);
    handlers.forget(file, 1);
    // A FORGET never drops the root's reference.
    handlers.forget(ROOT, 1);
    handlers.getattr(Requester::none(), ROOT).await.unwrap();
    fs.unmount().await.unwrap();
}

#[tokio::test]
async fn chown_clears_setuid_even_for_root() {
    let (_fs, handlers) = volume().await;
    let file = create(&handlers, b"file").await.node;
    let permissions = SetAttr { permissions: Some(0o6755), ..SetAttr::default() };
    assert_eq!(
        handlers.setattr(Requester::none(), file, &permissions, process_of(USER)).await.unwrap().attr.permissions,
        0o6755
    );
    let owner = SetAttr { uid: Some(13), ..SetAttr::default() };
    let changed = handlers.setattr(Requester::none(), file, &owner, process_of(Caller::default())).await.unwrap().attr;
    assert_eq!((changed.uid, changed.permissions), (13, 0o755));
}

#[tokio::test]
async fn statfs_counts_are_consistent() {
    let (_fs, handlers) = volume().await;
    let statfs = handlers.statfs(ROOT).await.unwrap();
    assert!(statfs.blocks_free <= statfs.blocks_total);
    assert_eq!(statfs.inodes_free, statfs.blocks_free);
    assert!(statfs.inodes_total > statfs.inodes_free);
    assert_eq!(statfs.name_max_bytes, 255);
}

#[tokio::test]
async fn xattrs_are_set_listed_and_refused_with_the_right_errno() {
    let (_fs, handlers) = volume().await;
    let file = create(&handlers, b"file").await.node;
    let how = SetXattr::default();
    handlers.setxattr(Requester::none(), file, b"user.a", b"value", &how, process_of(USER)).await.unwrap();
    handlers.setxattr(Requester::none(), file, b"trusted.b", b"", &how, process_of(USER)).await.unwrap();
    assert_eq!(handlers.getxattr(Requester::none(), file, b"user.a").await.unwrap(), b"value");
    assert_eq!(handlers.listxattr(file, USER).await.unwrap(), b"user.a\0");
    assert_eq!(handlers.listxattr(file, Caller::default()).await.unwrap(), b"user.a\0trusted.b\0");
    let create_only = SetXattr { mode: XattrMode::Create, ..how.clone() };
    assert_eq!(
        handlers.setxattr(Requester::none(), file, b"user.a", b"", &create_only, process_of(USER)).await.unwrap_err(),
        Errno(17)
    );
    assert_eq!(
        handlers.setxattr(Requester::none(), file, b"what.a", b"", &how, process_of(USER)).await.unwrap_err(),
        Errno::OPNOTSUPP
    );
    handlers.removexattr(Requester::none(), file, b"user.a", process_of(USER)).await.unwrap();
    assert_eq!(handlers.getxattr(Requester::none(), file, b"user.a").await.unwrap_err(), Errno(61));
}

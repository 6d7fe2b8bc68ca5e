//! Tests glimpses of a file that a peer is changing, and the report of which node holds an awaited lock.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use block::device::BlockDevice;
use block::mem::MemDevice;
use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::attr::{Caller, Timestamp, WriteFlags};
use fs_core::types::env::Env;
use fs_core::volume::atime::Atime;
use tokio::task::JoinHandle;

use super::Identity;
use crate::runtime::ClusterNode;

const VOLUME_BYTES: u64 = 256 << 20;

async fn volume() -> Arc<dyn BlockDevice> {
    let device: Arc<dyn BlockDevice> = Arc::new(MemDevice::new(VOLUME_BYTES));
    let options = mkfs::options::Options { journals: Some(2), journal_bytes: Some(8 << 20), ..Default::default() };
    let plan = mkfs::plan::Plan::new(VOLUME_BYTES, &device.geometry(), &options).unwrap();
    let identity = mkfs::options::Identity::new(None, Timestamp { sec: 1_600_000_000, nsec: 0 });
    mkfs::format(&*device, &plan, &identity, false, &|_| ()).await.unwrap();
    assert!(mkfs::make_shareable(Arc::clone(&device), &plan, &identity).await.unwrap());
    device
}

/// A clock that does not advance, so that every change counts as recent.
struct FixedClock;

impl Env for FixedClock {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_700_000_000, nsec: 0 }
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

struct Node {
    cluster_node: ClusterNode,
    fs: Arc<Fs>,
    demotion_task: JoinHandle<()>,
}

impl Node {
    async fn new(device: &Arc<dyn BlockDevice>, name: &str) -> Self {
        let identity = Identity { name: Some(name.to_owned()), ..Identity::default() };
        let cluster_node = ClusterNode::join(Arc::clone(device), &identity, None).await.unwrap();
        let mounted =
            Fs::mount_with(cluster_node.device(), MountOptions::default(), Arc::new(FixedClock), cluster_node.locks());
        let fs = mounted.await.unwrap();
        let demotion_task = tokio::spawn(Arc::clone(&fs).share());
        tokio::spawn(Arc::clone(&fs).background());
        Self { cluster_node, fs, demotion_task }
    }

    async fn end(self) {
        self.fs.unmount().await.unwrap();
        self.cluster_node.leave(true).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stat_of_a_changing_file_does_not_demote_the_writer() {
    let (device, me) = (volume().await, Caller::default());
    let writer = Node::new(&device, "writer").await;
    let watcher = Node::new(&device, "watcher").await;
    let root = writer.fs.root();
    let log = writer.fs.mknod(root, b"log", 0o100_644, (0, 0), me).await.unwrap().ino;
    let grow = async |size_bytes| {
        let written = writer.fs.write(log, size_bytes - 1, vec![7], WriteFlags::default(), me).await;
        assert_eq!(written.unwrap(), 1);
    };
    // Without a reference to the inode, the watcher cannot glimpse it and takes the glock.
    assert!(!watcher.fs.lookup(root, b"log").await.unwrap().is_passing);
    for size_bytes in 1..=20 {
        grow(size_bytes).await;
        let seen = match size_bytes % 3 {
            0 => watcher.fs.getattr(log).await.unwrap(),
            1 => {
                let seen = watcher.fs.lookup(root, b"log").await.unwrap();
                watcher.fs.forget(log, 1);
                seen
            }
            _ => {
                let mut seen = None;
                let mut note = |entry: &fs_core::types::attr::DirEntry, attr: &_, _| {
                    seen = (entry.name == b"log").then_some(*attr).or(seen);
                    true
                };
                watcher.fs.readdirplus(root, 0, Atime::Update, &mut note).await.unwrap();
                watcher.fs.forget(log, 1);
                seen.unwrap()
            }
        };
        assert_eq!((seen.size_bytes, seen.is_passing), (size_bytes, true));
    }
    // The file has not changed since the last glimpse, so the watcher takes the glock.
    let seen = watcher.fs.getattr(log).await.unwrap();
    assert_eq!((seen.size_bytes, seen.is_passing), (20, false));

    // The unlinked inode survives while the watcher references it, although the watcher has not held its glock since
    // the last change.
    grow(21).await;
    writer.fs.unlink(root, b"log").await.unwrap();
    writer.fs.forget(log, 1);
    let seen = watcher.fs.getattr(log).await.unwrap();
    assert_eq!((seen.size_bytes, seen.nlink), (21, 0));
    assert_eq!(watcher.fs.read(log, 0, 100).await.unwrap().len(), 21);
    assert!(matches!(watcher.fs.lookup(root, b"log").await, Err(FsError::NotFound)));
    watcher.fs.forget(log, 1);
    watcher.end().await;
    writer.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_wait_names_the_holder() {
    let (device, me) = (volume().await, Caller::default());
    let holder = Node::new(&device, "holder").await;
    let waiter = Node::new(&device, "waiter").await;
    let root = holder.fs.root();
    holder.fs.mkdir(root, b"dir", 0o755, me).await.unwrap();
    holder.demotion_task.abort();
    let waiting = tokio::spawn({
        let fs = Arc::clone(&waiter.fs);
        async move { fs.lookup(root, b"dir").await }
    });
    let waits = async || waiter.cluster_node.cluster_handle().locks(Vec::new()).await.waits;
    // The background work may be waiting for another lock.
    let wait = loop {
        match waits().await.into_iter().find(|wait| wait.number == root.get()) {
            Some(wait) => break wait,
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    assert_eq!(wait.held_by, ["holder"]);
    tokio::spawn(Arc::clone(&holder.fs).share());
    waiting.await.unwrap().unwrap();
    waiter.end().await;
    holder.end().await;
}

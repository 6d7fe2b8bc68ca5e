//! Finds the programs of all nodes that keep deleted files open, for `lunfs locks`.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use control::file_locks::DeletedFile;
use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Name};
use mounts::mountinfo::{self, FsId};
use node::runtime::ClusterHandle;
use parking_lot::Mutex;
use support::proc::{self, Mapping};

use super::inquiries::{self, Inquiry};

/// With [`inquiries::shorten`], this many fit into a message to a peer and into a line of the control protocol.
const FILES_MAX: usize = 24;
const POLL: Duration = Duration::from_millis(20);
/// How long a result stays valid, so that the poll which has started the search gets it.
const VALID_FOR: Duration = Duration::from_millis(500);
/// A search reads a file for each descriptor on the host.
const SEARCH_MAX: Duration = Duration::from_secs(3);

/// `None` while a node is searching.
type Found = Option<Vec<DeletedFile>>;

#[derive(Default)]
enum Search {
    #[default]
    Idle,
    Running,
    Done(Instant, Vec<DeletedFile>),
}

/// Holds no strong reference, because the cluster node keeps a copy.
#[derive(Clone)]
pub(crate) struct DeletedFiles {
    fs: Weak<Fs>,
    mount: FsId,
    search: Arc<Mutex<Search>>,
}

impl DeletedFiles {
    pub(super) fn new(fs: &Arc<Fs>, mount: FsId) -> Self {
        Self { fs: Arc::downgrade(fs), mount, search: Arc::default() }
    }

    /// Those of the nodes that have replied in time. Paths start at the root of the volume.
    pub(super) async fn all(&self, cluster: &ClusterHandle) -> Vec<DeletedFile> {
        let began = Instant::now();
        loop {
            let mut replies: Vec<(String, Option<Found>)> = inquiries::ask(cluster, &Inquiry::DeletedFiles).await;
            replies.push((cluster.identity().0, Some(self.own())));
            if replies.iter().all(|(_, reply)| *reply != Some(None)) || began.elapsed() >= SEARCH_MAX {
                let of_node = |(node, files): (String, Option<Found>)| {
                    files.into_iter().flatten().flatten().map(move |file| DeletedFile { node: node.clone(), ..file })
                };
                return replies.into_iter().flat_map(of_node).take(FILES_MAX).collect();
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Those of this node. It does not block: while a thread searches `/proc`, the caller is to ask again.
    pub(super) fn own(&self) -> Found {
        let mut search = self.search.lock();
        match &*search {
            Search::Running => return None,
            Search::Done(at, files) if at.elapsed() < VALID_FOR => return Some(files.clone()),
            Search::Idle | Search::Done(..) => {}
        }
        let inodes: BTreeSet<u64> = self.fs.upgrade().iter().flat_map(|fs| fs.orphans_in_use()).collect();
        if inodes.is_empty() {
            return Some(Vec::new());
        }
        let this = self.clone();
        let run = move || {
            let files = this.find(&inodes);
            *this.search.lock() = Search::Done(Instant::now(), files);
        };
        *search = std::thread::Builder::new().spawn(run).map_or(Search::Idle, |_| Search::Running);
        None
    }

    fn find(&self, inodes: &BTreeSet<u64>) -> Vec<DeletedFile> {
        let of_process = |process: u32| {
            let mapped = Mapping::all(process, (self.mount.major, self.mount.minor)).into_iter().map(|it| it.ino);
            let mut used: BTreeSet<u64> = mapped.filter(|ino| inodes.contains(ino)).collect();
            used.extend(self.open_in(process, inodes));
            used.into_iter().map(move |inode| self.describe(process, inode))
        };
        proc::pids().into_iter().flatten().flat_map(of_process).take(FILES_MAX).collect()
    }

    /// Those of `inodes` that a process has open. stat(2) would wait for this daemon, so this reads `fdinfo`.
    fn open_in(&self, process: u32, inodes: &BTreeSet<u64>) -> Vec<u64> {
        let inode_of = |descriptor: u32| {
            let info = proc::Status::new(proc::text(process, &format!("fdinfo/{descriptor}")).ok()?);
            let inode = info.field("ino")?.trim().parse().ok().filter(|inode| inodes.contains(inode))?;
            let id = info.field("mnt_id")?.trim().parse().ok();
            let mounts = mountinfo::of_process(process).ok()?;
            mounts.iter().any(|mount| Some(mount.id) == id && mount.fs == self.mount).then_some(inode)
        };
        proc::numbers(process, "fdinfo").into_iter().flatten().filter_map(inode_of).collect()
    }

    fn describe(&self, process: u32, inode: u64) -> DeletedFile {
        let program = String::from_utf8_lossy(proc::bytes(process, "comm").unwrap_or_default().trim_ascii_end()).into();
        let path = self.fs.upgrade().and_then(|fs| fs.path_of_lock(Name { kind: Kind::Inode, number: inode }));
        let path = inquiries::shorten(&path.unwrap_or_default());
        DeletedFile { node: String::new(), process, program, inode, path }
    }
}

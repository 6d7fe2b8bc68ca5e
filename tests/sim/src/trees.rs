//! Measures a node that changes a tree of small directories, which its peer may have read.

use std::sync::Arc;

use fs_core::fs::Fs;
use fs_core::types::{Caller, DirEntry, FileKind, InodeNo, SetAttr};
use fs_core::volume::atime::Atime;
use parking_lot::Mutex;

use super::contention::Node;
use super::executor::{MS, Micros, SECOND};
use super::simulation::Simulation;

const DIRECTORIES: usize = 750;
const FILES_PER_DIRECTORY: usize = 2;
/// The inodes below the top of a tree.
pub const INODES: u64 = (DIRECTORIES * (1 + FILES_PER_DIRECTORY)) as u64;
/// The time that the program and the kernel take for each call.
const CALL_TIME: Micros = 50;
const CALLER: Caller = Caller { uid: 0, gid: 0, umask: 0 };

/// The program that goes through the tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Walk {
    /// `rm -r`, in readdir order.
    Remove,
    /// `chown -R`, which changes a directory after its entries.
    Chown,
    /// `cp -al`, which sorts the entries by inode number.
    Link,
    /// It changes the first file of every 50th directory.
    Sparse,
}

/// The cost of a walk.
#[derive(Debug, Clone, Copy, Default)]
pub struct WalkCost {
    /// In microseconds.
    pub time: Micros,
    /// The demote requests that the peer has received.
    pub demotions: u64,
}

async fn list(fs: &Fs, dir: InodeNo) -> Vec<DirEntry> {
    let mut entries = Vec::new();
    let mut add = |entry: &DirEntry, _: &_, _| {
        entries.extend((!entry.is_special()).then(|| entry.clone()));
        true
    };
    fs.note_opendir(dir);
    fs.readdirplus(dir, 0, Atime::Update, &mut add).await.unwrap();
    entries
}

async fn make_tree(fs: &Fs, parent: InodeNo, name: &[u8]) -> InodeNo {
    let top = fs.mkdir(parent, name, 0o755, CALLER).await.unwrap().ino;
    for number in 0..DIRECTORIES {
        let dir = fs.mkdir(top, number.to_string().as_bytes(), 0o755, CALLER).await.unwrap().ino;
        for number in 0..FILES_PER_DIRECTORY {
            fs.mknod(dir, number.to_string().as_bytes(), 0o100_644, (0, 0), CALLER).await.unwrap();
        }
    }
    top
}

async fn read_tree(fs: &Fs, parent: InodeNo, name: &[u8]) {
    for dir in list(fs, fs.lookup(parent, name).await.unwrap().ino).await {
        list(fs, dir.ino).await;
    }
}

async fn change_tree(sim: &Simulation, node: &Node, top: InodeNo, walk: Walk) {
    let (fs, chown) = (&node.fs, SetAttr { uid: Some(7), ..SetAttr::default() });
    let mut directories = list(fs, top).await;
    if walk == Walk::Link {
        directories.sort_by_key(|entry| entry.ino);
    }
    for (number, dir) in directories.iter().enumerate() {
        assert_eq!(dir.kind, FileKind::Directory);
        sim.sleep(CALL_TIME).await;
        for (index, file) in list(fs, dir.ino).await.iter().enumerate() {
            sim.sleep(CALL_TIME).await;
            match walk {
                Walk::Remove => fs.unlink(dir.ino, &file.name).await.unwrap(),
                Walk::Link => {
                    let name = file.ino.to_string().into_bytes();
                    fs.link(file.ino, node.directories[1], &name, CALLER).await.unwrap();
                }
                Walk::Sparse if index > 0 || number % 50 > 0 => {}
                Walk::Chown | Walk::Sparse => _ = fs.setattr(file.ino, &chown, CALLER).await.unwrap(),
            }
        }
        match walk {
            Walk::Remove => fs.rmdir(top, &dir.name).await.unwrap(),
            Walk::Chown => _ = fs.setattr(dir.ino, &chown, CALLER).await.unwrap(),
            Walk::Link | Walk::Sparse => {}
        }
    }
    let parent = node.directories[0];
    match walk {
        Walk::Remove => fs.rmdir(parent, b"changed").await.unwrap(),
        Walk::Chown => _ = fs.setattr(top, &chown, CALLER).await.unwrap(),
        Walk::Link | Walk::Sparse => {}
    }
}

/// Returns the node that will change the tree, its peer, and the top of the tree.
async fn prepare(sim: &Arc<Simulation>, is_read_by_peer: bool) -> (Node, Node, InodeNo) {
    let (own, peer) = (Node::mount(sim, 0).await, Node::mount(sim, 1).await);
    let parent = own.directories[0];
    let top = make_tree(&own.fs, parent, b"changed").await;
    // The walk must leave this one to the peer, although it has been listed too.
    make_tree(&own.fs, parent, b"live").await;
    list(&own.fs, parent).await;
    if is_read_by_peer {
        read_tree(&peer.fs, parent, b"changed").await;
        read_tree(&peer.fs, parent, b"live").await;
    }
    own.fs.sync().await.unwrap();
    sim.sleep(2 * SECOND).await;
    (own, peer, top)
}

async fn measure(sim: &Arc<Simulation>, walk: Walk, is_read_by_peer: bool) -> WalkCost {
    let (own, peer, top) = prepare(sim, is_read_by_peer).await;
    let demotions = || peer.fs.stats().locks.demote_requests;
    let (began, before) = (sim.now(), demotions());
    change_tree(sim, &own, top, walk).await;
    let time = sim.now() - began;
    sim.sleep(2 * SECOND).await;
    WalkCost { time, demotions: demotions() - before }
}

/// Runs `walk` on a disk with a latency of 1 ms.
#[must_use]
pub fn cost(walk: Walk, is_read_by_peer: bool) -> WalkCost {
    simulate(move |sim| async move { measure(&sim, walk, is_read_by_peer).await })
}

/// The time of an unmount that follows the changes of `directories` directories of the tree at once.
#[must_use]
pub fn unmount_time(directories: usize) -> Micros {
    simulate(move |sim| async move {
        let (own, _peer, top) = prepare(&sim, true).await;
        let chown = SetAttr { uid: Some(7), ..SetAttr::default() };
        for dir in list(&own.fs, top).await.iter().take(directories) {
            for file in list(&own.fs, dir.ino).await {
                own.fs.setattr(file.ino, &chown, CALLER).await.unwrap();
            }
        }
        let began = sim.now();
        own.fs.unmount().await.unwrap();
        sim.now() - began
    })
}

/// What a cleanup has cost the peer, which has used the files that remain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CleanupCost {
    /// The glocks that the peer has to request again for the files of another directory.
    pub lost_beside: u64,
    /// The same for large files beside the removed ones.
    pub lost_large: u64,
    /// The exclusive glocks of small files that the cleaning node has kept.
    pub kept: u64,
}

/// Removes most files of two directories without opening their parent, as `rm a/*.old b/*.old` does. With `stays_busy`,
/// the thread then keeps changing a file of its own.
#[must_use]
pub fn cleanup_cost(stays_busy: bool) -> CleanupCost {
    simulate(move |sim| async move {
        let (own, peer) = (Node::mount(&sim, 0).await, Node::mount(&sim, 1).await);
        let parent = peer.directories[0];
        let mut kept = Vec::new();
        for name in ["a", "b", "beside"] {
            let dir = peer.fs.mkdir(parent, name.as_bytes(), 0o755, CALLER).await.unwrap().ino;
            for number in 0..68 {
                let name = format!("{number}.{}", if number < 60 { "old" } else { "db" });
                let ino = peer.fs.mknod(dir, name.as_bytes(), 0o100_644, (0, 0), CALLER).await.unwrap().ino;
                kept.extend((number >= 60).then_some(ino));
            }
        }
        let (large, small, beside) = (&kept[..8], &kept[8..16], &kept[16..]);
        for ino in large {
            peer.fs.setattr(*ino, &SetAttr { size_bytes: Some(1 << 20), ..SetAttr::default() }, CALLER).await.unwrap();
        }
        peer.fs.sync().await.unwrap();
        for name in ["a", "b"] {
            let dir = own.fs.lookup(parent, name.as_bytes()).await.unwrap().ino;
            for file in list(&own.fs, dir).await.iter().filter(|file| file.name.ends_with(b".old")) {
                sim.sleep(CALL_TIME).await;
                own.fs.unlink(dir, &file.name).await.unwrap();
            }
        }
        for _ in 0..if stays_busy { 14 } else { 4 } {
            sim.sleep(500 * MS).await;
            if stays_busy {
                own.fs.setattr(own.file, &SetAttr { uid: Some(7), ..SetAttr::default() }, CALLER).await.unwrap();
            }
        }
        let lost_beside = traffic_of_reads(&peer, &own, beside).await.0;
        let lost_large = traffic_of_reads(&peer, &own, large).await.0;
        CleanupCost { lost_beside, lost_large, kept: traffic_of_reads(&peer, &own, small).await.1 }
    })
}

/// The lock requests that `reader` makes to read `inodes`, and the demote requests that `other` gets for that.
async fn traffic_of_reads(reader: &Node, other: &Node, inodes: &[InodeNo]) -> (u64, u64) {
    let counts = || (reader.fs.stats().locks.requests, other.fs.stats().locks.demote_requests);
    let before = counts();
    for ino in inodes {
        reader.fs.read(*ino, 0, 1).await.unwrap();
    }
    (counts().0 - before.0, counts().1 - before.1)
}

fn simulate<T, F>(scenario: impl FnOnce(Arc<Simulation>) -> F) -> T
where
    T: Copy + Default + Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (sim, outcome) = (Simulation::calm(MS), Arc::new(Mutex::new(T::default())));
    let (inner, result, scenario) = (Arc::clone(&sim), Arc::clone(&outcome), scenario(Arc::clone(&sim)));
    sim.spawn(async move {
        *result.lock() = scenario.await;
        inner.finish();
    });
    sim.executor.run(|| sim.is_over()).unwrap();
    assert_eq!(sim.violation(), None);
    sim.dismantle();
    *outcome.lock()
}

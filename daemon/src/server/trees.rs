//! Decides which inodes may lie below a directory. An inode has no parent pointer, but it names its directory quota.

use std::collections::{BTreeSet, HashSet};

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fuse::FuseNodeId;
use futures_util::{StreamExt, stream};

const INODES_AT_ONCE: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum QuotaTree {
    Quota(u32),
    NoQuota,
    Deleted,
    Unknown,
}

impl QuotaTree {
    async fn of(fs: &Fs, node: FuseNodeId) -> Self {
        let Some(ino) = InodeNo::new(node.0).filter(|_| node != FuseNodeId::ROOT) else { return Self::NoQuota };
        match fs.lookup(ino, b".").await {
            Ok(_) => {}
            Err(FsError::Stale) => return Self::Deleted,
            Err(_) => return Self::Unknown,
        }
        let account = fs.directory_account(ino).await;
        fs.forget(ino, 1);
        account.map_or(Self::Unknown, |account| account.map_or(Self::NoQuota, |it| Self::Quota(it.id.id)))
    }

    fn may_contain(self, inode: Self) -> bool {
        match (self, inode) {
            (Self::Deleted, _) | (_, Self::Deleted) => false,
            (Self::NoQuota | Self::Unknown, _) | (_, Self::Unknown) => true,
            _ => self == inode,
        }
    }
}

async fn locate(fs: &Fs, nodes: Vec<FuseNodeId>) -> Vec<(FuseNodeId, QuotaTree)> {
    let trees = stream::iter(nodes).map(|node| async move { (node, QuotaTree::of(fs, node).await) });
    trees.buffer_unordered(INODES_AT_ONCE).collect().await
}

/// The elements of `nodes` whose tree is in `relation` with the tree of an element of `others`.
async fn select(
    fs: &Fs,
    nodes: Vec<FuseNodeId>,
    others: Vec<FuseNodeId>,
    relation: fn(QuotaTree, QuotaTree) -> bool,
) -> HashSet<FuseNodeId> {
    let others: BTreeSet<QuotaTree> = locate(fs, others).await.into_iter().map(|(_, tree)| tree).collect();
    let nodes = locate(fs, nodes).await.into_iter();
    nodes.filter(|(_, tree)| others.iter().any(|other| relation(*tree, *other))).map(|(node, _)| node).collect()
}

/// The elements of `inodes` that may lie below one of `directories`.
pub(super) async fn below(fs: &Fs, inodes: Vec<FuseNodeId>, directories: Vec<FuseNodeId>) -> HashSet<FuseNodeId> {
    select(fs, inodes, directories, |inode, directory| directory.may_contain(inode)).await
}

/// The elements of `directories` that may contain one of `inodes`.
pub(super) async fn above(fs: &Fs, directories: Vec<FuseNodeId>, inodes: Vec<FuseNodeId>) -> HashSet<FuseNodeId> {
    select(fs, directories, inodes, QuotaTree::may_contain).await
}

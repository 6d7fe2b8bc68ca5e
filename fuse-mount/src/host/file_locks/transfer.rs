//! Passes a node's file locks from one daemon to the next.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use super::{FileLocks, RANGES};
use crate::kernel::{Lock, LockKind, NodeId};

const RESTORED_AT_ONCE: usize = 64;

/// A lock, with one of the descriptions through which its owner has locked the file.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct HeldLock {
    node: u64,
    handle: u64,
    owner: u64,
    start: u64,
    end: u64,
    exclusive: bool,
    pid: u32,
    flock: bool,
}

impl FileLocks {
    /// The locks of this node's processes.
    pub(crate) fn held(&self) -> Vec<HeldLock> {
        let files = self.table.lock().files.clone();
        let ranges = self.member.look(|node| {
            let Some(locks) = node.locks() else { return Vec::new() };
            let listings = locks.ranges().filter(|listing| listing.name.class == RANGES);
            let all =
                listings.flat_map(|listing| listing.held.into_iter().map(move |range| (listing.name.number, range)));
            all.filter(|(_, range)| range.owner.node == locks.me()).collect()
        });
        let mut held = Vec::new();
        for (node, range) in ranges {
            let (owner, exclusive, pid) = (range.owner.owner, range.exclusive, range.process);
            let (start, end) = (range.range.first(), range.range.last());
            let handles = files.get(&node).and_then(|file| file.owners.lock().ranges.get(&owner).cloned());
            let with = |handle| HeldLock { node, handle, owner, start, end, exclusive, pid, flock: false };
            held.extend(handles.into_iter().flatten().map(with));
        }
        for (node, file) in files.iter().map(|(node, file)| (*node, Arc::clone(file))).collect::<Vec<_>>() {
            for (&handle, description) in &file.owners.lock().flocks {
                if let Some((_, Lock { owner, start, end, kind, pid, flock })) = description.held {
                    let exclusive = kind == LockKind::Exclusive;
                    held.push(HeldLock { node, handle, owner, start, end, exclusive, pid, flock });
                }
            }
        }
        held
    }

    /// Takes the locks again, and returns each with its handle. `None`: one of them was refused.
    pub(crate) async fn restore(&self, held: &[HeldLock]) -> Option<Vec<(u64, Lock)>> {
        let restore = async |HeldLock { node, handle, owner, start, end, exclusive, pid, flock }| {
            let kind = if exclusive { LockKind::Exclusive } else { LockKind::Shared };
            let lock = Lock { owner, start, end, kind, pid, flock };
            self.set(NodeId(node), handle, lock, None).await.map(|()| (handle, lock))
        };
        let restored = futures_util::stream::iter(held).map(|lock| restore(*lock)).buffered(RESTORED_AT_ONCE);
        restored.try_collect().await.ok()
    }
}

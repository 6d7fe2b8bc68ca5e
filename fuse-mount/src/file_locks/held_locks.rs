//! Lists this node's file locks for the restart note. Daemons of version 0.1.0 pass locks only through that note; later
//! ones also record them in the ledger.

use std::sync::Arc;

use fuse::{AdvisoryLock, FuseNodeId, LockKind};
use serde::{Deserialize, Serialize};

use super::{FileLocks, RANGES};
use crate::takeover::GrantedLock;

/// A lock, with one of the handles through which its owner has locked the file. `node` is the FUSE node ID. The JSON
/// belongs to the ledger's version.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct HeldLock {
    node: u64,
    handle: u64,
    owner: u64,
    start: u64,
    end: u64,
    exclusive: bool,
    pid: u32,
    flock: bool,
}

impl HeldLock {
    pub const fn granted(self) -> GrantedLock {
        let Self { node, handle, owner, start, end, exclusive, pid, flock } = self;
        let kind = if exclusive { LockKind::Exclusive } else { LockKind::Shared };
        GrantedLock {
            node: FuseNodeId(node),
            handle,
            lock: AdvisoryLock { owner, start, end, kind, pid, flock },
            generation: None,
        }
    }
}

impl FileLocks {
    /// The locks of this node's processes.
    pub fn held(&self) -> Vec<HeldLock> {
        let files = self.table.lock().files.clone();
        let ranges = self.member.inspect(|node| {
            let Some(locks) = node.locks() else { return Vec::new() };
            let listings = locks.ranges().filter(|listing| listing.name.class == RANGES);
            let all =
                listings.flat_map(|listing| listing.held.into_iter().map(move |range| (listing.name.number, range)));
            all.filter(|(_, range)| range.owner.node == locks.me()).collect()
        });
        let mut held = Vec::new();
        for (node, range) in ranges {
            let owner = range.owner.owner;
            let exclusive = range.exclusive;
            let pid = range.process;
            let start = range.range.first();
            let end = range.range.last();
            let handles = files.get(&node).and_then(|file| file.owners.lock().ranges.get(&owner).cloned());
            let with = |handle| HeldLock { node, handle, owner, start, end, exclusive, pid, flock: false };
            held.extend(handles.into_iter().flatten().map(with));
        }
        for (node, file) in files.iter().map(|(node, file)| (*node, Arc::clone(file))).collect::<Vec<_>>() {
            for (&handle, description) in &file.owners.lock().flocks {
                if let Some(AdvisoryLock { owner, start, end, kind, pid, flock }) = description.held {
                    let exclusive = kind == LockKind::Exclusive;
                    held.push(HeldLock { node, handle, owner, start, end, exclusive, pid, flock });
                }
            }
        }
        held
    }
}

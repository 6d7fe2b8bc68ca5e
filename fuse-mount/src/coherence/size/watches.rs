//! Records which nodes *watch* which files. A state machine without I/O.
//!
//! A node watches a file that it has open without holding its glock. It announces that to all members before it demotes
//! the glock, or before an open without the glock returns. So the holder of the exclusive glock knows all nodes that
//! have the file open, and a file that only one node uses needs no message.
//!
//! A watch outlasts the last close, because programs open the same file again. It ends when a raise or a hold finds the
//! file closed, or when the kernel evicts the inode.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use fs_core::glock::calls::Session;
use fs_core::types::fast::HashSet;
use fuse::FuseNodeId;

use super::wire::FILES_MAX;

/// A peer with more watches counts as watching every file. No node caches that many inodes by default.
const PEER_WATCHES_MAX: usize = 1 << 22;

/// The state of one of this node's watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Watch {
    /// A member may not know of it yet.
    Unsent,
    Announced,
    /// The size was also read afterwards.
    Current,
}

#[derive(Debug)]
struct Peer {
    session: Session,
    /// `None`: there were too many.
    files: Option<HashSet<u64>>,
}

#[derive(Debug, Default)]
pub(crate) struct Watches {
    own: BTreeMap<FuseNodeId, Watch>,
    /// The watches that have begun (true) or ended since the last announcement.
    unsent: BTreeMap<FuseNodeId, bool>,
    /// A task is announcing them.
    pub(super) is_sending: bool,
    peers: Vec<Peer>,
    /// Counts this node's incarnations, and names the last one that has listed the watches of the earlier members.
    pub(super) incarnation: u64,
    pub(super) listed: Option<u64>,
    /// A session has ended, so a peer may have changed a size without telling this node.
    pub(super) may_have_missed: bool,
    /// The mount is gone.
    pub(crate) has_ended: bool,
    /// The files that a peer is truncating.
    pub(super) truncated: BTreeSet<FuseNodeId>,
}

impl Watches {
    pub(super) fn own(&self, node: FuseNodeId) -> Option<Watch> {
        self.own.get(&node).copied()
    }

    pub(crate) fn is_announced(&self, node: FuseNodeId) -> bool {
        self.has_ended || self.own(node).is_some_and(|watch| watch != Watch::Unsent)
    }

    /// This node's watches after `after`, in ascending order.
    pub(super) fn own_after(&self, after: u64) -> impl Iterator<Item = FuseNodeId> {
        self.own.range(FuseNodeId(after.saturating_add(1))..).map(|(node, _)| *node)
    }

    pub(super) fn watch(&mut self, node: FuseNodeId) {
        if let Entry::Vacant(entry) = self.own.entry(node) {
            entry.insert(Watch::Unsent);
            self.unsent.insert(node, true);
        }
    }

    /// Tells the peers even if there is no watch, because a list that has crossed its end can leave one with them.
    pub(super) fn unwatch(&mut self, node: FuseNodeId) {
        self.own.remove(&node);
        self.unsent.insert(node, false);
    }

    /// Ends the watches of files that the kernel never got, because their shipped create has failed. It acts once they
    /// outnumber the `tracked` inodes. A create that is still running then announces its watch again.
    pub(super) fn sweep(&mut self, tracked: usize, is_tracked: impl Fn(FuseNodeId) -> bool) {
        if self.own.len() > 2 * tracked + FILES_MAX {
            let unused = self.own.extract_if(.., |node, _| !is_tracked(*node));
            self.unsent.extend(unused.map(|(node, _)| (node, false)));
        }
    }

    pub(super) fn note_current(&mut self, node: FuseNodeId) {
        self.own.entry(node).and_modify(|watch| {
            if *watch == Watch::Announced {
                *watch = Watch::Current;
            }
        });
    }

    pub(super) fn fills_message(&self) -> bool {
        self.unsent.len() >= FILES_MAX
    }

    /// The changes for the next announcement.
    pub(super) fn take_unsent(&mut self) -> Vec<(u64, bool)> {
        let next = std::iter::from_fn(|| self.unsent.pop_first());
        next.take(FILES_MAX).map(|(node, is_watched)| (node.0, is_watched)).collect()
    }

    /// Records that all members have received `changes`.
    pub(super) fn note_sent(&mut self, changes: &[(u64, bool)]) {
        for node in changes.iter().map(|(node, _)| FuseNodeId(*node)).filter(|node| !self.unsent.contains_key(node)) {
            self.own.entry(node).and_modify(|watch| *watch = Watch::Announced);
        }
    }

    /// Begins a new incarnation, of whose watches no peer knows.
    pub(super) fn restart(&mut self) {
        self.incarnation += 1;
        self.may_have_missed = true;
        for (node, watch) in &mut self.own {
            *watch = Watch::Unsent;
            self.unsent.insert(*node, true);
        }
    }

    pub(super) fn note_peer(&mut self, session: Session, changes: impl IntoIterator<Item = (u64, bool)>) {
        if !self.peers.iter().any(|peer| peer.session == session) {
            self.peers.push(Peer { session, files: Some(HashSet::default()) });
        }
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.session == session) else { return };
        let Some(files) = &mut peer.files else { return };
        for (node, is_watched) in changes {
            _ = if is_watched { files.insert(node) } else { files.remove(&node) };
        }
        peer.files.take_if(|files| files.len() > PEER_WATCHES_MAX);
    }

    /// Forgets the watches of the sessions that have ended.
    pub(super) fn keep_sessions(&mut self, exists: impl Fn(Session) -> bool) {
        self.peers.retain(|peer| exists(peer.session));
    }

    /// Whether [`Watches::watchers`] is complete.
    pub(super) fn is_listed(&self) -> bool {
        self.has_ended || self.listed == Some(self.incarnation)
    }

    pub(super) fn watchers(&self, node: FuseNodeId) -> Vec<Session> {
        let watches = |peer: &&Peer| peer.files.as_ref().is_none_or(|files| files.contains(&node.0));
        self.peers.iter().filter(watches).map(|peer| peer.session).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FuseNodeId = FuseNodeId(7);

    #[test]
    fn a_watch_that_was_renewed_during_its_announcement_is_announced_again() {
        let mut watches = Watches::default();
        watches.watch(FILE);
        let first = watches.take_unsent();
        watches.unwatch(FILE);
        watches.watch(FILE);
        watches.note_sent(&first);
        assert!(!watches.is_announced(FILE));
        let second = watches.take_unsent();
        watches.note_sent(&second);
        assert!(second == [(7, true)] && watches.is_announced(FILE));
    }

    #[test]
    fn the_watches_of_failed_creates_are_bounded() {
        let mut watches = Watches::default();
        for node in (1..10 * FILES_MAX as u64).map(FuseNodeId) {
            watches.sweep(1, |node| node == FILE);
            watches.watch(node);
        }
        assert!(watches.own.len() <= FILES_MAX + 3 && watches.own(FILE).is_some());
        assert_eq!(watches.take_unsent()[0], (1, false));
    }
}

//! Counts the references to inodes that the host and running operations hold, and queues orphans for freeing.
//!
//! The node that removes the last link frees the inode. A peer that uses the inode holds its iopen glock shared, and
//! demotes that after its last reference; `fs/orphans.rs` then has the first node try again. The remaining nodes scan
//! for the orphans of a node that has left or failed: see `mount/orphan_scan.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use super::freeing::Freeing;
use crate::types::InodeNo;
use crate::types::fast::{HashMap, make_room, shrink};

/// Limits the walk to the root. Renames on other nodes can leave a cycle in the recorded entries.
const PATH_DEPTH_MAX: usize = 64;

/// The references to inodes. An unlinked inode is freed when its last reference is dropped.
#[derive(Debug, Default)]
pub struct Refs {
    inner: Arc<Mutex<Inner>>,
    /// Notified when an orphan can be freed.
    pub wake: tokio::sync::Notify,
    /// Notified when an inode is added to `Inner::iopen_to_demote`.
    iopen_wake: tokio::sync::Notify,
    /// Signalled when the number of referenced inodes leaves [`Inner::watched`].
    counted: tokio::sync::Notify,
    pub(crate) freeing: Freeing,
}

#[derive(Debug, Default)]
struct Inner {
    held: HashMap<InodeNo, RefEntry>,
    watched: Option<Range<usize>>,
    /// The orphans to be freed, each once.
    orphans: VecDeque<InodeNo>,
    queued: BTreeSet<InodeNo>,
    /// The orphans that a peer still used at the last attempt to free them.
    in_use_by_peers: BTreeSet<InodeNo>,
    /// The orphans that have moved from `in_use_by_peers` back into the queue.
    requeued: BTreeSet<InodeNo>,
    /// The inodes that have lost their last reference, and whose iopen glocks must be demoted.
    iopen_to_demote: VecDeque<InodeNo>,
    /// The inodes whose iopen glocks a peer has requested while they had a reference.
    iopen_requested: BTreeSet<InodeNo>,
    /// The references outlast the unmount.
    are_kept: bool,
    /// An unreadable block has left unlinked inodes to the next mount.
    has_abandoned: bool,
    /// By journal, the sequence number of a log header that calls for an orphan scan. The scan has run, but could not
    /// replace that header, because a peer holds the journal's glock.
    scanned: HashMap<u32, u64>,
    /// Files that were seen in the middle of a truncation, with their block counts.
    truncating: BTreeMap<InodeNo, u64>,
    /// A directory and a relative path for each inode that only an earlier mount has looked up. Only reports use these.
    inherited_paths: HashMap<InodeNo, (InodeNo, Box<[u8]>)>,
}

impl Inner {
    fn entry_of(&self, ino: InodeNo) -> Option<&(InodeNo, Box<[u8]>)> {
        self.held.get(&ino).and_then(|held| held.entry.as_ref()).or_else(|| self.inherited_paths.get(&ino))
    }

    fn queue(&mut self, ino: InodeNo) {
        if self.queued.insert(ino) {
            self.orphans.push_back(ino);
        }
    }
}

#[derive(Debug, Default)]
struct RefEntry {
    count: u64,
    /// The inode is or may be unlinked, so dropping the last reference queues it as an orphan.
    unlinked: bool,
    /// The node holds or is taking the iopen glock, which shows peers that it uses the inode.
    needs_iopen: bool,
    /// The inode was created unlinked (`O_TMPFILE`), and may get its first link.
    is_linkable: bool,
    /// The directory and the name by which this node last reached it.
    entry: Option<(InodeNo, Box<[u8]>)>,
    /// The node has found it under more than one name, so the kernel may have several dentries for it.
    has_aliases: bool,
}

impl Refs {
    /// Takes a reference to `ino`.
    pub(crate) fn take(&self, ino: InodeNo) {
        let mut inner = self.inner.lock();
        make_room(&mut inner.held).entry(ino).or_default().count += 1;
        self.check_count(&mut inner);
    }

    fn check_count(&self, inner: &mut Inner) {
        if inner.watched.take_if(|watched| !watched.contains(&inner.held.len())).is_some() {
            self.counted.notify_one();
        }
    }

    /// The number of referenced inodes.
    pub(crate) fn count(&self) -> usize {
        self.inner.lock().held.len()
    }

    /// Returns the number of referenced inodes once it is outside `range`. Only one task may wait at a time.
    pub(crate) async fn until_count_leaves(&self, range: Range<usize>) -> usize {
        loop {
            self.inner.lock().watched = Some(range.clone());
            match self.count() {
                count if range.contains(&count) => self.counted.notified().await,
                count => return count,
            }
        }
    }

    /// The inodes without a reference that wait for background work.
    pub(crate) fn backlog(&self) -> usize {
        let inner = self.inner.lock();
        inner.iopen_to_demote.len() + inner.orphans.len()
    }

    /// Takes a reference to `ino`, which the guard drops.
    pub(crate) fn hold(&self, ino: InodeNo) -> RefGuard<'_> {
        self.take(ino);
        RefGuard { refs: self, ino }
    }

    /// As [`Refs::hold`], if `ino` has a reference already. Its block is then known to be a dinode.
    pub(crate) fn hold_if_referenced(&self, ino: InodeNo) -> Option<RefGuard<'_>> {
        self.change(ino, |held| held.count += 1).then(|| self.adopt(ino))
    }

    /// Wraps an existing reference in a guard that drops it.
    pub(crate) const fn adopt(&self, ino: InodeNo) -> RefGuard<'_> {
        RefGuard { refs: self, ino }
    }

    /// Drops `count` references.
    pub(crate) fn put(&self, ino: InodeNo, count: u64) {
        let mut inner = self.inner.lock();
        let Some(held) = inner.held.get_mut(&ino) else { return };
        held.count = held.count.saturating_sub(count);
        if held.count > 0 {
            return;
        }
        let Some(held) = inner.held.remove(&ino) else { return };
        shrink(&mut inner.held);
        inner.inherited_paths.remove(&ino);
        shrink(&mut inner.inherited_paths);
        self.check_count(&mut inner);
        if held.unlinked || !held.needs_iopen {
            inner.iopen_requested.remove(&ino);
        }
        if held.unlinked {
            inner.queue(ino);
            self.wake.notify_one();
        } else if held.needs_iopen {
            inner.iopen_to_demote.push_back(ino);
            self.iopen_wake.notify_one();
        }
    }

    /// Records that the inode has lost its last link, and queues it for freeing if it has no reference. Returns whether
    /// it has one.
    pub(crate) fn unlinked(&self, ino: InodeNo) -> bool {
        let mut inner = self.inner.lock();
        if let Some(held) = inner.held.get_mut(&ino) {
            held.unlinked = true;
            return true;
        }
        inner.queue(ino);
        self.wake.notify_one();
        false
    }

    /// Records that the inode, which has a reference, was created unlinked.
    pub(crate) fn created_unlinked(&self, ino: InodeNo) {
        self.change(ino, |held| (held.unlinked, held.is_linkable) = (true, true));
    }

    /// Whether the inode was created unlinked and has never had a link.
    pub(crate) fn is_linkable(&self, ino: InodeNo) -> bool {
        self.inner.lock().held.get(&ino).is_some_and(|held| held.is_linkable)
    }

    /// Records that such an inode has got its first link.
    pub(crate) fn linked(&self, ino: InodeNo) {
        self.change(ino, |held| (held.unlinked, held.is_linkable) = (false, false));
    }

    /// Marks `ino` as possibly unlinked, so that its link count is checked after its last reference is dropped. Returns
    /// whether it has a reference.
    pub(crate) fn watch(&self, ino: InodeNo) -> bool {
        self.change(ino, |held| held.unlinked = true)
    }

    /// Returns whether `ino` has a reference, and if so, marks it as needing the iopen glock.
    ///
    /// The node calls this before it demotes the inode glock to unlocked, because a peer may then remove the last link.
    /// `next_iopen_to_demote` returns the inode once its last reference is dropped, unless it is then queued as an
    /// orphan.
    pub(crate) fn mark_iopen(&self, ino: InodeNo) -> bool {
        self.change(ino, |held| held.needs_iopen = true)
    }

    /// `mark_iopen` as a closure that does not borrow `self`.
    pub(crate) fn iopen_marker(&self) -> impl Fn(InodeNo) -> bool + Send + Sync + use<> {
        let inner = Arc::clone(&self.inner);
        move |ino| inner.lock().held.get_mut(&ino).map(|held| held.needs_iopen = true).is_some()
    }

    /// Records that a peer has requested the iopen glock of `ino`, if that has a reference. Returns whether it has.
    pub(crate) fn note_iopen_request(&self, ino: InodeNo) -> bool {
        let mut inner = self.inner.lock();
        let is_referenced = inner.held.contains_key(&ino);
        if is_referenced {
            inner.iopen_requested.insert(ino);
        }
        is_referenced
    }

    /// Whether there is a record of such a request. Clears it.
    pub(crate) fn take_iopen_request(&self, ino: InodeNo) -> bool {
        self.inner.lock().iopen_requested.remove(&ino)
    }

    pub(crate) fn note_entry(&self, ino: InodeNo, parent: InodeNo, name: &[u8]) {
        self.change(ino, |held| {
            if held.entry.as_ref().is_none_or(|entry| entry.0 != parent || *entry.1 != *name) {
                held.has_aliases |= held.entry.replace((parent, name.into())).is_some();
            }
        });
    }

    pub(crate) fn inherit_path(&self, ino: InodeNo, dir: InodeNo, path: &[u8]) {
        self.inner.lock().inherited_paths.insert(ino, (dir, path.into()));
    }

    /// Forgets the recorded entry of `ino`, which this node has just renamed. The kernel moves that dentry.
    pub(crate) fn forget_entry(&self, ino: InodeNo) {
        self.change(ino, |held| held.entry = None);
    }

    /// Whether the node has found `ino` under more than one name.
    pub(crate) fn has_aliases(&self, ino: InodeNo) -> bool {
        self.inner.lock().held.get(&ino).is_some_and(|held| held.has_aliases)
    }

    /// The directories through which this node last reached `ino`, the outermost first.
    pub(crate) fn ancestors(&self, ino: InodeNo) -> Vec<InodeNo> {
        let inner = self.inner.lock();
        let parent = |ino: &InodeNo| Some(inner.held.get(ino)?.entry.as_ref()?.0);
        let mut found = Vec::from_iter(std::iter::successors(parent(&ino), parent).take(PATH_DEPTH_MAX));
        found.reverse();
        found
    }

    /// A function that builds a path from the recorded entries. `...` stands for unknown ancestors.
    pub(crate) fn paths(&self, root: InodeNo) -> impl Fn(InodeNo) -> Option<Vec<u8>> + Send + Sync + use<> {
        let inner = Arc::clone(&self.inner);
        move |mut ino| {
            if ino == root {
                return Some(b"/".to_vec());
            }
            let inner = inner.lock();
            // A peer may have reused the block of an inherited inode that this mount has not adopted.
            inner.held.get(&ino)?;
            let mut names = [&[][..]; PATH_DEPTH_MAX + 1];
            let mut first = PATH_DEPTH_MAX;
            while ino != root
                && first > 0
                && let Some((parent, name)) = inner.entry_of(ino)
            {
                names[first] = name;
                ino = *parent;
                first -= 1;
            }
            names[first] = if ino == root { b"" } else { b"..." };
            (first < PATH_DEPTH_MAX).then(|| names[first..].join(&b'/'))
        }
    }

    /// All referenced inodes.
    pub fn all(&self) -> Vec<InodeNo> {
        self.inner.lock().held.keys().copied().collect()
    }

    /// Whether `ino` is unlinked and has had a reference while a peer could remove its directory entries.
    pub(crate) fn may_have_stale_dentries(&self, ino: InodeNo) -> bool {
        self.inner.lock().held.get(&ino).is_some_and(|held| held.unlinked && held.needs_iopen)
    }

    /// Whether `ino` has a reference.
    pub(crate) fn is_referenced(&self, ino: InodeNo) -> bool {
        self.inner.lock().held.contains_key(&ino)
    }

    fn change(&self, ino: InodeNo, change: impl FnOnce(&mut RefEntry)) -> bool {
        self.inner.lock().held.get_mut(&ino).map(change).is_some()
    }

    /// Waits for an inode that has lost its last reference and whose iopen glock must be demoted.
    pub(crate) async fn next_iopen_to_demote(&self) -> InodeNo {
        loop {
            let next = self.inner.lock().iopen_to_demote.pop_front();
            if let Some(next) = next {
                return next;
            }
            self.iopen_wake.notified().await;
        }
    }

    /// Whether unlinked inodes remain that this node or a peer uses, or that were abandoned.
    pub(crate) fn has_unlinked(&self) -> bool {
        let inner = self.inner.lock();
        inner.has_abandoned || !inner.in_use_by_peers.is_empty() || inner.held.values().any(|held| held.unlinked)
    }

    /// The inodes with a reference that are, or may be, unlinked. A peer requests an iopen glock only to free the
    /// inode.
    pub(crate) fn held_unlinked(&self) -> Vec<InodeNo> {
        let inner = self.inner.lock();
        let unlinked = inner.held.iter().filter(|(ino, held)| held.unlinked || inner.iopen_requested.contains(ino));
        unlinked.map(|(ino, _)| *ino).collect()
    }

    /// Records that an unreadable block prevents finding or freeing orphans. The next mount tries again.
    pub(crate) fn abandon_orphans(&self) {
        self.inner.lock().has_abandoned = true;
    }

    /// Records that a scan has found the orphans that header `sequence` of journal `jid` announces.
    pub(crate) fn note_scanned(&self, jid: u32, sequence: u64) {
        self.inner.lock().scanned.insert(jid, sequence);
    }

    /// See [`Refs::note_scanned`].
    pub(crate) fn has_scanned(&self, jid: u32, sequence: u64) -> bool {
        self.inner.lock().scanned.get(&jid) == Some(&sequence)
    }

    /// Records that `ino`, which has a reference, was seen with `blocks` in the middle of a truncation.
    pub(crate) fn note_truncating(&self, ino: InodeNo, blocks: u64) {
        self.inner.lock().truncating.insert(ino, blocks);
    }

    /// Takes the files recorded by [`Refs::note_truncating`] that are still referenced, each with a further reference.
    pub(crate) fn take_truncating(&self) -> Vec<(InodeNo, u64, RefGuard<'_>)> {
        let noted = std::mem::take(&mut self.inner.lock().truncating).into_iter();
        noted.filter_map(|(ino, blocks)| Some((ino, blocks, self.hold_if_referenced(ino)?))).collect()
    }

    /// How many inodes wait to be freed.
    pub(crate) fn orphans(&self) -> usize {
        self.inner.lock().orphans.len()
    }

    /// Records that a peer still uses the orphan `ino`.
    pub(crate) fn used_elsewhere(&self, ino: InodeNo) {
        self.inner.lock().in_use_by_peers.insert(ino);
    }

    /// Queues the orphans that peers used for another attempt.
    pub(crate) fn requeue_used_elsewhere(&self) {
        let mut inner = self.inner.lock();
        let inodes = std::mem::take(&mut inner.in_use_by_peers);
        if !inodes.is_empty() {
            for ino in &inodes {
                inner.queue(*ino);
            }
            inner.requeued.extend(inodes);
            self.wake.notify_one();
        }
    }

    /// The orphans that a peer used at the last attempt.
    pub(crate) fn in_use_by_peers(&self) -> Vec<InodeNo> {
        self.inner.lock().in_use_by_peers.iter().copied().collect()
    }

    pub(crate) fn has_in_use_by_peers(&self) -> bool {
        !self.inner.lock().in_use_by_peers.is_empty()
    }

    /// Queues such an orphan, which no peer uses any more.
    pub(crate) fn requeue_unused(&self, ino: InodeNo) {
        let mut inner = self.inner.lock();
        if inner.in_use_by_peers.remove(&ino) {
            inner.queue(ino);
            self.wake.notify_one();
        }
    }

    /// Whether a peer used this orphan at the previous attempt. Clears that record.
    pub(crate) fn was_used_elsewhere(&self, ino: InodeNo) -> bool {
        self.inner.lock().requeued.remove(&ino)
    }

    /// Dequeues an orphan that has no reference. An orphan that a scan found on the disk may still have one: it is
    /// queued again when its last reference is dropped.
    pub(crate) fn next_orphan(&self) -> Option<InodeNo> {
        let mut inner = self.inner.lock();
        loop {
            let ino = inner.orphans.pop_front()?;
            inner.queued.remove(&ino);
            match inner.held.get_mut(&ino) {
                Some(held) => held.unlinked = true,
                None => return Some(ino),
            }
        }
    }

    /// The next `count_max` inodes that wait to be freed.
    pub(crate) fn peek_orphans(&self, count_max: usize) -> Vec<InodeNo> {
        self.inner.lock().orphans.iter().take(count_max).copied().collect()
    }

    /// Removes an orphan that has been freed from the queue.
    pub(crate) fn dequeue(&self, ino: InodeNo) {
        let Inner { orphans, queued, requeued, .. } = &mut *self.inner.lock();
        orphans.iter().position(|it| *it == ino).and_then(|index| orphans.remove(index));
        queued.remove(&ino);
        requeued.remove(&ino);
    }

    /// Makes [`Refs::drop_all`] do nothing, because the next mount takes the references over.
    pub(crate) fn keep(&self) {
        self.inner.lock().are_kept = true;
    }

    /// Drops all references at unmount, and queues the unlinked inodes for freeing.
    pub(crate) fn drop_all(&self) {
        let mut inner = self.inner.lock();
        if inner.are_kept {
            return;
        }
        let mut unlinked: Vec<InodeNo> =
            inner.held.drain().filter(|(_, held)| held.unlinked).map(|(ino, _)| ino).collect();
        unlinked.sort_unstable();
        for ino in unlinked {
            inner.queue(ino);
        }
    }
}

/// A reference to an inode that an operation holds until it drops the guard.
#[derive(Debug)]
#[must_use]
pub(crate) struct RefGuard<'a> {
    refs: &'a Refs,
    ino: InodeNo,
}

impl RefGuard<'_> {
    /// Leaves the reference to the host, which drops it later.
    pub(crate) fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for RefGuard<'_> {
    fn drop(&mut self) {
        self.refs.put(self.ino, 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn last_reference_queues_iopen_demotion_unless_inode_is_unlinked() {
        let (refs, ino) = (Refs::default(), InodeNo::FIRST);
        let next_to_demote = || refs.next_iopen_to_demote().now_or_never();
        assert!(!refs.mark_iopen(ino));
        refs.take(ino);
        assert!(refs.mark_iopen(ino));
        refs.put(ino, 1);
        assert_eq!([next_to_demote(), next_to_demote()], [Some(ino), None]);
        refs.take(ino);
        assert!(refs.mark_iopen(ino) && refs.unlinked(ino));
        refs.put(ino, 1);
        assert_eq!(next_to_demote(), None, "who frees it says so");
        assert_eq!([refs.next_orphan(), refs.next_orphan()], [Some(ino), None]);
    }

    #[test]
    fn an_orphan_is_freed_once_and_not_while_it_is_held() {
        let (refs, ino) = (Refs::default(), InodeNo::FIRST);
        refs.unlinked(ino);
        // A scan for orphans finds it as well.
        refs.unlinked(ino);
        assert_eq!(refs.next_orphan(), Some(ino));
        assert_eq!(refs.next_orphan(), None);
        refs.take(ino);
        refs.unlinked(ino);
        assert_eq!(refs.next_orphan(), None);
        refs.put(ino, 1);
        assert_eq!(refs.next_orphan(), Some(ino));
        assert_eq!(refs.next_orphan(), None);
    }

    #[test]
    fn paths_follow_renames_and_end_at_unknown_ancestors_and_cycles() {
        let [root, dir, file] = [1, 2, 3].map(|number| InodeNo::new(number).unwrap());
        let refs = Refs::default();
        let path = |ino| refs.paths(root)(ino).map(|path| String::from_utf8(path).unwrap());
        refs.take(dir);
        refs.take(file);
        assert_eq!((path(root).as_deref(), path(file)), (Some("/"), None));
        refs.note_entry(file, dir, b"f");
        assert_eq!(path(file).unwrap(), ".../f");
        for name in ["d", "e"] {
            refs.note_entry(dir, root, name.as_bytes());
            assert_eq!(path(file).unwrap(), format!("/{name}/f"));
        }
        refs.note_entry(dir, file, b"d");
        assert_eq!(path(file).unwrap(), format!("...{}", "/d/f".repeat(PATH_DEPTH_MAX / 2)));
    }
}

//! Which inodes somebody outside holds on to, and which of them have no names any more.
//!
//! Whoever takes the last name away frees the inode. Where other nodes use it they are told, and say when they have let go of it. What a node
//! that has gone has left is searched for by the others: see `mount::survey`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::types::InodeNo;
use crate::types::fast::{HashMap, make_room, shrink};

/// Limits the walk to the root. Renames on other nodes can leave a cycle in the recorded entries.
const PATH_DEPTH_MAX: usize = 64;

/// References to inodes. An inode without names is freed when the last of them is given back.
#[derive(Debug, Default)]
pub struct Refs {
    inner: Arc<Mutex<Inner>>,
    /// Rung when an inode can be freed.
    pub wake: tokio::sync::Notify,
    /// Rung when the others have to hear that nobody here uses an inode any more.
    let_go: tokio::sync::Notify,
    /// Signalled when the number of referenced inodes leaves [`Inner::watched`].
    counted: tokio::sync::Notify,
}

#[derive(Debug, Default)]
struct Inner {
    held: HashMap<InodeNo, Held>,
    watched: Option<Range<usize>>,
    /// Inodes to be freed, each once.
    orphans: VecDeque<InodeNo>,
    queued: BTreeSet<InodeNo>,
    /// Inodes to be freed when no other node uses them any more.
    elsewhere: BTreeSet<InodeNo>,
    /// Those of them that are being looked at once more.
    again: BTreeSet<InodeNo>,
    /// Nobody here holds on to them any more, and other nodes have to hear of it.
    let_go: VecDeque<InodeNo>,
    /// The references outlast the unmount.
    are_kept: bool,
    /// An unreadable block has left unlinked inodes to the next mount.
    has_abandoned: bool,
    /// By journal, the sequence number of a flagged header whose orphans a scan has found, and that it could not replace.
    scanned: HashMap<u32, u64>,
    /// Files that were seen in the middle of a truncation, with their block counts.
    truncating: BTreeMap<InodeNo, u64>,
}

impl Inner {
    fn queue(&mut self, ino: InodeNo) {
        if self.queued.insert(ino) {
            self.orphans.push_back(ino);
        }
    }
}

#[derive(Debug, Default)]
struct Held {
    count: u64,
    /// It has no names, or may have none: who gives the last reference back has to look.
    unlinked: bool,
    /// The node has told the others that it uses the inode.
    is_told: bool,
    /// It was created without a name, and may get its first one.
    is_linkable: bool,
    /// The directory and the name by which this node last reached it.
    entry: Option<(InodeNo, Box<[u8]>)>,
}

impl Refs {
    /// One more reference to `ino`.
    pub fn take(&self, ino: InodeNo) {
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

    /// Returns that number once it is outside `range`. For one caller.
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
        inner.let_go.len() + inner.orphans.len()
    }

    /// One more reference to `ino`, for as long as the value lives.
    pub fn hold(&self, ino: InodeNo) -> Hold<'_> {
        self.take(ino);
        Hold { refs: self, ino }
    }

    /// A reference that was taken before, for as long as the value lives.
    pub const fn adopt(&self, ino: InodeNo) -> Hold<'_> {
        Hold { refs: self, ino }
    }

    /// Gives `count` references back.
    pub fn put(&self, ino: InodeNo, count: u64) {
        let mut inner = self.inner.lock();
        let Some(held) = inner.held.get_mut(&ino) else { return };
        held.count = held.count.saturating_sub(count);
        if held.count > 0 {
            return;
        }
        let Some(held) = inner.held.remove(&ino) else { return };
        shrink(&mut inner.held);
        self.check_count(&mut inner);
        if held.unlinked {
            inner.queue(ino);
            self.wake.notify_one();
        } else if held.is_told {
            inner.let_go.push_back(ino);
            self.let_go.notify_one();
        }
    }

    /// The inode has no names any more: it is to be freed when nobody holds it. Returns whether there is a reference.
    pub fn unlinked(&self, ino: InodeNo) -> bool {
        let mut inner = self.inner.lock();
        if let Some(held) = inner.held.get_mut(&ino) {
            held.unlinked = true;
            return true;
        }
        inner.queue(ino);
        self.wake.notify_one();
        false
    }

    /// The inode, which has a reference, was created without a name.
    pub(crate) fn created_unlinked(&self, ino: InodeNo) {
        self.change(ino, |held| (held.unlinked, held.is_linkable) = (true, true));
    }

    /// Whether the inode was created without a name and has never had one.
    pub(crate) fn is_linkable(&self, ino: InodeNo) -> bool {
        self.inner.lock().held.get(&ino).is_some_and(|held| held.is_linkable)
    }

    /// Such an inode has its first name.
    pub(crate) fn linked(&self, ino: InodeNo) {
        self.change(ino, |held| (held.unlinked, held.is_linkable) = (false, false));
    }

    /// Whoever gives the last reference to `ino` back has to look whether it has names. Returns whether there is one.
    pub fn watch(&self, ino: InodeNo) -> bool {
        self.change(ino, |held| held.unlinked = true)
    }

    /// Another node gets the lock of `ino`, and may take its last name away. Returns whether there is a reference: then the others are to be
    /// told, and [`Refs::next_let_go`] says when that is over.
    pub fn tell(&self, ino: InodeNo) -> bool {
        self.change(ino, |held| held.is_told = true)
    }

    /// [`Refs::tell`] as a function that does not borrow the references.
    pub(crate) fn subscriber(&self) -> impl Fn(InodeNo) -> bool + Send + Sync + use<> {
        let inner = Arc::clone(&self.inner);
        move |ino| inner.lock().held.get_mut(&ino).map(|held| held.is_told = true).is_some()
    }

    pub(crate) fn note_entry(&self, ino: InodeNo, parent: InodeNo, name: &[u8]) {
        self.change(ino, |held| {
            if held.entry.as_ref().is_none_or(|entry| entry.0 != parent || *entry.1 != *name) {
                held.entry = Some((parent, name.into()));
            }
        });
    }

    /// A function that builds a path from the recorded entries. `...` stands for unknown ancestors.
    pub(crate) fn paths(&self, root: InodeNo) -> impl Fn(InodeNo) -> Option<Vec<u8>> + Send + Sync + use<> {
        let inner = Arc::clone(&self.inner);
        move |mut ino| {
            if ino == root {
                return Some(b"/".to_vec());
            }
            let (inner, mut names, mut first) = (inner.lock(), [&[][..]; PATH_DEPTH_MAX + 1], PATH_DEPTH_MAX);
            while ino != root
                && first > 0
                && let Some((parent, name)) = inner.held.get(&ino).and_then(|held| held.entry.as_ref())
            {
                (names[first], ino) = (name, *parent);
                first -= 1;
            }
            names[first] = if ino == root { b"" } else { b"..." };
            (first < PATH_DEPTH_MAX).then(|| names[first..].join(&b'/'))
        }
    }

    /// All to which there are references.
    pub fn all(&self) -> Vec<InodeNo> {
        self.inner.lock().held.keys().copied().collect()
    }

    /// Whether `ino` is unlinked and has had a reference while a peer could change its names.
    pub(crate) fn may_have_stale_names(&self, ino: InodeNo) -> bool {
        self.inner.lock().held.get(&ino).is_some_and(|held| held.unlinked && held.is_told)
    }

    /// There is a reference to `ino`.
    pub fn are_there(&self, ino: InodeNo) -> bool {
        self.inner.lock().held.contains_key(&ino)
    }

    fn change(&self, ino: InodeNo, change: impl FnOnce(&mut Held)) -> bool {
        self.inner.lock().held.get_mut(&ino).map(change).is_some()
    }

    /// An inode that nobody here uses any more, and of which the others were told that somebody does.
    pub async fn next_let_go(&self) -> InodeNo {
        loop {
            let next = self.inner.lock().let_go.pop_front();
            if let Some(next) = next {
                return next;
            }
            self.let_go.notified().await;
        }
    }

    /// There are inodes without names that somebody uses, here or elsewhere.
    pub fn has_unlinked(&self) -> bool {
        let inner = self.inner.lock();
        inner.has_abandoned || !inner.elsewhere.is_empty() || inner.held.values().any(|held| held.unlinked)
    }

    /// Unlinked inodes cannot be found or freed because of an unreadable block. The next mount tries again.
    pub(crate) fn abandon_orphans(&self) {
        self.inner.lock().has_abandoned = true;
    }

    /// A scan has found the orphans that header `sequence` of journal `jid` announces.
    pub(crate) fn note_scanned(&self, jid: u32, sequence: u64) {
        self.inner.lock().scanned.insert(jid, sequence);
    }

    /// See [`Refs::note_scanned`].
    pub(crate) fn has_scanned(&self, jid: u32, sequence: u64) -> bool {
        self.inner.lock().scanned.get(&jid) == Some(&sequence)
    }

    /// `ino`, which has a reference, still has `blocks` in the middle of a truncation.
    pub(crate) fn note_truncating(&self, ino: InodeNo, blocks: u64) {
        self.inner.lock().truncating.insert(ino, blocks);
    }

    /// Those of these files that are still referenced, each with a further reference.
    pub(crate) fn take_truncating(&self) -> Vec<(InodeNo, u64, Hold<'_>)> {
        let noted = std::mem::take(&mut self.inner.lock().truncating).into_iter();
        let known = noted.filter(|(ino, _)| self.change(*ino, |held| held.count += 1));
        known.map(|(ino, blocks)| (ino, blocks, self.adopt(ino))).collect()
    }

    /// How many inodes wait to be freed.
    pub fn orphans(&self) -> usize {
        self.inner.lock().orphans.len()
    }

    /// The inode has no names, and users of another node have it in their hands.
    pub fn used_elsewhere(&self, ino: InodeNo) {
        self.inner.lock().elsewhere.insert(ino);
    }

    /// It is time to look at those once more.
    pub fn look_elsewhere(&self) {
        let mut inner = self.inner.lock();
        let inodes = std::mem::take(&mut inner.elsewhere);
        if !inodes.is_empty() {
            inodes.iter().for_each(|ino| inner.queue(*ino));
            inner.again.extend(inodes);
            self.wake.notify_one();
        }
    }

    /// Whether another node has said that it uses an inode that is to be freed now.
    pub fn was_used_elsewhere(&self, ino: InodeNo) -> bool {
        self.inner.lock().again.remove(&ino)
    }

    /// An inode that can be freed now. One that was found without names on the disk may be in use all the same: it is
    /// freed when its last user gives it back.
    pub fn next_orphan(&self) -> Option<InodeNo> {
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

    /// One of them has been freed.
    pub(crate) fn dequeue(&self, ino: InodeNo) {
        let Inner { orphans, queued, again, .. } = &mut *self.inner.lock();
        orphans.iter().position(|it| *it == ino).and_then(|index| orphans.remove(index));
        queued.remove(&ino);
        again.remove(&ino);
    }

    /// Makes [`Refs::drop_all`] do nothing, because the next mount takes the references over.
    pub(crate) fn keep(&self) {
        self.inner.lock().are_kept = true;
    }

    /// Nobody will ask for these inodes any more: those without names become free to be deleted.
    pub fn drop_all(&self) {
        let mut inner = self.inner.lock();
        if inner.are_kept {
            return;
        }
        let mut unlinked: Vec<InodeNo> =
            inner.held.drain().filter(|(_, held)| held.unlinked).map(|(ino, _)| ino).collect();
        unlinked.sort_unstable();
        unlinked.into_iter().for_each(|ino| inner.queue(ino));
    }
}

/// A reference that an operation has for itself.
#[derive(Debug)]
#[must_use]
pub struct Hold<'a> {
    refs: &'a Refs,
    ino: InodeNo,
}

impl Hold<'_> {
    /// The reference is somebody else's from now on.
    pub fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.refs.put(self.ino, 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn what_another_node_frees_is_left_to_it() {
        let (refs, ino) = (Refs::default(), InodeNo::FIRST);
        let let_go = || refs.next_let_go().now_or_never();
        assert!(!refs.tell(ino));
        refs.take(ino);
        assert!(refs.tell(ino));
        refs.put(ino, 1);
        assert_eq!([let_go(), let_go()], [Some(ino), None]);
        refs.take(ino);
        assert!(refs.tell(ino) && refs.unlinked(ino));
        refs.put(ino, 1);
        assert_eq!(let_go(), None, "who frees it says so");
        assert_eq!([refs.next_orphan(), refs.next_orphan()], [Some(ino), None]);
    }

    #[test]
    fn an_orphan_is_freed_once_and_not_while_it_is_held() {
        let (refs, ino) = (Refs::default(), InodeNo::FIRST);
        refs.unlinked(ino);
        // A search of the disk finds it as well.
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

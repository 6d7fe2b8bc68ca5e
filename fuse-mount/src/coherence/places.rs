//! Where the kernel believes directories to be.
//!
//! It has one place for each. If it is told of one at another place, because another node has moved it, it changes its mind only where nobody
//! renames anything on this node, and a rename does. So it has to forget the old place before.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::kernel::NodeId;

/// A directory and a name in it.
type Place = (NodeId, Vec<u8>);

/// The directories that the kernel knows, as far as it was told of them by name.
#[derive(Debug, Default)]
pub(crate) struct Places(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    of: HashMap<NodeId, Place>,
    /// The other way round: what is there now.
    at: HashMap<Place, NodeId>,
}

impl Known {
    fn put(&mut self, dir: NodeId, place: Place) {
        self.at.insert(place.clone(), dir);
        self.of.insert(dir, place);
    }

    /// Returns what was there.
    fn clear(&mut self, place: &Place) -> Option<NodeId> {
        let dir = self.at.remove(place)?;
        self.of.remove(&dir);
        Some(dir)
    }
}

impl Places {
    /// The kernel is about to be told that `dir` is `name` in `parent`. Returns the place that it has to forget before.
    pub(crate) fn found(&self, dir: NodeId, parent: NodeId, name: &[u8]) -> Option<Place> {
        let mut known = self.0.lock();
        let before = known.of.get(&dir);
        if before.is_some_and(|(before, called)| *before == parent && called == name) {
            return None;
        }
        // Something else may be there by now, which the kernel knows better.
        let before = before.cloned().filter(|before| known.at.get(before) == Some(&dir));
        if let Some(before) = &before {
            known.clear(before);
        }
        known.put(dir, (parent, name.to_vec()));
        before
    }

    /// The kernel is about to see `dir` in a listing, and believes that only if it has no other place for it.
    pub(crate) fn listed(&self, dir: NodeId, parent: NodeId, name: &[u8]) {
        let mut known = self.0.lock();
        if !known.of.contains_key(&dir) {
            known.put(dir, (parent, name.to_vec()));
        }
    }

    /// A program of this node has renamed something, or exchanged two names.
    pub(crate) fn renamed(&self, source: Place, target: Place, is_exchange: bool) {
        let mut known = self.0.lock();
        let (moved, replaced) = (known.clear(&source), known.clear(&target));
        if let Some(dir) = replaced.filter(|_| is_exchange) {
            known.put(dir, source);
        }
        if let Some(dir) = moved {
            known.put(dir, target);
        }
    }

    /// A program of this node has removed what was there.
    pub(crate) fn removed(&self, place: &Place) {
        self.0.lock().clear(place);
    }

    /// The kernel gives references to a directory back, as `is_last` does and says. Only with the last one it forgets where that is; it also gives
    /// back those that it could not use.
    pub(crate) fn forget(&self, node: NodeId, is_last: impl FnOnce() -> bool) {
        // Who names the directory once more comes before or after both.
        let mut known = self.0.lock();
        if is_last()
            && let Some(place) = known.of.remove(&node)
            && known.at.get(&place) == Some(&node)
        {
            known.at.remove(&place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_place_that_a_directory_has_left_is_forgotten() {
        let (places, node) = (Places::default(), NodeId);
        let place = |parent, name: &str| (node(parent), name.as_bytes().to_vec());
        assert_eq!(places.found(node(10), node(1), b"a"), None);
        assert_eq!(places.found(node(10), node(1), b"a"), None, "as before");
        assert_eq!(places.found(node(10), node(2), b"a"), Some(place(1, "a")), "another node has moved it");
        places.renamed(place(2, "a"), place(3, "b"), false);
        assert_eq!(places.found(node(10), node(3), b"b"), None, "the kernel has moved it itself");
        assert_eq!(places.found(node(11), node(3), b"b"), None);
        assert_eq!(places.found(node(10), node(4), b"b"), None, "something else is there now");
        places.renamed(place(3, "b"), place(4, "b"), true);
        assert_eq!(places.found(node(10), node(3), b"b"), None);
        places.removed(&place(4, "b"));
        assert_eq!(places.found(node(11), node(5), b"c"), None);
        places.forget(node(11), || false);
        assert_eq!(places.found(node(11), node(6), b"d"), Some(place(5, "c")), "the kernel still knows it");
        places.forget(node(11), || true);
        places.listed(node(11), node(6), b"d");
        places.listed(node(11), node(7), b"e");
        assert_eq!(places.found(node(11), node(7), b"e"), Some(place(6, "d")));
        places.forget(node(10), || true);
        places.forget(node(11), || true);
        assert!(places.0.lock().of.is_empty() && places.0.lock().at.is_empty());
    }
}

//! Tracks the parent and name under which the kernel knows each directory.
//!
//! The kernel keeps one dentry per directory. When a lookup finds the directory elsewhere, the kernel moves that
//! dentry, but fails with ESTALE if a local rename holds the rename lock. So after a peer has moved a directory, the
//! daemon invalidates the old location before it reports the new one.

use std::collections::{BTreeMap, HashMap};

use fuse::FuseNodeId;

/// A parent directory and a name in it.
pub(super) type Location = (FuseNodeId, Vec<u8>);

/// The directories for which the kernel has a dentry.
#[derive(Debug, Default)]
pub(super) struct Locations {
    by_directory: HashMap<FuseNodeId, Location>,
    /// The directory that was last reported at each location.
    by_location: HashMap<Location, FuseNodeId>,
    /// The directories whose dentry the kernel may have failed to move, with the renaming thread that found each, and
    /// where.
    pub(super) unconfirmed: BTreeMap<FuseNodeId, (u32, Location)>,
}

impl Locations {
    fn put(&mut self, dir: FuseNodeId, location: Location) {
        self.by_location.insert(location.clone(), dir);
        self.by_directory.insert(dir, location);
    }

    pub(super) fn at(&self, location: &Location) -> Option<FuseNodeId> {
        self.by_location.get(location).copied()
    }

    pub(super) fn parent_of(&self, dir: FuseNodeId) -> Option<FuseNodeId> {
        self.by_directory.get(&dir).map(|(parent, _)| *parent)
    }

    /// Clears `location`, and returns the directory that was there.
    pub(super) fn clear(&mut self, location: &Location) -> Option<FuseNodeId> {
        let dir = self.by_location.remove(location)?;
        self.by_directory.remove(&dir);
        Some(dir)
    }

    /// Records that a LOOKUP is about to report `dir` as `name` in `parent`. Returns the old location to invalidate
    /// first.
    pub(super) fn note_lookup(&mut self, dir: FuseNodeId, parent: FuseNodeId, name: &[u8]) -> Option<Location> {
        let before = self.by_directory.get(&dir);
        if before.is_some_and(|(before, old_name)| *before == parent && old_name == name) {
            return None;
        }
        // The kernel may have another inode there by now.
        let before = before.cloned().filter(|before| self.by_location.get(before) == Some(&dir));
        if let Some(before) = &before {
            self.clear(before);
        }
        self.put(dir, (parent, name.to_vec()));
        before
    }

    /// Records that a READDIRPLUS is about to report `dir`. That does not replace a known location.
    pub(super) fn note_readdirplus(&mut self, dir: FuseNodeId, parent: FuseNodeId, name: &[u8]) {
        if !self.by_directory.contains_key(&dir) {
            self.put(dir, (parent, name.to_vec()));
        }
    }

    /// Records that a local process has renamed an entry, or exchanged two.
    pub(super) fn note_rename(&mut self, source: Location, target: Location, is_exchange: bool) {
        let (moved, replaced) = (self.clear(&source), self.clear(&target));
        if let Some(dir) = replaced.filter(|_| is_exchange) {
            self.put(dir, source);
        }
        if let Some(dir) = moved {
            self.put(dir, target);
        }
    }

    /// Removes `node`, whose last reference the kernel has dropped or is about to drop. Returns its location.
    pub(super) fn forget(&mut self, node: FuseNodeId) -> Option<Location> {
        self.unconfirmed.remove(&node);
        let location =
            self.by_directory.remove(&node).filter(|location| self.by_location.get(location) == Some(&node))?;
        self.by_location.remove(&location);
        Some(location)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_location_that_a_directory_has_left_is_invalidated() {
        let (mut locations, node) = (Locations::default(), FuseNodeId);
        let at = |parent, name: &str| (node(parent), name.as_bytes().to_vec());
        assert_eq!(locations.note_lookup(node(10), node(1), b"a"), None);
        assert_eq!(locations.note_lookup(node(10), node(1), b"a"), None, "unchanged");
        assert_eq!(locations.note_lookup(node(10), node(2), b"a"), Some(at(1, "a")), "a peer has moved it");
        locations.note_rename(at(2, "a"), at(3, "b"), false);
        assert_eq!(locations.note_lookup(node(10), node(3), b"b"), None, "the kernel has moved it itself");
        assert_eq!(locations.note_lookup(node(11), node(3), b"b"), None);
        assert_eq!(locations.note_lookup(node(10), node(4), b"b"), None, "another directory is there now");
        locations.note_rename(at(3, "b"), at(4, "b"), true);
        assert_eq!(locations.note_lookup(node(10), node(3), b"b"), None);
        locations.clear(&at(4, "b"));
        assert_eq!(locations.note_lookup(node(11), node(5), b"c"), None);
        locations.forget(node(11));
        locations.note_readdirplus(node(11), node(6), b"d");
        locations.note_readdirplus(node(11), node(7), b"e");
        assert_eq!(locations.note_lookup(node(11), node(7), b"e"), Some(at(6, "d")));
        locations.forget(node(10));
        locations.forget(node(11));
        assert!(locations.by_directory.is_empty() && locations.by_location.is_empty());
    }
}

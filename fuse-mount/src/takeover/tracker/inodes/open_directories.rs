//! Records how directories were opened, which [flock(2) on them](daemon::server::directory_flocks) depends on.

use fuse::FuseNodeId;

use super::super::subject::LOST_LOCKS;
use super::{FLAGS, ID, Inodes, KEEPER, LISTING, LOST_LOCK, Opening, UNCONFIRMED, untagged};
use crate::takeover::{InheritedDirectory, OpenDirectory, OpenStyle};

impl Opening {
    pub(in super::super) fn set_style(self, style: OpenStyle) {
        self.0.mark(FLAGS, LISTING, style == OpenStyle::Listing);
        self.0.mark(FLAGS, KEEPER, style == OpenStyle::Keeper);
    }
}

impl Inodes {
    /// Confirms the handles of the directories for which `is_open` holds.
    pub(in super::super) fn confirm_directories(&self, mut is_open: impl FnMut(FuseNodeId) -> bool) {
        let unconfirmed = self.handles.values().filter(|it| self.is_directory(it.node()) && it.has(UNCONFIRMED));
        for handle in unconfirmed.filter(|it| is_open(untagged(it.node()))) {
            Opening(handle.record).confirm();
        }
    }

    /// Omits an unconfirmed handle, which may never be released.
    pub(in super::super) fn open_directories(&self) -> Vec<InheritedDirectory> {
        let handles = self.handles.values().filter(|it| self.is_directory(it.node()) && !it.has(UNCONFIRMED));
        let described = handles.filter_map(|handle| {
            let id = handle.node();
            let directory = OpenDirectory { id, node: untagged(id), generation: self.generation(id)? };
            let style = match (handle.has(KEEPER), handle.has(LISTING)) {
                (true, _) => OpenStyle::Keeper,
                (_, true) => OpenStyle::Listing,
                _ => OpenStyle::Plain,
            };
            Some(InheritedDirectory { directory, handle: handle.record.get(ID), style })
        });
        described.collect()
    }

    /// Any description of the directory may be the one with the lock.
    pub(in super::super) fn lose_directory_lock(&mut self, id: FuseNodeId) {
        self.losses.begin_refusal();
        self.record_loss(id, LOST_LOCKS);
        let holders = self.handles_of(id).filter(|it| !it.has(KEEPER | UNCONFIRMED)).map(|it| it.record);
        for holder in holders.collect::<Vec<_>>() {
            holder.mark(FLAGS, LOST_LOCK | super::AT_LOSS, true);
            self.lost_locks.insert(holder.get(ID));
        }
    }
}

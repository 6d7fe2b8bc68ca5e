//! Keeps backup directory records, so that a victim's footprint (`footprint.rs`) also covers its own buckets.
//!
//! No other node knows of a resource whose master is also its directory node. If that node fails and cannot be fenced,
//! every name in its buckets would have to wait. A node that expects this registers such resources with the bucket's
//! *backup node*, which inherits the bucket, at the cost of one round trip per first request.
//!
//! ```text
//! master ──Backup──▶ backup node ──BackupConfirmed──▶ master      the resource grants nothing until then
//! master ──BackupEnded──▶ backup node
//! ```
//! The records of an epoch are valid from `BackupComplete`, which follows the full list, to the master's next marker.

use std::collections::BTreeMap;

use crate::lockspace::Lockspace;
use crate::name::{NodeId, ResourceName};
use crate::placement::{bucket_of, directory_node_of};
use crate::wire::Message;

#[derive(Debug, Default)]
pub(crate) struct Backup {
    is_wanted: bool,
    /// Peers rely on the records in this epoch.
    is_active: bool,
    /// How many confirmations each name awaits.
    unconfirmed: BTreeMap<ResourceName, u32>,
}

impl Backup {
    pub(crate) fn awaits(&self, name: ResourceName) -> bool {
        self.unconfirmed.contains_key(&name) && !mutant!(BackupNotAwaited)
    }
}

impl Lockspace {
    /// Sets whether this node keeps backup records, from the next settled epoch on.
    pub const fn keep_backup_records(&mut self, is_wanted: bool) {
        self.backup.is_wanted = is_wanted;
    }

    /// The backup node of a name, if this node needs one to master it.
    pub(crate) fn backup_node(&self, name: ResourceName) -> Option<NodeId> {
        if !self.backup.is_active {
            return None;
        }
        let bucket = bucket_of(name);
        directory_node_of(bucket, self.peers.iter().map(|peer| peer.id))
            .filter(|_| self.directory.node_of(bucket) == Some(self.me))
    }

    /// Sends the full list of backup records, if this node keeps them. Called when the epoch is settled.
    pub(crate) fn begin_backup(&mut self) {
        self.backup.is_active = self.backup.is_wanted && self.leaving.is_empty();
        if !self.backup.is_active {
            return;
        }
        for index in self.table.resource_indexes() {
            if let Some(name) = self.table.resource_if_present(index).map(|resource| resource.name)
                && self.masters(index)
                && let Some(node) = self.backup_node(name).filter(|_| !mutant!(BackupListOmitted))
            {
                self.send(node, &Message::Backup { name, confirm: false });
            }
        }
        self.send_all(&Message::BackupComplete);
    }

    /// Voids the records at the start of a new epoch. Returns the names that waited for a confirmation.
    pub(crate) fn end_backup(&mut self) -> Vec<ResourceName> {
        self.backup.is_active = false;
        std::mem::take(&mut self.backup.unconfirmed).into_keys().collect()
    }

    /// Sends a backup record for `name`, of which this node has become the master.
    pub(crate) fn back_up(&mut self, name: ResourceName) {
        if let Some(node) = self.backup_node(name) {
            *self.backup.unconfirmed.entry(name).or_default() += 1;
            self.send(node, &Message::Backup { name, confirm: true });
        }
    }

    /// Withdraws the backup record for `name`, which this node has stopped mastering.
    pub(crate) fn drop_backup(&mut self, name: ResourceName) {
        if let Some(node) = self.backup_node(name) {
            self.send(node, &Message::BackupEnded { name });
        }
    }

    pub(crate) fn on_backup(&mut self, from: NodeId, name: ResourceName, confirm: bool) {
        let Some(peer) = self.peers.sender(from) else { return };
        peer.backup.insert(name);
        if confirm {
            self.send(from, &Message::BackupConfirmed { name });
        }
    }

    pub(crate) fn on_backup_confirmed(&mut self, name: ResourceName) {
        let Some(count) = self.backup.unconfirmed.get_mut(&name) else { return };
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.backup.unconfirmed.remove(&name);
            self.confirm_registered(name);
            self.resume_granting_by_name(name);
        }
    }

    pub(crate) fn resume_granting_by_name(&mut self, name: ResourceName) {
        if let Some(index) = self.table.find(name) {
            self.resume_granting(index);
        }
    }
}

//! Reads the membership from the Paxos registers on the disk. The engine's copy may be a heartbeat old, or older after
//! a pause.

use block::device::DeviceError;
use cluster::area::Area;
use cluster::area::descriptor::{HostProcess, NodeDescriptor};
use cluster::area::register::RegisterRecord;
use cluster::engine::io::Piece;
use cluster::epoch::Epoch;

/// The Paxos registers of all slots.
pub(super) struct SlotRegisters {
    records: Vec<RegisterRecord>,
    /// Whether a register was unreadable. It may hold an eviction.
    is_incomplete: bool,
}

impl SlotRegisters {
    pub(super) async fn read(area: &Area) -> Result<Self, DeviceError> {
        let header = area.header();
        let pieces: Vec<Piece> = header.layout.all_slots().map(Piece::Slot).collect();
        let slots = header.layout.all_slots().zip(area.read(&pieces).await?);
        let records =
            slots.map(|(slot, bytes)| RegisterRecord::of_slot(&header.seal, header.layout.slot(slot), &bytes));
        let records: Vec<RegisterRecord> = records.filter_map(Result::ok).collect();
        Ok(Self { is_incomplete: records.len() != pieces.len(), records })
    }

    fn decided(&self) -> Option<&Epoch> {
        self.records.iter().map(|record| &record.decided).max_by_key(|epoch| epoch.number)
    }

    /// Whether the node with this key is in the last decided epoch, and in every later one that may have been chosen.
    pub(super) fn is_member(&self, key: u64) -> bool {
        let Some(decided) = self.decided().filter(|_| !self.is_incomplete) else { return false };
        let accepted = self.records.iter().filter_map(|record| record.paxos.accepted.as_ref()).map(|(_, epoch)| epoch);
        let mut epochs = accepted.filter(|epoch| epoch.number > decided.number).chain([decided]);
        epochs.all(|epoch| epoch.members.iter().any(|node| node.nonce.0 == key))
    }

    /// The keys of the members and unfenced victims outside the boot of `host`, except for those in `dead`.
    pub(super) fn peers(&self, host: &HostProcess, dead: &[u64]) -> Vec<u64> {
        let Some(epoch) = self.decided() else { return Vec::new() };
        let is_local =
            |descriptor: &NodeDescriptor| descriptor.host.boot == host.boot && descriptor.host.machine == host.machine;
        let keys = epoch.members.iter().copied().chain(epoch.unfenced()).map(|node| node.nonce.0);
        keys.filter(|key| !dead.contains(key) && !self.descriptor(*key).is_some_and(is_local)).collect()
    }

    /// The keys of the nodes with the identity of `host` and another boot ID. They may be running on a twin.
    pub(super) fn other_boots(&self, host: &HostProcess) -> Vec<u64> {
        self.records
            .iter()
            .filter(|record| record.descriptor.host.rebooted(host))
            .map(|record| record.nonce.0)
            .collect()
    }

    /// The keys of the earlier mounts in the boot of `host`, as far as their slots have not been reused.
    pub(super) fn earlier_mounts(&self, host: &HostProcess, has_exited: impl Fn(&HostProcess) -> bool) -> Vec<u64> {
        let is_other_process =
            |record: &&RegisterRecord| record.descriptor.host != *host && record.descriptor.host.same_boot(host);
        let others = || self.records.iter().filter(is_other_process);
        // A running node may reach the disk as another initiator, with the key of a mount that has ended.
        if !others().all(|record| has_exited(&record.descriptor.host)) {
            return Vec::new();
        }
        others().map(|record| record.nonce.0).collect()
    }

    fn descriptor(&self, key: u64) -> Option<&NodeDescriptor> {
        self.records.iter().find(|record| record.nonce.0 == key).map(|record| &record.descriptor)
    }

    /// The name of the node with this key, for messages.
    pub(super) fn name(&self, key: u64) -> String {
        self.descriptor(key).map_or_else(|| format!("with key {key:#x}"), |descriptor| descriptor.name.clone())
    }
}

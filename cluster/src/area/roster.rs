//! The roster: each node name that has mounted the volume, and how its last mount ended; and the latest scrub.
//! Membership does not depend on it.
//!
//! It has no lock, because status must work while the cluster is blocked. Rosters merge in any order with the same
//! result, so a member that finds its entries missing after a racing or torn write stores them again.

use std::collections::BTreeMap;

use block::device::DeviceError;
use zerocopy::byteorder::big_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::Area;
use super::descriptor::NAME_BYTES_MAX;
use super::layout::{Layout, SECTOR_BYTES};
use super::release::{LunfsVersion, VERSION_BYTES};
use super::seal::{Kind, SEAL_BYTES, padded};
use super::survey::range;
use crate::epoch::{Epoch, MEMBER_COUNT_MAX};
use crate::id::{Generation, NodeId, SlotNo};

/// The most names in a roster. Beyond it, the oldest unmounted nodes are dropped, and then the oldest failed ones.
const ENTRY_COUNT_MAX: usize = MEMBER_COUNT_MAX;
const ENTRIES_BYTES: usize = ENTRY_COUNT_MAX * size_of::<RawRosterEntry>();
const COPY_BYTES: u64 = 2 * SECTOR_BYTES;
/// In sectors from the second header, which is followed by the fencing policy and the fault table.
const FIRST_SECTOR: u64 = 4 + super::faults::RECORD_COUNT as u64;

const _: () =
    assert!(copy_offset(&Layout::SMALL, 2) <= Layout::SMALL.len && copy_offset(&Layout::LARGE, 2) <= Layout::LARGE.len);
const _: () = assert!((SEAL_BYTES + ENTRIES_BYTES + size_of::<RawScrub>()) as u64 <= COPY_BYTES);

const fn copy_offset(layout: &Layout, copy: u64) -> u64 {
    layout.header_b + SECTOR_BYTES * FIRST_SECTOR + COPY_BYTES * copy
}

/// The state of a node's last mount. Within one epoch, a later variant replaces an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MountState {
    Mounted = 1,
    Failed,
    Unmounted,
    Forgotten,
}

/// The latest incarnation of a name. The greater of two entries is the newer one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RosterEntry {
    /// The epoch in which the entry last changed.
    epoch: u64,
    state: MountState,
    time_s: u64,
    id: (SlotNo, Generation),
    version: LunfsVersion,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawRosterEntry {
    epoch: U64,
    time_s: U64,
    generation: U32,
    slot: u8,
    state: u8,
    pad: [u8; 10],
    version: [u8; VERSION_BYTES],
    name: [u8; NAME_BYTES_MAX],
}

const _: () = assert!(size_of::<RawRosterEntry>() == 120);

/// It follows the entries. Releases before 0.4.0 ignore it, and write zeroes there.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawScrub {
    number: U64,
    time_s: U64,
    bad_blocks: U64,
    node: [u8; NAME_BYTES_MAX],
}

/// A scrub that has checked the whole volume. The greater of two is the newer one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CompletedScrub {
    /// Counts from 1. It orders the scrubs, because the clocks of the nodes may differ.
    number: u64,
    /// When it ended, in seconds since 1970.
    pub time_s: u64,
    /// The corrupt and unreadable blocks that it has found.
    pub bad_blocks: u64,
    /// The node that ran it.
    pub node: String,
}

/// A member or a victim of an epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PresentNode {
    /// Its incarnation.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// `None` if none of its records has been read.
    pub version: Option<LunfsVersion>,
    /// It is in single-node mode, as commands on unmounted volumes are.
    pub is_single_node: bool,
}

/// A node whose last mount has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AbsentNode {
    /// Its name.
    pub name: String,
    /// The node failed instead of unmounting.
    pub has_failed: bool,
    /// When its absence was noticed, in seconds since 1970.
    pub since_s: u64,
    /// The version that it ran last.
    pub version: LunfsVersion,
}

/// The known nodes of a volume, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roster {
    entries: BTreeMap<String, RosterEntry>,
    scrub: Option<CompletedScrub>,
}

impl Roster {
    /// Takes the newer entry of each name.
    pub fn merge(&mut self, other: &Self) {
        for (name, entry) in &other.entries {
            self.update(name, *entry);
        }
        self.scrub = self.scrub.take().max(other.scrub.clone());
        self.trim();
    }

    /// The latest scrub of any node.
    #[must_use]
    pub const fn last_scrub(&self) -> Option<&CompletedScrub> {
        self.scrub.as_ref()
    }

    /// Records that `node` has completed a scrub.
    pub fn record_scrub(&mut self, node: &str, time_s: u64, bad_blocks: u64) {
        let number = self.scrub.as_ref().map_or(1, |last| last.number.saturating_add(1));
        self.scrub = Some(CompletedScrub { number, time_s, bad_blocks, node: node.to_owned() });
    }

    fn update(&mut self, name: &str, entry: RosterEntry) {
        if !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control) {
            self.entries.entry(name.to_owned()).and_modify(|known| *known = entry.max(*known)).or_insert(entry);
        }
    }

    fn trim(&mut self) {
        let priority =
            |entry: &RosterEntry| (entry.state == MountState::Mounted, entry.state == MountState::Failed, entry.epoch);
        while self.entries.len() > ENTRY_COUNT_MAX {
            let least = self.entries.iter().min_by_key(|(_, entry)| priority(entry)).map(|(name, _)| name.clone());
            self.entries.remove(&least.unwrap_or_default());
        }
    }

    /// Brings the roster up to date with `epoch`, whose members and victims are `present`. It needs no earlier epoch.
    pub fn observe(&mut self, epoch: &Epoch, present: &[PresentNode], time_s: u64) {
        let id = |node: NodeId| (node.slot, node.generation);
        let is_member = |(slot, generation)| epoch.member(slot).is_some_and(|node| node.generation == generation);
        for PresentNode { node, name, version, is_single_node } in present {
            let is_new = match self.entries.get(name) {
                // Of several members with one name, the roster follows one.
                Some(known) => epoch.has(*node) && !is_member(known.id),
                // A victim in single-node mode is usually a killed offline command, so it gets no entry.
                None => epoch.has(*node) || !is_single_node,
            };
            if let Some(version) = version.filter(|_| is_new) {
                self.update(
                    name,
                    RosterEntry { epoch: epoch.number, state: MountState::Mounted, time_s, id: id(*node), version },
                );
            }
        }
        for entry in self.entries.values_mut() {
            if entry.state == MountState::Mounted && entry.epoch <= epoch.number && !is_member(entry.id) {
                let state = if has_failed(entry, epoch) { MountState::Failed } else { MountState::Unmounted };
                *entry = RosterEntry { epoch: epoch.number, state, time_s, ..*entry };
            }
        }
        self.trim();
    }

    /// Records that the member `node` has unmounted and is about to leave.
    pub fn record_unmount(&mut self, node: NodeId, epoch: u64, time_s: u64) {
        for entry in self.entries.values_mut().filter(|entry| entry.id == (node.slot, node.generation)) {
            *entry = RosterEntry { epoch: epoch.max(entry.epoch), state: MountState::Unmounted, time_s, ..*entry };
        }
    }

    /// Drops an absent node from the list until it mounts again. Returns false if it is not listed.
    pub fn forget(&mut self, name: &str, epoch: u64) -> bool {
        let entry = self
            .entries
            .get_mut(name)
            .filter(|entry| matches!(entry.state, MountState::Failed | MountState::Unmounted));
        entry
            .map(|entry| *entry = RosterEntry { epoch: epoch.max(entry.epoch), state: MountState::Forgotten, ..*entry })
            .is_some()
    }

    /// The nodes whose last mount has ended, by name. A victim is among them before it is recovered.
    pub fn absent(&self) -> impl Iterator<Item = AbsentNode> {
        let listed =
            self.entries.iter().filter(|(_, entry)| matches!(entry.state, MountState::Failed | MountState::Unmounted));
        listed.map(|(name, entry)| AbsentNode {
            name: name.clone(),
            has_failed: entry.state == MountState::Failed,
            since_s: entry.time_s,
            version: entry.version,
        })
    }

    fn encode(&self) -> Vec<u8> {
        let raw = |(name, entry): (&String, &RosterEntry)| RawRosterEntry {
            epoch: entry.epoch.into(),
            time_s: entry.time_s.into(),
            generation: entry.id.1.0.into(),
            slot: entry.id.0.0,
            state: entry.state as u8,
            pad: [0; 10],
            version: entry.version.0,
            name: padded(name.as_bytes()),
        };
        let mut body = self.entries.iter().map(raw).collect::<Vec<_>>().as_bytes().to_vec();
        if let Some(CompletedScrub { number, time_s, bad_blocks, node }) = &self.scrub {
            let [number, time_s, bad_blocks] = [*number, *time_s, *bad_blocks].map(U64::new);
            body.resize(ENTRIES_BYTES, 0);
            body.extend(RawScrub { number, time_s, bad_blocks, node: padded(node.as_bytes()) }.as_bytes());
        }
        body
    }

    /// Invalid entries count as unused.
    fn decode(body: &[u8]) -> Self {
        let mut roster = Self::default();
        let entries = body
            .as_chunks::<{ size_of::<RawRosterEntry>() }>()
            .0
            .iter()
            .filter_map(|bytes| RawRosterEntry::read_from_bytes(bytes).ok());
        for raw in entries.take(ENTRY_COUNT_MAX) {
            let states = [MountState::Mounted, MountState::Failed, MountState::Unmounted, MountState::Forgotten];
            let state = states.into_iter().find(|state| *state as u8 == raw.state);
            let (Some(state), Ok(name)) = (state, std::str::from_utf8(&raw.name)) else { continue };
            let epoch = raw.epoch.get();
            let time_s = raw.time_s.get();
            let version = LunfsVersion(raw.version);
            let id = (SlotNo(raw.slot), Generation(raw.generation.get()));
            roster.update(name.trim_end_matches('\0'), RosterEntry { epoch, state, time_s, id, version });
        }
        let scrub = body.get(ENTRIES_BYTES..).and_then(|rest| RawScrub::read_from_prefix(rest).ok());
        roster.scrub = scrub.filter(|(raw, _)| raw.number.get() > 0).map(|(raw, _)| CompletedScrub {
            number: raw.number.get(),
            time_s: raw.time_s.get(),
            bad_blocks: raw.bad_blocks.get(),
            node: std::str::from_utf8(&raw.node).unwrap_or_default().trim_end_matches('\0').to_owned(),
        });
        roster
    }
}

/// Whether an incarnation that is not a member of `epoch`, and has not recorded an unmount, has failed.
fn has_failed(entry: &RosterEntry, epoch: &Epoch) -> bool {
    let (slot, generation) = entry.id;
    if epoch.generation(slot) == generation {
        epoch.vacant.contains(slot) || epoch.victim(slot).is_some()
    } else {
        // The slot was reused, so the epoch does not tell. A missing unmount record means failure, except for 0.1.0,
        // which stores neither a version nor its unmount.
        entry.version.series().is_some()
    }
}

impl Area {
    /// Both copies of the roster. An unused or invalid copy is empty.
    async fn roster_copies(&self) -> Result<[Roster; 2], DeviceError> {
        let header = self.header();
        let bytes = self.read_range(copy_offset(&header.layout, 0), 2 * COPY_BYTES).await?;
        Ok([0, 1].map(|copy| {
            let record = bytes.get(range(copy * COPY_BYTES, COPY_BYTES)).unwrap_or_default();
            Roster::decode(
                header.seal.open(Kind::Roster, copy_offset(&header.layout, copy), record).unwrap_or_default(),
            )
        }))
    }

    /// Reads the roster.
    ///
    /// # Errors
    /// The read failed.
    pub async fn roster(&self) -> Result<Roster, DeviceError> {
        let [mut first, second] = self.roster_copies().await?;
        first.merge(&second);
        Ok(first)
    }

    /// Merges `roster` into the stored one, one copy at a time. Returns whether a copy had to be written.
    ///
    /// # Errors
    /// A read or a write failed.
    pub async fn merge_roster(&self, roster: &Roster) -> Result<bool, DeviceError> {
        let header = self.header();
        let copies = self.roster_copies().await?;
        let mut merged = roster.clone();
        for copy in &copies {
            merged.merge(copy);
        }
        let mut outdated: Vec<(u64, &Roster)> = (0..).zip(&copies).filter(|(_, copy)| **copy != merged).collect();
        // The only valid copy is overwritten last.
        outdated.sort_by_key(|(_, copy)| !copy.entries.is_empty());
        for (copy, _) in &outdated {
            let offset = copy_offset(&header.layout, *copy);
            self.write(offset, &header.seal.record(Kind::Roster, offset, COPY_BYTES, &merged.encode())).await?;
        }
        Ok(!outdated.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use test_kit::Rng;

    use super::*;
    use crate::id::Nonce;
    use crate::times::Lease;

    fn present(name: &str, slot: u8, generation: u32) -> PresentNode {
        let node = NodeId { slot: SlotNo(slot), generation: Generation(generation), nonce: Nonce(slot.into()) };
        PresentNode { node, name: name.to_owned(), version: Some(LunfsVersion::own()), is_single_node: false }
    }

    fn epoch(number: u64, members: &[PresentNode]) -> Epoch {
        let mut epoch = Epoch { number, ..Epoch::none(Lease::DEFAULT) };
        members.iter().for_each(|member| epoch.admit(member.node));
        epoch
    }

    fn absent(roster: &Roster) -> Vec<String> {
        roster.absent().map(|node| format!("{} {}", node.name, node.has_failed)).collect()
    }

    #[test]
    fn the_end_of_a_mount_follows_from_any_later_epoch() {
        let mut all = [("recovered", 0), ("left", 1), ("reused", 2), ("noted", 3), ("old", 4), ("back", 5)]
            .map(|(name, slot)| present(name, slot, 1));
        all[4].version = Some(LunfsVersion([0; VERSION_BYTES]));
        let mut roster = Roster::default();
        roster.observe(&epoch(1, &all), &all, 0);
        assert!(absent(&roster).is_empty() && !roster.forget("left", 1));
        roster.record_unmount(all[3].node, 1, 0);

        let members = [present("x", 2, 2), present("y", 3, 2), present("back", 4, 2)];
        let mut later = epoch(9, &members);
        [0, 1, 5].into_iter().for_each(|slot| later.note_generation(SlotNo(slot), Generation(1)));
        later.vacant = [SlotNo(0), SlotNo(5)].into_iter().collect();
        let stale = roster.clone();
        roster.observe(&later, &members, 0);
        assert_eq!(absent(&roster), ["left false", "noted false", "old false", "recovered true", "reused true"]);

        assert!(roster.forget("reused", 9));
        roster.merge(&stale);
        roster.observe(&epoch(1, &all), &all, 0);
        assert_eq!(absent(&roster), ["left false", "noted false", "old false", "recovered true"]);
    }

    #[test]
    fn a_full_roster_keeps_members_and_failed_nodes() {
        let mut roster = Roster::default();
        for number in 1..200 {
            let members = [present("stays", 0, 1), present(&format!("n{number}"), 1, number)];
            roster.observe(&epoch(number.into(), &members), &members, 0);
            if number > 1 {
                roster.record_unmount(members[1].node, number.into(), 0);
            }
        }
        let listed = absent(&roster);
        assert_eq!((listed.len(), listed[0].as_str()), (ENTRY_COUNT_MAX - 1, "n1 true"));
        assert!(listed.contains(&"n199 false".to_owned()));
        assert_eq!(Roster::decode(&roster.encode()), roster);
    }

    #[test]
    fn the_later_scrub_wins_although_its_node_has_an_earlier_clock() {
        let mut first = Roster::default();
        first.record_scrub("ahead", 900, 1);
        let mut second = Roster::decode(&first.encode());
        second.record_scrub("behind", 100, 0);
        first.merge(&Roster::decode(&second.encode()));
        first.merge(&Roster::default());
        assert_eq!(first.last_scrub().map(|it| (it.node.as_str(), it.time_s, it.bad_blocks)), Some(("behind", 100, 0)));
    }

    #[test]
    fn mangled_rosters_decode_and_merge_in_any_order() {
        let members: Vec<_> = (0..20).map(|slot| present(&format!("n{slot}"), slot, 1)).collect();
        let (mut roster, mut rng) = (Roster::default(), Rng::new(1));
        roster.observe(&epoch(1, &members), &members, 0);
        roster.record_scrub("n1", 1, 0);
        for _ in 0..300 {
            let [a, b] = [(); 2].map(|()| {
                let mut bytes = roster.encode();
                for _ in 0..100 {
                    let at = rng.index(bytes.len());
                    bytes[at] = rng.bytes(1)[0];
                }
                Roster::decode(&bytes)
            });
            let (mut ab, mut ba) = (a.clone(), b.clone());
            ab.merge(&b);
            ba.merge(&a);
            assert_eq!(ab, ba);
            ab.observe(&epoch(2, &[]), &[], 0);
            assert_eq!(Roster::decode(&ab.encode()), ab);
        }
    }
}

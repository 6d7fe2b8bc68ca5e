//! The on-disk event log (flight recorder), in which survivors can read the last events of a failed node.
//!
//! Each entry is a sector that its node fills line by line, and a node writes the entries of its ring in rotation.
//! Membership does not depend on the log.

use block::device::DeviceError;
use zerocopy::byteorder::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::Area;
use super::layout::{Layout, RING_BYTES, SECTOR_BYTES};
use super::seal::{Flaw, Kind, SEAL_BYTES, Seal, padded};
use crate::epoch::{Epoch, FencingConfirmation};
use crate::id::{Generation, NodeId, Nonce, SlotNo};

const HEAD_BYTES: usize = 32;
/// The maximum length of an entry's text, in bytes.
pub const TEXT_BYTES_MAX: usize = 4096 - SEAL_BYTES - HEAD_BYTES;
/// The number of entries in a ring.
pub(crate) const ENTRY_COUNT: u64 = RING_BYTES / SECTOR_BYTES;

/// One sector of an event log ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The nonce of the incarnation that wrote it.
    pub nonce: Nonce,
    /// The writer's slot. Several slots may share a ring.
    pub slot: SlotNo,
    /// The writer's generation in that slot.
    pub generation: Generation,
    /// Increases with each entry of the ring, across all writers. `sequence % ENTRY_COUNT` is the position in the ring.
    pub sequence: u64,
    /// The events, one per line.
    pub text: String,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawRingEntry {
    nonce: U64,
    sequence: U64,
    generation: U32,
    text_bytes: U16,
    slot: u8,
    pad: [u8; 9],
    text: [u8; TEXT_BYTES_MAX],
}

const _: () = assert!(size_of::<RawRingEntry>() == HEAD_BYTES + TEXT_BYTES_MAX);

impl Entry {
    /// Encodes the sealed sector that belongs at `offset` in the area. A long text is truncated at a character
    /// boundary.
    #[must_use]
    pub fn encode(&self, seal: &Seal, offset: u64) -> Vec<u8> {
        let bytes = self.text.get(..self.text.floor_char_boundary(TEXT_BYTES_MAX)).unwrap_or_default().as_bytes();
        let raw = RawRingEntry {
            nonce: self.nonce.0.into(),
            sequence: self.sequence.into(),
            generation: self.generation.0.into(),
            text_bytes: U16::new(u16::try_from(bytes.len()).unwrap_or(0)),
            slot: self.slot.0,
            pad: [0; 9],
            text: padded(bytes),
        };
        seal.record(Kind::Ring, offset, SECTOR_BYTES, raw.as_bytes())
    }

    /// Decodes the sector that was read at `offset` in the area.
    ///
    /// # Errors
    /// The first check that the record fails.
    pub fn decode(seal: &Seal, offset: u64, record: &[u8]) -> Result<Self, Flaw> {
        let body = seal.open(Kind::Ring, offset, record)?;
        let (raw, _) = RawRingEntry::read_from_prefix(body).map_err(|_| Flaw::Short)?;
        let text = raw.text.get(..usize::from(raw.text_bytes.get())).ok_or(Flaw::Field("length of the text"))?;
        Ok(Self {
            nonce: Nonce(raw.nonce.get()),
            slot: SlotNo(raw.slot),
            generation: Generation(raw.generation.get()),
            sequence: raw.sequence.get(),
            text: std::str::from_utf8(text).map_err(|_| Flaw::Field("text"))?.to_owned(),
        })
    }
}

/// One line of a node's event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The latest epoch that the node knew.
    pub epoch: u64,
    /// The node's wall-clock time, in milliseconds since 1970.
    pub at_ms: u64,
    /// The node that recorded the event.
    pub node: NodeId,
    /// The description of the event.
    pub text: String,
}

impl Event {
    /// Formats an event as a line of an entry.
    pub(crate) fn line(at_ms: u64, epoch: u64, text: &str) -> String {
        format!("{at_ms} {epoch} {text}\n")
    }

    /// The text of the event that a node has joined.
    pub(crate) fn joined(name: &str, node: NodeId) -> String {
        format!("node {name} joined as {node}")
    }

    /// The text of the event that a node is fenced.
    #[must_use]
    pub fn fenced(label: &str, confirmation: FencingConfirmation) -> String {
        format!("node {label} is fenced: {confirmation}")
    }

    /// The name and ID of the node that has joined, if this event is a join. Accepts the earlier wording too.
    #[must_use]
    pub fn as_join(&self) -> Option<(&str, &str)> {
        let earlier = self.text.rsplit_once(" has joined as ");
        earlier.or_else(|| self.text.strip_prefix("node ")?.rsplit_once(" joined as "))
    }

    /// The text of the event that an operator has run `command`, which starts with `lunfs`.
    #[must_use]
    pub fn command(user: &str, node: &str, command: &str) -> String {
        format!("user {user} on {node} ran: {command}")
    }

    /// The arguments after `lunfs`, if `text` is that of [`Event::command`].
    #[must_use]
    pub fn command_arguments(text: &str) -> Option<&str> {
        Some(text.strip_prefix("user ")?.split_once(" ran: lunfs ")?.1)
    }

    /// The service that a line of an entry is about.
    pub(crate) fn service_in(line: &str) -> Option<&str> {
        line.splitn(3, ' ').nth(2)?.strip_prefix("service ")?.split(' ').next()
    }

    fn parse(node: NodeId, line: &str) -> Option<Self> {
        let mut fields = line.splitn(3, ' ');
        let at_ms = fields.next()?.parse().ok()?;
        let epoch = fields.next()?.parse().ok()?;
        let text: String = fields.next()?.chars().filter(|char| !char.is_control()).collect();
        Some(Self { epoch, at_ms, node, text })
    }
}

/// The valid entries in `rings`, which was read at `offset` in the area.
fn entries(seal: &Seal, offset: u64, rings: &[u8]) -> impl Iterator<Item = Entry> {
    let sector = usize::try_from(SECTOR_BYTES).unwrap_or(usize::MAX);
    (offset..)
        .step_by(sector)
        .zip(rings.chunks_exact(sector))
        .filter_map(|(offset, bytes)| Entry::decode(seal, offset, bytes).ok())
}

/// The sequence number for the next entry of `ring`, which was read at `offset` in the area.
pub(crate) fn next_sequence(seal: &Seal, offset: u64, ring: &[u8]) -> u64 {
    entries(seal, offset, ring).map(|entry| entry.sequence.wrapping_add(1)).max().unwrap_or(0)
}

/// The events of all nodes, in order. `rings` holds all rings of the area. Invalid entries are skipped.
///
/// Clocks differ between nodes, so events are sorted by epoch first: the causes of an epoch precede its effects.
#[must_use]
pub fn events(seal: &Seal, layout: &Layout, rings: &[u8]) -> Vec<Event> {
    let mut entries: Vec<Entry> = entries(seal, layout.rings, rings).collect();
    entries.sort_by_key(|entry| (entry.nonce, entry.sequence));
    let mut events: Vec<Event> = entries
        .iter()
        .flat_map(|entry| {
            let node = NodeId { slot: entry.slot, generation: entry.generation, nonce: entry.nonce };
            entry.text.lines().filter_map(move |line| Event::parse(node, line))
        })
        .collect();
    events.sort_by_key(|event| (event.epoch, event.at_ms));
    events
}

impl Area {
    /// Logs an event of a command that is not a member. It uses the last ring that no member or victim has, so it
    /// overwrites none of their events, and logs nothing if there is no such ring.
    ///
    /// # Errors
    /// A read or the write failed.
    pub async fn log_without_joining(&self, at_ms: u64, text: &str) -> Result<(), DeviceError> {
        const NO_NODE: Nonce = Nonce(0);
        let header = self.header();
        let (seal, layout) = (&header.seal, &header.layout);
        let survey = self.survey().await?;
        let nodes = survey.epoch().into_iter().flat_map(Epoch::nodes);
        let used: Vec<u64> = nodes.map(|node| layout.ring(node.slot)).collect();
        let rings = layout.all_slots().take(layout.ring_count.into());
        let Some(slot) = rings.filter(|slot| !used.contains(&layout.ring(*slot))).last() else { return Ok(()) };
        let ring = self.read_range(layout.ring(slot), RING_BYTES).await?;
        let line = Event::line(at_ms, survey.epoch().map_or(0, |epoch| epoch.number), text);
        let (sequence, text) = match entries(seal, layout.ring(slot), &ring).max_by_key(|entry| entry.sequence) {
            Some(last) if last.nonce == NO_NODE && last.text.len() + line.len() <= TEXT_BYTES_MAX => {
                (last.sequence, last.text + &line)
            }
            last => (last.map_or(0, |last| last.sequence.wrapping_add(1)), line),
        };
        let entry = Entry { nonce: NO_NODE, slot, generation: Generation(0), sequence, text };
        let offset = layout.ring_entry(slot, sequence);
        self.write(offset, &entry.encode(seal, offset)).await
    }
}

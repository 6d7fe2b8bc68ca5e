//! The model of a data file. It is changed before the call is sent; a *claim* keeps conflicting calls away meanwhile.

use std::collections::VecDeque;
use std::ops::Range;

use super::call::Attribute;
use super::{NODES_MAX, PAGE};

/// Where the range of a resize ends.
const END: usize = usize::MAX;
/// Every resize overlaps this range, and no other change does.
pub(super) const SIZE: Range<usize> = END - 1..END;
pub(super) const ATTRIBUTES: [Attribute; 4] =
    [Attribute::Mode, Attribute::Owner, Attribute::Extended(0), Attribute::Extended(1)];
const HISTORY_MAX: usize = 60;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part {
    Bytes(Range<usize>),
    /// An index into [`ATTRIBUTES`].
    Attribute(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    /// Through a mapping.
    Store,
}

#[derive(Debug, Clone)]
pub(super) struct Claim {
    /// The time of the model's clock at which it was made.
    id: u64,
    node: usize,
    part: Part,
    access: Access,
    /// The resizes that had completed by then.
    resizes: u64,
}

fn overlap(one: &Range<usize>, other: &Range<usize>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

impl Claim {
    fn is_resize(&self) -> bool {
        self.access == Access::Write && matches!(&self.part, Part::Bytes(range) if range.end == END)
    }

    /// Documented limit: a local resize or change of attributes can zero a concurrent store to a peer's append.
    fn endangers(&self, store: &Self) -> bool {
        let sets_attributes = self.access == Access::Write && matches!(self.part, Part::Attribute(_));
        store.access == Access::Store && self.node == store.node && (self.is_resize() || sets_attributes)
    }

    fn conflicts(&self, other: &Self) -> bool {
        let overlaps = match (&self.part, &other.part) {
            (Part::Bytes(one), Part::Bytes(other)) => overlap(one, other),
            (one, other) => one == other,
        };
        overlaps && (self.access, other.access) != (Access::Read, Access::Read)
            || self.endangers(other)
            || other.endangers(self)
    }
}

/// A change that a crash of its node may undo.
struct Unsynced {
    claim: Claim,
    /// When its call returned.
    completed: Option<u64>,
    /// The part's previous content, as far as it was within the file.
    old: Vec<u8>,
    old_size: usize,
}

pub(super) struct DataFile {
    pub(super) bytes: Vec<u8>,
    pub(super) attributes: [Vec<u8>; ATTRIBUTES.len()],
    clock: u64,
    claims: Vec<Claim>,
    unsynced: Vec<Unsynced>,
    resizes: u64,
    /// For each node, the number of resizes that its kernel has seen.
    known_resizes: [u64; NODES_MAX],
    /// The last calls, for the report of a failure.
    history: VecDeque<String>,
}

impl DataFile {
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        Self {
            bytes,
            attributes: [0o600_u32.to_le_bytes().to_vec(), vec![0; 4], Vec::new(), Vec::new()],
            clock: 0,
            claims: Vec::new(),
            unsynced: Vec::new(),
            resizes: 0,
            known_resizes: [0; NODES_MAX],
            history: VecDeque::new(),
        }
    }

    pub(super) const fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn slice(&self, range: &Range<usize>) -> &[u8] {
        &self.bytes[range.start.min(self.bytes.len())..range.end.min(self.bytes.len())]
    }

    /// `None` if a call in flight conflicts.
    pub(super) fn claim(&mut self, node: usize, part: Part, access: Access) -> Option<Claim> {
        let claim = Claim { id: self.tick(), node, part, access, resizes: self.resizes };
        if self.claims.iter().any(|other| other.conflicts(&claim)) {
            return None;
        }
        if access != Access::Read {
            let old = match &claim.part {
                Part::Bytes(range) => self.slice(range).to_vec(),
                Part::Attribute(index) => self.attributes[*index].clone(),
            };
            self.unsynced.push(Unsynced { claim: claim.clone(), completed: None, old, old_size: self.bytes.len() });
        }
        self.claims.push(claim.clone());
        Some(claim)
    }

    pub(super) fn write(&mut self, node: usize, offset: usize, data: &[u8], access: Access) -> Option<Claim> {
        let (size, end) = (self.bytes.len(), offset + data.len());
        let claim =
            self.claim(node, Part::Bytes(if end > size { offset.min(size)..END } else { offset..end }), access)?;
        self.set_size(size.max(end));
        self.bytes[offset..end].copy_from_slice(data);
        Some(claim)
    }

    pub(super) fn resize(&mut self, node: usize, size: usize) -> Option<Claim> {
        let claim = self.claim(node, Part::Bytes(size.min(self.bytes.len())..END), Access::Write)?;
        self.set_size(size);
        Some(claim)
    }

    /// `Vec::resize` is slow in an unoptimised build.
    fn set_size(&mut self, size: usize) {
        self.bytes.truncate(size);
        self.bytes.extend_from_slice(&vec![0; size - self.bytes.len()]);
    }

    /// The call has returned, and has made its own change durable if `is_durable`.
    pub(super) fn release(&mut self, claim: &Claim, is_durable: bool) {
        self.claims.retain(|other| other.id != claim.id);
        self.resizes += u64::from(claim.is_resize());
        let now = self.tick();
        if let Some(index) = self.unsynced.iter().rposition(|change| change.claim.id == claim.id) {
            self.unsynced[index].completed = Some(now);
            if is_durable {
                self.unsynced.remove(index);
            }
        }
    }

    /// Whether the kernel of the claim's node may have an outdated size. The caller then refreshes it.
    pub(super) fn is_size_outdated(&self, claim: &Claim) -> bool {
        self.known_resizes[claim.node] < claim.resizes
    }

    pub(super) fn note_refresh(&mut self, claim: &Claim) {
        self.known_resizes[claim.node] = self.known_resizes[claim.node].max(claim.resizes);
    }

    /// A sync of `node` that began at `began` has succeeded. fdatasync(2) leaves the attributes unsynced.
    pub(super) fn note_sync(&mut self, node: usize, began: u64, is_data_only: bool) {
        self.unsynced.retain(|change| {
            let is_covered = !is_data_only || matches!(change.claim.part, Part::Bytes(_));
            !(is_covered && change.claim.node == node && change.completed.is_some_and(|at| at < began))
        });
    }

    fn unsynced_of(&self, node: usize) -> impl Iterator<Item = &Unsynced> {
        self.unsynced.iter().filter(move |change| change.claim.node == node)
    }

    /// Checks the content after a crash of `node`: each byte is current, or one that an unsynced change has replaced.
    /// With `data=writeback`, the blocks of such changes may hold anything.
    pub(super) fn check_crashed(&self, node: usize, found: &[u8], is_writeback: bool) -> Result<(), String> {
        let sizes = || self.unsynced_of(node).map(|change| change.old_size).chain([self.bytes.len()]);
        let sizes = sizes().min().unwrap()..=sizes().max().unwrap();
        if !sizes.contains(&found.len()) {
            return Err(format!("the size is {}, expected {sizes:?}", found.len()));
        }
        for (index, page) in found.chunks(PAGE).enumerate() {
            let range = index * PAGE..index * PAGE + page.len();
            if page == self.slice(&range) {
                continue;
            }
            let mut changes = Vec::new();
            for change in self.unsynced_of(node) {
                if let Part::Bytes(changed) = &change.claim.part
                    && overlap(changed, &(range.start..range.start + PAGE))
                {
                    changes.push((changed, &change.old));
                }
            }
            let is_old_page = |(changed, old): &(&Range<usize>, &Vec<u8>)| {
                range.start.checked_sub(changed.start).and_then(|at| old.get(at..at + page.len())) == Some(page)
            };
            if is_writeback && !changes.is_empty() || changes.iter().any(is_old_page) {
                continue;
            }
            for (offset, byte) in (range.start..).zip(page) {
                let is_old = |(changed, old): &(&Range<usize>, &Vec<u8>)| {
                    changed.contains(&offset) && old.get(offset - changed.start).unwrap_or(&0) == byte
                };
                if self.bytes.get(offset) != Some(byte) && !changes.iter().any(is_old) {
                    return Err(format!("byte {offset} is {byte:#x}, which is neither current nor recently replaced"));
                }
            }
        }
        Ok(())
    }

    /// Whether a crash of `node` may leave this value in an attribute.
    pub(super) fn permits_attribute(&self, node: usize, index: usize, found: &[u8]) -> bool {
        let is_old = |change: &Unsynced| change.claim.part == Part::Attribute(index) && change.old == found;
        self.attributes[index] == found || self.unsynced_of(node).any(is_old)
    }

    /// Continues from the content that a crash of `node` has left.
    pub(super) fn reset_after_crash(&mut self, node: usize, bytes: Vec<u8>) {
        self.bytes = bytes;
        self.unsynced.retain(|change| change.claim.node != node);
        self.resizes += 1;
    }

    pub(super) fn record(&mut self, line: String) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(line);
    }

    pub(super) fn history(&self) -> String {
        Vec::from_iter(self.history.iter().map(String::as_str)).join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_may_undo_only_the_unsynced_changes_of_its_node() {
        let mut file = DataFile::new(b"abcd".to_vec());
        for (node, offset, data) in [(0, 0, "A"), (1, 1, "B"), (0, 5, "F")] {
            let claim = file.write(node, offset, data.as_bytes(), Access::Write).unwrap();
            file.release(&claim, false);
        }
        let permits = |file: &DataFile, found: &str| file.check_crashed(0, found.as_bytes(), false).is_ok();
        assert!(["ABcd\0F", "aBcd", "ABcd\0\0"].iter().all(|found| permits(&file, found)));
        assert!(!["Abcd", "ABc", "ABcd\0x", "ABcd\0F\0"].iter().any(|found| permits(&file, found)));
        let began = file.tick();
        file.note_sync(0, began, true);
        assert!(permits(&file, "ABcd\0F") && !permits(&file, "aBcd\0F") && !permits(&file, "ABcd"));
    }
}

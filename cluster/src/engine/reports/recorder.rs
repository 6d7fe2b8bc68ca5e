//! Writes the event log: this node's events and decisions, for later diagnosis. The log is in the node's
//! [`ring`](crate::area::ring) on the shared disk, where it survives the node's failure.
//!
//! Membership neither waits for it nor depends on it. At most one write is in flight, independently of the heartbeat
//! and the register, at most one is issued per heartbeat interval, and only with a lease. Events that cannot be written
//! now are written later, if necessary by the next incarnation.

use std::collections::{BTreeMap, VecDeque};

use super::notice::Notice;
use crate::area::ring::{Entry, Event, TEXT_BYTES_MAX, next_sequence};
use crate::engine::io::{IoFailed, Piece, Token};
use crate::engine::{Engine, Phase};
use crate::epoch::Epoch;
use crate::id::{NodeId, SlotNo, Tick};

/// The maximum number of lines that wait to be written; older ones are dropped.
const PENDING_MAX: usize = 100;
/// A full entry drops lines of a service that has more than this many, so a flapping service does not displace other
/// events from the ring.
const SERVICE_LINES_MAX: usize = 12;
/// The same for `lunfs quota`, which a script may run for thousands of limits.
const QUOTA_LINES_MAX: usize = 24;
/// This many first lines of such a service stay, because they show how the trouble began.
const SERVICE_LINES_FIRST: usize = 4;
/// A longer event from the driver is truncated.
const REPORT_CHARS_MAX: usize = 400;

/// The state of the event log writer.
#[derive(Debug, Default)]
pub(crate) struct EventRecorder {
    /// The time of the last input.
    pub(crate) now: Tick,
    pending: VecDeque<String>,
    token: Option<Token>,
    next: Tick,
    /// The number of the entry that is being filled. `None` until the ring has been read, so that the entries of
    /// previous owners are kept as long as possible.
    sequence: Option<u64>,
    /// The text of that entry.
    text: String,
    /// All of `text` is on the disk.
    is_written: bool,
    /// The epoch that the current one replaced.
    pub(crate) previous: Option<Epoch>,
    /// The journal of each victim that this node has replayed, until the recovery is recorded.
    journals: BTreeMap<NodeId, u32>,
    pub(crate) notices: VecDeque<Notice>,
    /// This node has logged an event of which no other node has a copy.
    has_reports: bool,
    /// The slot whose ring `sequence` refers to.
    ring: Option<SlotNo>,
}

impl EventRecorder {
    pub(crate) fn is_waiting_for(&self, completed: Token) -> bool {
        self.token == Some(completed)
    }

    /// Prepares for a new incarnation, which may have another slot. It writes the events that the last one could not.
    pub(crate) fn begin_incarnation(&mut self) {
        self.token = None;
        self.leave_ring();
    }

    fn leave_ring(&mut self) {
        if std::mem::take(&mut self.is_written) {
            self.text.clear();
        }
        self.ring = None;
        self.sequence = None;
    }

    fn has_unwritten(&self) -> bool {
        !self.pending.is_empty() || self.has_reports && !self.is_written && !self.text.is_empty()
    }

    fn push(&mut self, line: String) {
        if self.pending.len() >= PENDING_MAX {
            self.pending.remove(surplus_line(self.pending.iter().map(String::as_str)).unwrap_or(0));
        }
        self.pending.push_back(line);
    }

    /// Whether a line of `line_bytes` fits into the entry, if necessary after dropping lines of a flapping service.
    fn make_space(&mut self, line_bytes: usize) -> bool {
        while self.text.len() + line_bytes > TEXT_BYTES_MAX {
            let Some(surplus) = surplus_line(self.text.lines()) else { return false };
            let kept = self.text.split_inclusive('\n').enumerate().filter(|(index, _)| *index != surplus);
            self.text = kept.map(|(_, line)| line).collect();
        }
        true
    }

    /// Handles the completion of a write. If it failed, the next write includes the same text.
    pub(crate) fn written(&mut self, result: Result<(), IoFailed>) {
        self.token = None;
        self.is_written = result.is_ok();
    }

    /// Moves pending lines into the entry, or begins the next entry if this one is full. Returns the entry's number.
    fn fill(&mut self) -> Option<u64> {
        let mut sequence = self.sequence?;
        if self.pending.front().map(String::len).is_some_and(|bytes| !self.make_space(bytes)) {
            sequence = sequence.wrapping_add(1);
            self.text.clear();
        }
        while self.pending.front().map(String::len).is_some_and(|bytes| self.text.is_empty() || self.make_space(bytes))
        {
            self.text.extend(self.pending.pop_front());
        }
        self.sequence = Some(sequence);
        self.sequence
    }
}

/// The index of the line to drop if a service or `lunfs quota` has too many: its oldest one after the first few.
fn surplus_line<'a>(lines: impl Iterator<Item = &'a str>) -> Option<usize> {
    let mut by_service = BTreeMap::<&str, Vec<usize>>::new();
    let mut quotas = Vec::new();
    for (index, line) in lines.enumerate() {
        if let Some(service) = Event::service_in(line) {
            by_service.entry(service).or_default().push(index);
        } else if line.contains(" ran: lunfs quota ") {
            quotas.push(index);
        }
    }
    let most = by_service.into_values().max_by_key(Vec::len).filter(|lines| lines.len() > SERVICE_LINES_MAX);
    most.or((quotas.len() > QUOTA_LINES_MAX).then_some(quotas))?.get(SERVICE_LINES_FIRST).copied()
}

impl Engine {
    /// Handles the read of the ring, which yields the next entry number. A failed read is repeated.
    pub(crate) fn ring_read(&mut self, result: Result<Vec<Vec<u8>>, IoFailed>) {
        self.recorder.token = None;
        let (Phase::Member { .. } | Phase::Finishing { .. }, Some(slot)) = (&self.phase, self.recorder.ring) else {
            return;
        };
        let ring = result.ok().and_then(|pieces| pieces.into_iter().next());
        let start = self.config.layout.ring(slot);
        self.recorder.sequence = ring.map(|ring| next_sequence(&self.config.seal, start, &ring));
    }

    /// Adds a line to the event log.
    pub(crate) fn record(&mut self, text: &str) {
        self.recorder.push(Event::line(self.wall_ms(), self.epoch.number, text));
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.config.unix_at_zero.after(crate::id::Span(self.recorder.now.0)).0 / 1000
    }

    fn record_notice(&mut self, notice: Notice) {
        self.record(&notice.text);
        self.push_notice(notice);
    }

    /// Records the changes of the current epoch. Both its author and its first member do so, because the author may be
    /// leaving. Every node calls this with false and the author again with true, so neither records them twice.
    pub(crate) fn record_epoch(&mut self, is_author: bool) {
        let is_first = self.epoch.members.first().is_some_and(|node| node.nonce == self.nonce);
        if is_first != is_author {
            for line in self.epoch_changes() {
                self.record(&line);
            }
        }
    }

    /// Describes how the current epoch differs from the previous one, in at least one line.
    fn epoch_changes(&self) -> Vec<String> {
        let new = &self.epoch;
        let mut lines = Vec::new();
        let members = || {
            let names: Vec<String> = new.members.iter().map(|node| self.label(*node)).collect();
            format!("members: {}", if names.is_empty() { "none".to_owned() } else { names.join(", ") })
        };
        let Some(old) = &self.recorder.previous else { return vec![members()] };
        let victim_in = |epoch: &Epoch, node: NodeId| epoch.victims.iter().copied().find(|victim| victim.node == node);
        // After a gap, the authors of the missed epochs have recorded their changes, except for those that left.
        let is_next = old.number.checked_add(1) == Some(new.number);
        // Eviction, fencing and recovery take three epochs, so a member that is gone sooner has left cleanly.
        let is_recent = new.number.saturating_sub(old.number) < 3;
        for node in old.members.iter().copied().filter(|node| !new.has(*node) && victim_in(new, *node).is_none()) {
            if is_recent || old.leaving.contains(node.slot) {
                lines.push(self.departure(node));
            }
        }
        if !is_next {
            lines.push(members());
            return lines;
        }
        for victim in &new.victims {
            let name = self.label(victim.node);
            let before = victim_in(old, victim.node);
            if before.is_none() {
                lines.push(format!("node {name} was evicted"));
            }
            let fenced_before = before.and_then(|before| before.fenced);
            let Some((confirmation, by)) = victim.fenced.filter(|fenced| fenced_before != Some(*fenced)) else {
                continue;
            };
            if fenced_before.is_none() {
                lines.push(Event::fenced(&name, confirmation));
            }
            lines.extend(new.member(by).map(|by| format!("recovery of node {name} assigned to {}", self.label(by))));
        }
        for victim in old.victims.iter().filter(|victim| victim_in(new, victim.node).is_none()) {
            lines.push(format!("recovery of node {} is complete", self.label(victim.node)));
        }
        for node in new.members.iter().copied() {
            if !old.has(node) {
                lines.extend(self.name_of(node).map(|name| Event::joined(&name, node)));
            } else if new.leaving.contains(node.slot) && !old.leaving.contains(node.slot) {
                lines.push(format!("node {} is leaving", self.label(node)));
            }
        }
        if new.lease != old.lease {
            lines.push(format!("lease set to {} ms", new.lease.as_ms()));
        }
        if lines.is_empty() {
            lines.push(members());
        }
        lines
    }

    fn departure(&self, node: NodeId) -> String {
        format!("node {} left", self.label(node))
    }

    /// The name that a node has published, without control characters.
    pub(crate) fn name_of(&self, node: NodeId) -> Option<String> {
        let read = || self.view.descriptor_of(node).or_else(|| self.view.descriptor(node.nonce));
        let descriptor = if node.nonce == self.nonce { &self.config.descriptor } else { read()? };
        Some(descriptor.name.replace(char::is_control, "")).filter(|name| !name.is_empty())
    }

    /// How events refer to a node: by name, with its ID if the name is ambiguous, and by ID if the name is unknown.
    pub(crate) fn label(&self, node: NodeId) -> String {
        let Some(name) = self.name_of(node) else { return node.to_string() };
        let epochs = std::iter::once(&self.epoch).chain(&self.recorder.previous);
        let mut known = epochs.flat_map(Epoch::nodes);
        let is_ambiguous = known.any(|other| other != node && self.name_of(other).as_ref() == Some(&name));
        if is_ambiguous { format!("{name} ({node})") } else { name }
    }

    pub(crate) fn own_label(&self) -> String {
        match self.phase {
            Phase::Member { node } | Phase::Bootstrapping { node, .. } | Phase::Finishing { node, .. } => {
                self.label(node)
            }
            _ => self.config.descriptor.name.replace(char::is_control, ""),
        }
    }

    /// Records something that this node did: "node NAME `predicate`".
    pub(crate) fn record_own(&mut self, kind: &str, predicate: &str) {
        let text = format!("node {} {predicate}", self.own_label());
        self.record_notice(Notice::new(kind, &self.config.descriptor.name, &text));
    }

    /// The same for something that this node did to `peer`.
    pub(crate) fn record_action(&mut self, kind: &str, peer: NodeId, predicate: &str) {
        self.record_notice(self.notice_of(kind, peer, &format!("node {} {predicate}", self.own_label())));
    }

    /// Adds "node NAME `predicate`" to the event log, as a fault. It has no effect on membership.
    pub fn log_event(&mut self, predicate: &str) {
        self.recorder.has_reports = true;
        self.record_own("fault", &predicate.replace(char::is_control, ""));
    }

    /// Adds an event of the caller to the event log and to the notices. It has no effect on membership.
    pub fn log_notice(&mut self, notice: Notice, now: Tick) {
        self.recorder.now = now;
        self.recorder.has_reports = true;
        self.record_notice(Notice { text: notice.text.chars().take(REPORT_CHARS_MAX).collect(), ..notice });
    }

    /// Whether events wait to be written to the log.
    #[must_use]
    pub fn has_unwritten_events(&self) -> bool {
        self.recorder.has_unwritten() || self.recorder.token.is_some()
    }

    /// Whether events wait to be written, and this node has logged some of which no other node has a copy.
    #[must_use]
    pub fn has_unwritten_reports(&self) -> bool {
        self.recorder.has_reports && self.has_unwritten_events()
    }

    /// Lets the next input write the waiting events, however recent the last write was.
    pub fn hurry_events(&mut self) {
        self.recorder.next = Tick(0);
    }

    /// The events that may not be on the disk, for [`Engine::inherit_events`] of this node's next daemon.
    #[must_use]
    pub fn unwritten_events(&self) -> String {
        let entry = (!self.recorder.is_written).then_some(&self.recorder.text);
        entry.into_iter().chain(&self.recorder.pending).map(String::as_str).collect()
    }

    /// Logs the events that an earlier daemon could not write, with their own times and epochs.
    pub fn inherit_events(&mut self, lines: &str) {
        for line in lines.lines() {
            self.recorder.has_reports = true;
            self.recorder.push(line.chars().take(2 * REPORT_CHARS_MAX).chain(['\n']).collect());
        }
    }

    pub(crate) fn record_joined(&mut self, node: NodeId) {
        let name = self.name_of(node).unwrap_or_else(|| node.to_string());
        self.record_notice(Notice::new("node_joined", &name, &Event::joined(&name, node)));
    }

    /// Records why this node stops its I/O.
    pub(crate) fn record_gate_closed(&mut self) {
        match (self.leaving, self.member()) {
            (None, _) => self.record_own("node_suspended", "is suspended: its lease expired"),
            (Some(_), Some(node)) if !self.epoch.has(node) => self.record(&self.departure(node)),
            (Some(_), _) => self.record_own("node_lost", "stopped without leaving cleanly"),
        }
    }

    /// Tells the event log which journal was replayed for `victim`. Call it before [`Input::Recovered`]. It has no
    /// effect on membership.
    ///
    /// [`Input::Recovered`]: crate::engine::io::Input::Recovered
    pub fn note_journal(&mut self, victim: NodeId, journal: u32) {
        self.recorder.journals.retain(|victim, _| self.recovering.contains(victim));
        self.recorder.journals.insert(victim, journal);
    }

    pub(crate) fn record_recovered(&mut self, victim: NodeId) {
        let journal = self.recorder.journals.remove(&victim).map(|number| format!("journal {number} of "));
        let journal = journal.unwrap_or_default();
        let name = self.label(victim);
        let by = self.own_label();
        self.record(&format!("{journal}node {name} recovered by {by}"));
    }

    pub(crate) fn record_if_due(&mut self, now: Tick) {
        let (Phase::Member { node } | Phase::Finishing { node, .. }) = self.phase else { return };
        let is_due = self.recorder.token.is_none() && self.recorder.has_unwritten() && now >= self.recorder.next;
        if !is_due || !self.is_joined || now >= self.lease_until {
            return;
        }
        let Some(ring) = self.ring_for(node) else { return };
        if self.recorder.ring != Some(ring) {
            self.recorder.leave_ring();
            self.recorder.ring = Some(ring);
        }
        self.recorder.next = now.after(self.times().heartbeat());
        let Some(sequence) = self.recorder.fill() else {
            self.recorder.token = Some(self.request_read(vec![Piece::Ring(ring)]));
            return;
        };
        let text = self.recorder.text.clone();
        self.recorder.is_written = false;
        let entry = Entry { nonce: self.nonce, slot: node.slot, generation: node.generation, sequence, text };
        let offset = self.config.layout.ring_entry(ring, sequence);
        self.recorder.token = Some(self.request_write(offset, entry.encode(&self.config.seal, offset)));
    }

    /// The slot whose ring `node` writes. If there are more slots than rings, several share one. It belongs to the
    /// lowest of them that a member or victim occupies, so that a victim's last events are kept until it is recovered.
    /// A node without a ring borrows an unused one once it has events of which no other node has a copy.
    fn ring_for(&self, node: NodeId) -> Option<SlotNo> {
        let layout = &self.config.layout;
        let victims = self.epoch.victims.iter().map(|victim| victim.node);
        let used = self.epoch.members.iter().copied().chain(victims).map(|node| node.slot);
        let owner = |slot: SlotNo| used.clone().filter(|other| layout.ring(*other) == layout.ring(slot)).min();
        let is_displaced = |slot: SlotNo| owner(slot).is_some_and(|owner| owner < slot);
        if !is_displaced(node.slot) {
            return Some(node.slot);
        }
        let rank = used.clone().filter(|slot| *slot < node.slot && is_displaced(*slot)).count();
        let mut unused = layout.all_slots().take(layout.ring_count.into()).filter(|slot| owner(*slot).is_none());
        unused.nth(rank).filter(|_| self.recorder.has_reports)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(recorder: &mut EventRecorder, number: u64, text: &str) -> Option<u64> {
        recorder.push(Event::line(number, 1, text));
        recorder.fill()
    }

    #[test]
    fn a_script_that_sets_quotas_displaces_only_its_own_events() {
        let mut recorder = EventRecorder { sequence: Some(0), ..EventRecorder::default() };
        log(&mut recorder, 0, "node b was evicted");
        for number in 1..=5000 {
            let command = Event::command("root", "a", &format!("lunfs quota . set --user {number} --limit 1G"));
            assert_eq!(log(&mut recorder, number, &command), Some(0));
        }
        assert!(["node b was evicted", "--user 1 ", "--user 5000 "].iter().all(|kept| recorder.text.contains(kept)));
    }

    #[test]
    fn a_flapping_service_displaces_only_its_own_events() {
        let mut recorder = EventRecorder { sequence: Some(0), ..EventRecorder::default() };
        log(&mut recorder, 0, "node b was evicted");
        log(&mut recorder, 0, "service db started on a: it was added");
        for number in 1..=5000 {
            assert_eq!(log(&mut recorder, number, "service web failed on a: the program exited"), Some(0));
        }
        for kept in ["node b was evicted", "service db", "\n1 1 service web", "\n5000 1 service web"] {
            assert!(recorder.text.contains(kept), "{kept}");
        }
        let last = (0..400).map(|number| log(&mut recorder, number, "node b joined as 1.1")).last();
        assert!(last > Some(Some(0)) && recorder.text.len() <= TEXT_BYTES_MAX);
    }
}

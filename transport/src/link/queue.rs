//! The send queue of a link: messages that the peer has not acknowledged, oldest first.

use std::collections::VecDeque;

use bytes::Bytes;

use super::wire;

/// The memory charged for a message beside its bytes: its queue entry and the header of its allocation.
pub(super) const OVERHEAD_BYTES: usize = 64;

/// Messages `acknowledged + 1 ..= acknowledged + messages.len()` of a stream.
///
/// Invariant: `acknowledged <= sent <= sent_max <= acknowledged + messages.len()`.
#[derive(Debug)]
pub(super) struct SendQueue {
    bytes_max: usize,
    bytes: usize,
    messages: VecDeque<Bytes>,
    /// The number of the last message that the peer has acknowledged.
    acknowledged: u64,
    /// The number of the last message sent on this connection; at its start, the last one that the peer had received.
    sent: u64,
    /// Number of the last message that was sent on any connection.
    sent_max: u64,
}

impl SendQueue {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: 0, messages: VecDeque::new(), acknowledged: 0, sent: 0, sent_max: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) const fn has_space(&self, bytes: usize) -> bool {
        self.bytes + OVERHEAD_BYTES + bytes <= self.bytes_max
    }

    /// Appends a message. Returns false if the queue has no space for it.
    pub(super) fn push(&mut self, message: Bytes) -> bool {
        let fits = self.has_space(message.len());
        if fits {
            self.bytes += OVERHEAD_BYTES + message.len();
            self.messages.push_back(message);
        }
        fits
    }

    /// Appends a data frame with as many unsent messages as fit. Returns false if there are none.
    pub(super) fn fill(&mut self, received: u64, frame: &mut Vec<u8>) -> bool {
        // At most the length of the queue, so it fits a `usize`.
        let skip = usize::try_from(self.sent - self.acknowledged).unwrap_or(usize::MAX);
        if skip >= self.messages.len() {
            return false;
        }
        let start = frame.len();
        wire::encode_data_header(received, self.sent + 1, frame);
        for message in self.messages.range(skip..) {
            if !wire::append_message(message, start, frame) {
                break;
            }
            self.sent += 1;
        }
        self.sent_max = self.sent_max.max(self.sent);
        true
    }

    /// Drops the messages up to number `received`. Returns false, and changes nothing, if that number is below an
    /// earlier acknowledgement or was never sent.
    pub(super) fn acknowledge(&mut self, received: u64) -> bool {
        if !(self.acknowledged..=self.sent).contains(&received) {
            return false;
        }
        while self.acknowledged < received {
            let Some(message) = self.messages.pop_front() else { break };
            self.bytes -= OVERHEAD_BYTES + message.len();
            self.acknowledged += 1;
        }
        true
    }

    /// Starts a new connection, whose peer has received the messages up to `received`. The later ones are resent.
    /// Returns false if that number is impossible.
    pub(super) fn resume(&mut self, received: u64) -> bool {
        self.sent = self.sent_max;
        let possible = self.acknowledge(received);
        self.sent = self.acknowledged;
        possible
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }
}

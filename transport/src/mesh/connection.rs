//! An authenticated connection, and the buffer that splits its incoming bytes into records.

use tokio::net::TcpStream;

use crate::identity::NodeId;
use crate::secure::{Channel, LENGTH_BYTES, PreSharedKey, RECORD_BYTES_MAX};

/// Twice the longest record, so that many small records are read at once.
const BUFFER_BYTES: usize = 2 * RECORD_BYTES_MAX;

pub(super) struct SecureConnection {
    pub(super) stream: TcpStream,
    pub(super) channel: Channel,
    pub(super) peer: NodeId,
    /// The key of its handshake.
    pub(super) key: PreSharedKey,
    /// Whether this node dialed.
    pub(super) outgoing: bool,
    /// For an accepted connection, the peer's hello, which was already read to rule out a replayed request.
    pub(super) hello: Option<Vec<u8>>,
}

/// Received bytes that have not been decrypted yet. It is allocated only for an authenticated peer.
pub(super) struct ReadBuffer {
    buffer: Box<[u8]>,
    /// The unconsumed bytes are `start..end`.
    start: usize,
    end: usize,
}

impl ReadBuffer {
    pub(super) fn new() -> Self {
        Self { buffer: vec![0; BUFFER_BYTES].into_boxed_slice(), start: 0, end: 0 }
    }

    /// The free space for the next read. Never empty once every complete record has been consumed.
    pub(super) fn space(&mut self) -> &mut [u8] {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        } else if self.buffer.len() - self.start < RECORD_BYTES_MAX {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        self.buffer.get_mut(self.end..).unwrap_or_default()
    }

    /// Records that `bytes` were read into the free space.
    pub(super) fn add(&mut self, bytes: usize) {
        self.end = self.end.saturating_add(bytes).min(self.buffer.len());
    }

    /// Consumes the next complete record, and returns it without its length prefix.
    pub(super) fn next(&mut self) -> Option<&[u8]> {
        let waiting = self.buffer.get(self.start..self.end)?;
        let (length, rest) = waiting.split_first_chunk::<LENGTH_BYTES>()?;
        let length = usize::from(u16::from_le_bytes(*length));
        let record = rest.get(..length)?;
        self.start += LENGTH_BYTES + length;
        Some(record)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn records_are_reassembled_from_reads_of_any_size() {
        let records: Vec<Vec<u8>> = [0, 1, 65_535, 300, 65_535, 2, 65_534].iter().map(|n| vec![7; *n]).collect();
        let bytes: Vec<u8> = records
            .iter()
            .flat_map(|record| u16::try_from(record.len()).unwrap().to_le_bytes().into_iter().chain(record.clone()))
            .collect();
        for step in [1, 2, 3, 1000, 65_537, 100_000] {
            let (mut buffer, mut extracted) = (ReadBuffer::new(), Vec::new());
            let mut bytes = &bytes[..];
            while !bytes.is_empty() {
                let space = buffer.space();
                let n = step.min(bytes.len()).min(space.len());
                assert!(n > 0);
                space[..n].copy_from_slice(&bytes[..n]);
                bytes = &bytes[n..];
                buffer.add(n);
                while let Some(record) = buffer.next() {
                    extracted.push(record.to_vec());
                }
            }
            assert_eq!(extracted, records, "in steps of {step}");
        }
    }
}

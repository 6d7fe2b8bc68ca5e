//! A connection whose other end has proved itself, and records cut out of its bytes.

use tokio::net::TcpStream;

use crate::identity::NodeId;
use crate::secure::{Channel, LENGTH_BYTES, PreSharedKey, RECORD_BYTES_MAX};

/// Room for one longest record and as much again, so that small records are read many at a time.
const BUFFER_BYTES: usize = 2 * RECORD_BYTES_MAX;

pub(super) struct Connection {
    pub(super) stream: TcpStream,
    pub(super) channel: Channel,
    pub(super) peer: NodeId,
    /// The key of its handshake.
    pub(super) key: PreSharedKey,
    /// This side dialed.
    pub(super) outgoing: bool,
    /// The peer's hello, where it was read to prove that the request was made now.
    pub(super) hello: Option<Vec<u8>>,
}

/// Bytes that have arrived and have not been opened yet. Made only for a peer that has proved itself.
pub(super) struct Arrived {
    buffer: Box<[u8]>,
    /// What is not cut yet is between these two.
    start: usize,
    end: usize,
}

impl Arrived {
    pub(super) fn new() -> Self {
        Self { buffer: vec![0; BUFFER_BYTES].into_boxed_slice(), start: 0, end: 0 }
    }

    /// Where to read to. Never empty once every whole record has been cut off.
    pub(super) fn space(&mut self) -> &mut [u8] {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        } else if self.buffer.len() - self.start < RECORD_BYTES_MAX {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        self.buffer.get_mut(self.end..).unwrap_or_default()
    }

    /// This many bytes were read.
    pub(super) fn add(&mut self, bytes: usize) {
        self.end = self.end.saturating_add(bytes).min(self.buffer.len());
    }

    /// Cuts off the next whole record, without its length.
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
    fn records_are_cut_out_however_their_bytes_arrive() {
        let records: Vec<Vec<u8>> = [0, 1, 65_535, 300, 65_535, 2, 65_534].iter().map(|n| vec![7; *n]).collect();
        let bytes: Vec<u8> = records
            .iter()
            .flat_map(|record| u16::try_from(record.len()).unwrap().to_le_bytes().into_iter().chain(record.clone()))
            .collect();
        for step in [1, 2, 3, 1000, 65_537, 100_000] {
            let (mut arrived, mut cut) = (Arrived::new(), Vec::new());
            let mut bytes = &bytes[..];
            while !bytes.is_empty() {
                let space = arrived.space();
                let n = step.min(bytes.len()).min(space.len());
                assert!(n > 0);
                space[..n].copy_from_slice(&bytes[..n]);
                bytes = &bytes[n..];
                arrived.add(n);
                while let Some(record) = arrived.next() {
                    cut.push(record.to_vec());
                }
            }
            assert_eq!(cut, records, "in steps of {step}");
        }
    }
}

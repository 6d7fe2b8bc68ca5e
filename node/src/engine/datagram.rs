//! Encodes and authenticates membership datagrams. Nodes, which need not be members yet, use them to test reachability
//! and to prompt each other to read the cluster area. A datagram may be lost, delayed or duplicated. Making one
//! requires the cluster key, and [`ReplayFilter`] rejects a replayed one.
//!
//! ```text
//! from u64 · to u64 · number u64, rising · message u8 · the first 16 bytes of the keyed BLAKE3 hash of all that
//! ```
//! Numbers are little-endian.

use std::collections::BTreeMap;

use cluster::engine::io::Message;
use cluster::id::Nonce;

/// The length of a membership datagram, in bytes.
pub(crate) const DATAGRAM_BYTES: usize = BODY_BYTES + MAC_BYTES;
const BODY_BYTES: usize = 25;
const MAC_BYTES: usize = 16;
/// The most senders that a [`ReplayFilter`] remembers.
const SENDERS_MAX: usize = 1024;

/// A membership datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MembershipDatagram {
    /// The sender.
    pub from: Nonce,
    /// The receiver.
    pub to: Nonce,
    /// A sequence number, higher than that of each earlier datagram of this sender.
    pub number: u64,
    /// The content.
    pub message: Message,
}

fn mac(key: &[u8; 32], body: &[u8]) -> [u8; MAC_BYTES] {
    blake3::keyed_hash(key, body).as_bytes().first_chunk().copied().unwrap_or_default()
}

/// Builds an authenticated datagram of three numbers and a type.
pub(crate) fn seal(key: &[u8; 32], numbers: [u64; 3], kind: u8) -> Vec<u8> {
    let mut bytes: Vec<u8> = numbers.into_iter().flat_map(u64::to_le_bytes).chain([kind]).collect();
    let mac = mac(key, &bytes);
    bytes.extend(mac);
    bytes
}

/// The reverse of [`seal`]; `None` if the datagram is not authentic.
pub(crate) fn open(key: &[u8; 32], bytes: &[u8]) -> Option<([u64; 3], u8)> {
    let (body, received) = bytes.split_at_checked(BODY_BYTES)?;
    // Any host can send these bytes, so none is used before this check. It takes constant time, to reveal nothing about
    // the expected MAC.
    let expected = mac(key, body);
    let differing = received.iter().zip(&expected).fold(0, |all, (a, b)| all | (a ^ b));
    if received.len() != MAC_BYTES || differing != 0 {
        return None;
    }
    let (kind, numbers) = body.split_last()?;
    let mut numbers = numbers.as_chunks::<8>().0.iter().copied().map(u64::from_le_bytes);
    Some(([numbers.next()?, numbers.next()?, numbers.next()?], *kind))
}

impl MembershipDatagram {
    /// The bytes, authenticated with the cluster key.
    #[must_use]
    pub(crate) fn encode(&self, key: &[u8; 32]) -> Vec<u8> {
        seal(key, [self.from.0, self.to.0, self.number], self.message.to_byte())
    }

    /// Decodes a datagram; `None` if it is malformed or was not made with `key`.
    #[must_use]
    pub(crate) fn decode(key: &[u8; 32], bytes: &[u8]) -> Option<Self> {
        let ([from, to, number], message) = open(key, bytes)?;
        Some(Self { from: Nonce(from), to: Nonce(to), number, message: Message::from_byte(message)? })
    }
}

/// Rejects duplicated and replayed datagrams. It holds the highest sequence number of each sender.
#[derive(Debug, Default)]
pub(crate) struct ReplayFilter(BTreeMap<Nonce, u64>);

impl ReplayFilter {
    /// Records a datagram, and returns whether it is newer than all earlier ones of its sender.
    pub(crate) fn accept(&mut self, datagram: &MembershipDatagram) -> bool {
        if self.0.len() >= SENDERS_MAX && !self.0.contains_key(&datagram.from) {
            // Each incarnation has a new nonce, so the map fills with senders that no longer exist.
            self.0.clear();
        }
        let last = self.0.entry(datagram.from).or_default();
        let is_new = datagram.number > *last;
        *last = datagram.number.max(*last);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: [u8; 32] = [7; 32];

    #[test]
    fn datagram_is_accepted_once_and_only_with_the_key() {
        let datagram =
            MembershipDatagram { from: Nonce(1), to: Nonce(u64::MAX), number: 5, message: Message::ReadArea };
        let bytes = datagram.encode(&KEY);
        assert_eq!(bytes.len(), DATAGRAM_BYTES);
        assert_eq!(MembershipDatagram::decode(&KEY, &bytes), Some(datagram));
        assert_eq!(MembershipDatagram::decode(&[8; 32], &bytes), None);
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(MembershipDatagram::decode(&KEY, &changed), None, "byte {at}");
            assert_eq!(MembershipDatagram::decode(&KEY, &bytes[..at]), None, "{at} bytes");
        }
        assert_eq!(MembershipDatagram::decode(&KEY, &[bytes.as_slice(), &[0]].concat()), None);

        let mut filter = ReplayFilter::default();
        assert!(filter.accept(&datagram) && !filter.accept(&datagram));
        assert!(
            !filter.accept(&MembershipDatagram { number: 4, ..datagram })
                && filter.accept(&MembershipDatagram { number: 6, ..datagram })
        );
        assert!(filter.accept(&MembershipDatagram { from: Nonce(2), ..datagram }));
    }
}

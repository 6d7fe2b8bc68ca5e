//! Hints between nodes that need not be members yet, as datagrams: who is there, and when to look at the disk. They may be lost, late or
//! doubled; who has not the volume's key can make none, and one that was recorded does not count again.
//!
//! ```text
//! from u64 · to u64 · number u64, rising · message u8 · the first 16 bytes of the BLAKE3 hash of that, keyed
//! ```
//! Little-endian.

use std::collections::BTreeMap;

use cluster::engine::io::Message;
use cluster::id::Nonce;

/// Length of a hint, in bytes.
pub const HINT_BYTES: usize = BODY_BYTES + MAC_BYTES;
const BODY_BYTES: usize = 25;
const MAC_BYTES: usize = 16;
/// Most senders that are remembered.
const SENDERS_MAX: usize = 1024;

/// A hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hint {
    /// Who says it.
    pub from: Nonce,
    /// To whom.
    pub to: Nonce,
    /// Higher than that of all hints which this sender has sent before.
    pub number: u64,
    /// What.
    pub message: Message,
}

fn mac(key: &[u8; 32], body: &[u8]) -> [u8; MAC_BYTES] {
    let mut mac = [0; MAC_BYTES];
    for (to, from) in mac.iter_mut().zip(blake3::keyed_hash(key, body).as_bytes()) {
        *to = *from;
    }
    mac
}

/// An authenticated datagram of three numbers and a type.
pub(crate) fn seal(key: &[u8; 32], numbers: [u64; 3], kind: u8) -> Vec<u8> {
    let mut bytes: Vec<u8> = numbers.into_iter().flat_map(u64::to_le_bytes).chain([kind]).collect();
    let mac = mac(key, &bytes);
    bytes.extend(mac);
    bytes
}

/// The reverse of [`seal`]; `None` if the datagram is not authentic.
pub(crate) fn open(key: &[u8; 32], bytes: &[u8]) -> Option<([u64; 3], u8)> {
    let (body, found) = bytes.split_at_checked(BODY_BYTES)?;
    // Of bytes that everybody can send, none is acted upon before the check; how long it takes tells nothing.
    let expected = mac(key, body);
    let differing = found.iter().zip(&expected).fold(0, |all, (a, b)| all | (a ^ b));
    if found.len() != MAC_BYTES || differing != 0 {
        return None;
    }
    let (kind, numbers) = body.split_last()?;
    let mut numbers = numbers.chunks_exact(8).filter_map(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes);
    Some(([numbers.next()?, numbers.next()?, numbers.next()?], *kind))
}

impl Hint {
    /// The datagram. `key`: the volume's.
    #[must_use]
    pub fn encode(&self, key: &[u8; 32]) -> Vec<u8> {
        seal(key, [self.from.0, self.to.0, self.number], self.message.to_byte())
    }

    /// Reads a datagram; `None`: not from somebody who has the key.
    #[must_use]
    pub fn decode(key: &[u8; 32], bytes: &[u8]) -> Option<Self> {
        let ([from, to, number], message) = open(key, bytes)?;
        Some(Self { from: Nonce(from), to: Nonce(to), number, message: Message::from_byte(message)? })
    }
}

/// What was heard last of each sender: nothing counts twice.
#[derive(Debug, Default)]
pub struct Heard(BTreeMap<Nonce, u64>);

impl Heard {
    /// Whether a hint counts: it is newer than all before.
    pub fn takes(&mut self, hint: &Hint) -> bool {
        if self.0.len() >= SENDERS_MAX && !self.0.contains_key(&hint.from) {
            // Each life of a node has another name; the old ones are never heard again.
            self.0.clear();
        }
        let last = self.0.entry(hint.from).or_default();
        let is_new = hint.number > *last;
        *last = hint.number.max(*last);
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: [u8; 32] = [7; 32];

    #[test]
    fn a_hint_counts_once_and_only_with_the_key() {
        let hint = Hint { from: Nonce(1), to: Nonce(u64::MAX), number: 5, message: Message::Look };
        let bytes = hint.encode(&KEY);
        assert_eq!(bytes.len(), HINT_BYTES);
        assert_eq!(Hint::decode(&KEY, &bytes), Some(hint));
        assert_eq!(Hint::decode(&[8; 32], &bytes), None);
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(Hint::decode(&KEY, &changed), None, "byte {at}");
            assert_eq!(Hint::decode(&KEY, &bytes[..at]), None, "{at} bytes");
        }
        assert_eq!(Hint::decode(&KEY, &[bytes.as_slice(), &[0]].concat()), None);

        let mut heard = Heard::default();
        assert!(heard.takes(&hint) && !heard.takes(&hint));
        assert!(!heard.takes(&Hint { number: 4, ..hint }) && heard.takes(&Hint { number: 6, ..hint }));
        assert!(heard.takes(&Hint { from: Nonce(2), ..hint }));
    }
}

//! Encodes the probes of [stall tolerance](cluster::engine::stall) as datagrams. They have the format of a membership
//! datagram, with a time in place of the sequence number and with types of their own. They need no replay
//! protection: an old reply extends no deadline, and an old request postpones an eviction at most to the disk stall
//! limit.

use cluster::engine::stall::StallProbe;
use cluster::id::{Nonce, Tick};

use crate::engine::datagram;

const REQUEST: u8 = 16;
const REPLY: u8 = 17;

/// A probe with its sender and receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Datagram {
    /// The sender.
    pub from: Nonce,
    /// The receiver.
    pub to: Nonce,
    /// The probe.
    pub probe: StallProbe,
}

impl Datagram {
    /// The bytes, authenticated with the volume's key.
    #[must_use]
    pub(crate) fn encode(&self, key: &[u8; 32]) -> Vec<u8> {
        let (kind, sent) = match self.probe {
            StallProbe::Request { sent } => (REQUEST, sent),
            StallProbe::Reply { sent } => (REPLY, sent),
        };
        datagram::seal(key, [self.from.0, self.to.0, sent.0], kind)
    }

    /// `None` if the bytes are not an authentic probe.
    #[must_use]
    pub(crate) fn decode(key: &[u8; 32], bytes: &[u8]) -> Option<Self> {
        let ([from, to, sent], kind) = datagram::open(key, bytes)?;
        let probe = match kind {
            REQUEST => StallProbe::Request { sent: Tick(sent) },
            REPLY => StallProbe::Reply { sent: Tick(sent) },
            _ => return None,
        };
        Some(Self { from: Nonce(from), to: Nonce(to), probe })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_needs_the_key_and_is_not_a_membership_datagram() {
        for probe in [StallProbe::Request { sent: Tick(0) }, StallProbe::Reply { sent: Tick(u64::MAX) }] {
            let datagram = Datagram { from: Nonce(1), to: Nonce(2), probe };
            let bytes = datagram.encode(&[7; 32]);
            assert_eq!(Datagram::decode(&[7; 32], &bytes), Some(datagram));
            assert_eq!(Datagram::decode(&[8; 32], &bytes), None);
            assert_eq!(datagram::MembershipDatagram::decode(&[7; 32], &bytes), None);
        }
    }
}

//! The datagrams by which a host that is about to mount asks a writable mount for its [`Mark`], a heartbeat that the
//! disk must hold unless it is a snapshot. They have the format of a membership datagram, and use the key in the
//! header, because a snapshot lacks the later rotations.

use std::net::SocketAddr;

use cluster::area::Seal;
use cluster::area::lineage::Mark;

use super::{Member, published};
use crate::engine::datagram;

const REQUEST: u8 = 48;
const REPLY: u8 = 49;

/// A random number, which makes an old reply invalid.
#[derive(Clone, Copy)]
pub(crate) struct Challenge(pub(crate) u64);

impl Challenge {
    pub(crate) fn request(self, seal: &Seal) -> Vec<u8> {
        datagram::seal(&seal.key, [self.0, 0, 0], REQUEST)
    }

    pub(crate) fn mark_in(self, seal: &Seal, reply: &[u8]) -> Option<Mark> {
        Mark::from_words(datagram::open(&self.key(seal), reply)?.0)
    }

    fn key(self, seal: &Seal) -> [u8; 32] {
        blake3::derive_key("lunfs mark", &[&seal.key[..], &self.0.to_le_bytes()].concat())
    }
}

impl Member {
    /// Replies to a request for the mark, if this mount is writable. Returns whether `bytes` are such a request.
    pub(super) fn send_mark(&self, bytes: &[u8], from: SocketAddr) -> bool {
        let seal = &self.0.area.header().seal;
        let Some(([challenge, ..], REQUEST)) = datagram::open(&seal.key, bytes) else { return false };
        if let Some(mark) = self.inspect(|node| node.membership().mark()).filter(|_| self.is_writer()) {
            let reply = datagram::seal(&Challenge(challenge).key(seal), mark.to_words(), REPLY);
            self.0.network.send(&reply, &[published(from.ip(), from.port())]);
        }
        true
    }
}

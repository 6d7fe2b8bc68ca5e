//! Keeps the public names of earlier releases working. New code uses the names that these stand for.
//!
//! Each private module here holds the old names of one public module, which re-exports them.

use crate::identity::NodeId;
use crate::link::{Link, SendError};
use crate::mesh::Mesh;

pub(crate) mod mesh {
    pub use crate::mesh::{PeerEvent as Event, ProtocolViolation as Nonsense};
}

pub(crate) mod secure {
    pub use crate::secure::HandshakeResponse as Answer;
}

#[doc(hidden)]
impl Link {
    pub const fn has_room(&self, bytes: usize) -> bool {
        self.has_space(bytes)
    }
}

#[doc(hidden)]
impl Mesh {
    pub async fn room(&self, to: NodeId, bytes: usize) -> Result<(), SendError> {
        self.wait_for_space(to, bytes).await
    }

    pub fn strangers_refused(&self) -> u64 {
        self.failed_handshakes()
    }
}

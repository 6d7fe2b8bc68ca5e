//! Holds the keys of a mesh, which can be rotated while it runs.

use super::Mesh;
use crate::secure::{self, Credentials, HandshakeResponse, PreSharedKey, REQUEST_BYTES, SecureError};

#[derive(Clone)]
pub(super) struct AcceptedKeys {
    pub(super) current: PreSharedKey,
    pub(super) other: Option<PreSharedKey>,
}

impl AcceptedKeys {
    pub(super) fn accepts(&self, key: &PreSharedKey) -> bool {
        self.other.iter().chain([&self.current]).any(|known| known.0 == key.0)
    }
}

impl Mesh {
    /// Dials with `current` from now on, and accepts it and `other`. Connections that were made with any other key are
    /// closed; their streams resume on the next connection.
    pub fn set_keys(&self, current: PreSharedKey, other: Option<PreSharedKey>) {
        self.0.keys.send_replace(AcceptedKeys { current, other });
        for (peer, _) in self.0.peers.lock().by_slot.values() {
            peer.wake();
        }
    }

    pub(super) fn credentials(&self) -> Credentials {
        Credentials { key: self.0.keys.borrow().current.clone(), ..self.0.config.credentials }
    }

    /// Responds to a handshake request, and returns the key that the request was made with.
    pub(super) fn respond(
        &self,
        request: &[u8; REQUEST_BYTES],
    ) -> Result<(HandshakeResponse, PreSharedKey), SecureError> {
        let AcceptedKeys { current, other } = self.0.keys.borrow().clone();
        let with = |key| {
            let credentials = Credentials { key, ..self.0.config.credentials };
            Ok((secure::answer(&credentials, request)?, credentials.key))
        };
        with(current).or_else(|error| other.map_or(Err(error), with))
    }
}

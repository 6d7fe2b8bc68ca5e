//! Decides from the hellos which stream a connection carries, and ends streams.

use super::wire::Hello;
use super::{ConnectionState, Link, Output, PeerEvent, Reason};
use crate::identity::NodeId;

impl Link {
    pub(super) fn hello(&self) -> Hello {
        Hello {
            version_min: *self.config.versions.start(),
            version_max: *self.config.versions.end(),
            session: self.session,
            session_known: self.session_peer,
            received: self.received,
            count: self.hello_count,
        }
    }

    /// Handles the peer's hello: resumes the stream, begins a new one, or rejects the connection.
    pub(super) fn on_hello(&mut self, peer: NodeId, hello: &Hello) {
        let versions = &self.config.versions;
        let version = hello.version_max.min(*versions.end());
        if version < hello.version_min.max(*versions.start()) {
            return self.refuse(format!(
                "incompatible protocol versions: this node supports {} to {}, {peer} supports {} to {}; install the \
                 same version of lunfs on both",
                versions.start(),
                versions.end(),
                hello.version_min,
                hello.version_max
            ));
        }
        if peer.slot != self.peer.slot || peer.generation < self.peer.generation {
            return self.refuse(superseded_explanation(peer, self.peer));
        }
        if hello.session_known > self.session {
            // The peer remembers a later session of this node, which has lost it. A still higher session makes both
            // sides start a new stream.
            self.lose_stream();
            self.session = hello.session_known.saturating_add(1);
            return self.refuse(format!("{peer} has seen a newer session of this node"));
        }
        let known = (self.peer.generation, self.session_peer);
        if (peer.generation, hello.session) < known {
            return self.refuse(format!("this node has seen a newer session of {peer}"));
        }
        if (peer.generation, hello.session) == known && hello.count <= self.hello_count_peer {
            // This connection was delayed. The peer has used a newer one since, so this hello is stale.
            return self.close(Reason::Replaced, None);
        }
        let resumed = self.begun && (peer.generation, hello.session) == known;
        if self.begun && !resumed || peer.generation > self.peer.generation {
            self.end_stream(peer);
        }
        let knows_own_session = hello.session_known == self.session;
        if resumed && knows_own_session && !self.queue.resume(hello.received) {
            // The memory of one side was reverted to a snapshot, or cloned. That node is about to notice and stop. The
            // end of the stream would stop the other one too.
            return self.refuse(format!("either this node or {peer} has gone back in time"));
        }
        self.session_peer = hello.session;
        self.hello_count_peer = hello.count;
        // A peer that has not yet seen this node's session has received no message of this stream, and cannot have sent
        // one either.
        let received = if knows_own_session { hello.received } else { 0 };
        if !(knows_own_session || self.received == 0) || !self.queue.resume(received) {
            self.lose_stream();
            return self.refuse(format!("{peer} has lost the state of its session"));
        }
        self.connection = ConnectionState::Open;
        self.begun = true;
        self.outputs.push_back(Output::Event(PeerEvent::Up { peer, version, resumed }));
    }

    /// Discards the state of the stream. The next stream is with `peer`.
    pub(super) fn end_stream(&mut self, peer: NodeId) {
        if self.begun || !self.queue.is_empty() {
            self.outputs
                .push_back(Output::Event(PeerEvent::Ended { peer: self.peer, unacknowledged: self.queue.len() }));
        }
        if peer != self.peer {
            self.session_peer = 0;
        }
        self.peer = peer;
        self.begun = false;
        self.queue.clear();
        self.received = 0;
        self.unacknowledged_bytes = 0;
        self.is_ack_due = false;
    }

    /// Discards the stream on this node's initiative. The peer learns of it from the higher session in the next hello.
    pub(super) fn lose_stream(&mut self) {
        self.end_stream(self.peer);
        self.session = self.session.saturating_add(1);
    }
}

/// The explanation with which a node of an older generation is rejected.
pub(super) fn superseded_explanation(old: NodeId, new: NodeId) -> String {
    format!("{old} was replaced by {new}")
}

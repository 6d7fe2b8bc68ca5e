//! The interface through which nodes ship operations to each other. Requests and replies are opaque bytes here.

use futures_util::future::BoxFuture;

use super::service::Name;
use crate::format::log::Writer;

/// The longest request or reply.
pub const MESSAGE_BYTES_MAX: usize = 62 << 10;

/// An incarnation of this node and one of a peer. The session ends when either stops being a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Session {
    /// This node.
    pub own: Writer,
    /// The peer.
    pub peer: Writer,
}

impl Session {
    /// The session between two incarnations.
    #[must_use]
    pub const fn new(own: Writer, peer: Writer) -> Self {
        Self { own, peer }
    }
}

/// The members of an epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    /// The number of the epoch.
    pub epoch: u64,
    /// The session with each other member.
    pub peers: Vec<Session>,
}

impl Members {
    /// This node and `peers`.
    #[must_use]
    pub const fn new(epoch: u64, peers: Vec<Session>) -> Self {
        Self { epoch, peers }
    }
}

/// The result of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delivery {
    /// The peer's reply. It is empty if the peer had too many calls to accept this one.
    Reply(Vec<u8>),
    /// The session had ended, so the request was not sent.
    Unsent,
    /// The session has ended after the request was sent.
    Lost,
}

/// Carries calls between the members of the cluster.
pub trait CallChannel: Send + Sync {
    /// The number of the current epoch, or 0 if this node is no member.
    fn epoch(&self) -> u64;

    /// `None` unless the epoch is settled.
    fn members(&self) -> Option<Members>;

    /// Asks the lock manager for the only peer that holds `name`. `None` if there is none, or several, or a failed node.
    fn holder(&self, name: Name) -> BoxFuture<'_, Option<Session>>;

    /// Sends a request about the glock `name`, and waits for the reply or for the end of the session.
    fn call<'a>(&'a self, session: Session, name: Name, request: &'a [u8]) -> BoxFuture<'a, Delivery>;

    /// Waits for the next call from a peer. It is safe to cancel.
    fn next_call(&self) -> BoxFuture<'_, Box<dyn IncomingCall>>;

    /// Gives an empty reply to the calls that wait, and to all later ones.
    fn stop_serving(&self);
}

/// A call from a peer.
pub trait IncomingCall: Send + Sync {
    /// The request.
    fn request(&self) -> &[u8];

    /// Whether the session of the call still exists. If so, no lock of the requester has passed to another node.
    fn is_current(&self) -> bool;

    /// The session, in which the receiver can call the requester back.
    fn session(&self) -> Session;

    /// Whether `node` has sent this call, or is no longer a member.
    fn is_sender_or_gone(&self, node: Writer) -> bool;

    /// Sends the reply.
    fn reply(&self, reply: &[u8]);
}

/// A shipped change, in a form that another process can use.
pub type CallWords = [u64; 4];

/// A host's record of the change that one operation has shipped. The record outlives the mount. The host can then
/// repeat the operation on its next mount, where it takes effect only if it has not yet.
pub trait CallRecord: Send + Sync {
    /// Records a change before it is sent, with its `data` if it is a write. Returns false if it must not be sent.
    fn store(&self, call: CallWords, data: &[u8]) -> bool;

    /// Records that the change has not taken effect, and never will.
    fn clear(&self);

    /// The change that an earlier mount has shipped for this operation.
    fn inherited(&self) -> Option<CallWords>;
}

//! Delivers messages between the nodes of a volume exactly once and in order, and only to nodes that have its key.
//!
//! | module | content |
//! | --- | --- |
//! | [`identity`] | identifiers: volume, slot, generation |
//! | [`link`] | the stream to one peer across connections: sequence numbers, acknowledgements, keepalives. No I/O |
//! | [`secure`] | the Noise handshake, and the encryption of frames with its keys. No I/O |
//! | [`mesh`] | one TCP connection to each peer; the only module with sockets and a clock |
//!
//! The simulation uses [`link`] over its own network. Messages are opaque bytes, which the caller interprets.
//!
//! # Guarantees
//! * While two nodes keep their slot, generation and session, each message arrives exactly once and in order, however
//!   often their connection breaks.
//! * When a node returns without its state, its peer is notified that the stream has ended. No message of that stream
//!   arrives later.
//! * A message to one generation of a node never reaches the next one.
//! * By default, a peer is down after a second without a frame from it. An idle peer sends five keepalives per second.
//!
//! # Not guaranteed
//! * That an accepted message arrives: the peer may never return. The caller decides when to give up on it.
//! * Secrecy from an attacker that can read the disk, which holds the key.
//! * Any order between different peers: streams are independent.
//!
//! ```
//! use std::sync::Arc;
//!
//! use bytes::Bytes;
//! use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
//! use transport::identity::{NodeId, VolumeId};
//! use transport::link::PeerEvent;
//! use transport::mesh::{Config, Handler, Mesh, ProtocolViolation};
//! use transport::secure::{Credentials, PreSharedKey};
//!
//! struct Inbox(UnboundedSender<Bytes>);
//!
//! impl Handler for Inbox {
//!     fn message(&self, _: NodeId, message: &Bytes) -> Result<(), ProtocolViolation> {
//!         self.0.send(message.clone()).map_err(|_| ProtocolViolation { why: "no receiver".to_owned() })
//!     }
//!     fn event(&self, _: PeerEvent) {}
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let config = |slot| {
//!     let node = NodeId { slot, generation: 1 };
//!     Config::new(Credentials { key: PreSharedKey([7; 32]), volume: VolumeId([1; 16]), node }, 1)
//! };
//! let (sender, mut inbox) = unbounded_channel();
//! let any_port = "127.0.0.1:0".parse()?;
//! let a = Mesh::start(config(1), any_port, Arc::new(Inbox(sender.clone()))).await?;
//! let b = Mesh::start(config(2), any_port, Arc::new(Inbox(sender))).await?;
//!
//! a.set_peer(b.node(), vec![b.local_address()])?;
//! a.send(b.node(), Bytes::from("to whom it may concern"))?;
//! assert_eq!(inbox.recv().await.as_deref(), Some(&b"to whom it may concern"[..]));
//! # Ok(())
//! # }
//! ```

pub mod identity;
pub mod link;
pub mod mesh;
pub mod secure;

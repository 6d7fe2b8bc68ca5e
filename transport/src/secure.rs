//! Authenticates peers and encrypts their frames, using Noise `NNpsk0` with the volume's key.
//!
//! # Invariants
//! * No data from a peer is used before it has authenticated. Until then every message has a fixed length, so the peer
//!   controls no allocation, and a request without the key costs a few hashes and no curve arithmetic.
//! * Both sides add an ephemeral key, which defeats replays. A replayed request gets a response but opens no channel,
//!   because only the original initiator can encrypt the next record. The responder therefore trusts a request only
//!   once that record has arrived.
//! * Identities (volume, slot, generation) are encrypted, and both sides check them first.
//! * This module does no I/O; timeouts are up to the caller.
//!
//! The layout of the handshake never changes. Versions are negotiated in the hello of [`crate::link`].
//!
//! | message | bytes |
//! | --- | --- |
//! | request | ephemeral key (32), encrypted: volume (16), slot (u16) and generation (u64) of the sender, slot of the intended receiver (u16) |
//! | response | ephemeral key (32), encrypted: verdict (u8), volume (16), slot (u16) and generation (u64) of the sender |
//! | record | length of the rest (u16), encrypted: a frame |
//!
//! Numbers are little endian. Encryption adds a tag of 16 bytes.

use std::fmt;

use snow::{Builder, HandshakeState, TransportState};

use crate::identity::{NodeId, VolumeId};
use crate::link::FRAME_BYTES_MAX;

#[cfg(test)]
#[path = "secure_test.rs"]
mod test;

const PATTERN: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
const PROLOGUE: &[u8] = b"lunfs nodes 1";
const TAG_BYTES: usize = 16;
const KEY_BYTES: usize = 32;
const REQUEST_PAYLOAD_BYTES: usize = 28;
const ANSWER_PAYLOAD_BYTES: usize = 27;
/// Length of a handshake request, in bytes.
pub const REQUEST_BYTES: usize = KEY_BYTES + REQUEST_PAYLOAD_BYTES + TAG_BYTES;
/// Length of a handshake response, in bytes.
pub const ANSWER_BYTES: usize = KEY_BYTES + ANSWER_PAYLOAD_BYTES + TAG_BYTES;
/// How much longer a record is than its frame, in bytes.
pub const RECORD_OVERHEAD_BYTES: usize = LENGTH_BYTES + TAG_BYTES;
/// Longest record, in bytes.
pub(crate) const RECORD_BYTES_MAX: usize = LENGTH_BYTES + u16::MAX as usize;
/// Size of a record's length prefix, in bytes.
pub(crate) const LENGTH_BYTES: usize = 2;

const _: () = assert!(FRAME_BYTES_MAX + TAG_BYTES == u16::MAX as usize);

const ACCEPTED: u8 = 0;
const OTHER_VOLUME: u8 = 1;
const OTHER_NODE: u8 = 2;

/// The key of a volume. Any node that has it may connect.
#[derive(Clone)]
pub struct PreSharedKey(pub [u8; 32]);

impl fmt::Debug for PreSharedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PreSharedKey")
    }
}

/// This node's identity, and the key and volume that a peer must share.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// Key of the volume.
    pub key: PreSharedKey,
    /// The volume.
    pub volume: VolumeId,
    /// This node.
    pub node: NodeId,
}

/// Why a handshake or a channel failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SecureError {
    /// The data was not encrypted with the key, or was altered in transit.
    #[error("authentication failed: the peer does not have this volume's key")]
    Key,
    /// The peer has the right key but another volume.
    #[error("the peer has a different volume mounted that uses the same key")]
    OtherVolume,
    /// The node at this address has another slot, or is this node itself.
    #[error("the address now belongs to {0}")]
    OtherNode(NodeId),
    /// The peer violated the layout of the handshake.
    #[error("the peer authenticated but violated the protocol")]
    Protocol,
    /// The system has no randomness, or a frame is too long.
    #[error("cipher error: {0}")]
    Cipher(String),
}

impl From<snow::Error> for SecureError {
    fn from(error: snow::Error) -> Self {
        match error {
            snow::Error::Decrypt | snow::Error::Dh => Self::Key,
            other => Self::Cipher(other.to_string()),
        }
    }
}

fn builder(credentials: &Credentials) -> Result<Builder<'_>, SecureError> {
    let pattern = PATTERN.parse()?;
    Ok(Builder::new(pattern).prologue(PROLOGUE)?.psk(0, &credentials.key.0)?)
}

/// The side that connects.
pub struct Initiator<'a> {
    state: HandshakeState,
    credentials: &'a Credentials,
    slot_wanted: u16,
}

impl<'a> Initiator<'a> {
    /// Starts a handshake with the node in `slot_wanted`, and returns the request to send.
    ///
    /// # Errors
    /// [`SecureError::Cipher`].
    pub fn start(credentials: &'a Credentials, slot_wanted: u16) -> Result<(Self, [u8; REQUEST_BYTES]), SecureError> {
        let mut state = builder(credentials)?.build_initiator()?;
        let payload = [
            &credentials.volume.0[..],
            &credentials.node.slot.to_le_bytes(),
            &credentials.node.generation.to_le_bytes(),
            &slot_wanted.to_le_bytes(),
        ]
        .concat();
        let mut request = [0; REQUEST_BYTES];
        state.write_message(&payload, &mut request)?;
        Ok((Self { state, credentials, slot_wanted }, request))
    }

    /// Completes the handshake with the peer's response. Returns the channel and the peer's ID.
    ///
    /// # Errors
    /// [`SecureError`]: the peer lacks the key, or is not the intended node.
    pub fn finish(mut self, answer: &[u8; ANSWER_BYTES]) -> Result<(Channel, NodeId), SecureError> {
        let mut payload = [0; ANSWER_PAYLOAD_BYTES];
        self.state.read_message(answer, &mut payload)?;
        let (verdict, identity) = payload.split_first().ok_or(SecureError::Protocol)?;
        let (volume, node, _) = parse_identity(identity).ok_or(SecureError::Protocol)?;
        match *verdict {
            ACCEPTED if volume == self.credentials.volume && node.slot == self.slot_wanted => {
                Ok((Channel { state: self.state.into_transport_mode()? }, node))
            }
            OTHER_VOLUME if volume != self.credentials.volume => Err(SecureError::OtherVolume),
            OTHER_NODE => Err(SecureError::OtherNode(node)),
            _ => Err(SecureError::Protocol),
        }
    }
}

/// The responder's result for a handshake request.
pub(crate) struct HandshakeResponse {
    /// The response. Send it even if `outcome` is an error: it tells a peer that has the key why it is rejected.
    pub bytes: [u8; ANSWER_BYTES],
    /// The channel and the initiator's ID. Trust them only once the channel has decrypted a record.
    pub outcome: Result<(Channel, NodeId), SecureError>,
}

/// Responds to a handshake request.
///
/// # Errors
/// [`SecureError::Key`]: the caller must close the connection without sending anything.
pub(crate) fn answer(
    credentials: &Credentials,
    request: &[u8; REQUEST_BYTES],
) -> Result<HandshakeResponse, SecureError> {
    let mut state = builder(credentials)?.build_responder()?;
    let mut payload = [0; REQUEST_PAYLOAD_BYTES];
    state.read_message(request, &mut payload)?;
    let (volume, node, rest) = parse_identity(&payload).ok_or(SecureError::Protocol)?;
    let slot_wanted = rest.first_chunk().map(|bytes| u16::from_le_bytes(*bytes)).ok_or(SecureError::Protocol)?;

    let own = credentials.node;
    let (verdict, refusal) = if volume != credentials.volume {
        (OTHER_VOLUME, Some(SecureError::OtherVolume))
    } else if slot_wanted != own.slot || node.slot == own.slot {
        (OTHER_NODE, Some(SecureError::OtherNode(own)))
    } else {
        (ACCEPTED, None)
    };
    let response =
        [&[verdict][..], &credentials.volume.0, &own.slot.to_le_bytes(), &own.generation.to_le_bytes()].concat();
    let mut bytes = [0; ANSWER_BYTES];
    state.write_message(&response, &mut bytes)?;
    let outcome = match refusal {
        Some(refusal) => Err(refusal),
        None => Ok((Channel { state: state.into_transport_mode()? }, node)),
    };
    Ok(HandshakeResponse { bytes, outcome })
}

/// Parses a volume and a node ID, and returns them with the remaining bytes.
fn parse_identity(bytes: &[u8]) -> Option<(VolumeId, NodeId, &[u8])> {
    let (volume, bytes) = bytes.split_first_chunk::<16>()?;
    let (slot, bytes) = bytes.split_first_chunk::<2>()?;
    let (generation, bytes) = bytes.split_first_chunk::<8>()?;
    let node = NodeId { slot: u16::from_le_bytes(*slot), generation: u64::from_le_bytes(*generation) };
    Some((VolumeId(*volume), node, bytes))
}

/// Encrypts both directions between two authenticated nodes. Records are implicitly numbered, so decryption fails if
/// one is omitted, duplicated or reordered.
pub struct Channel {
    state: TransportState,
}

impl Channel {
    /// Encrypts `frame` and appends the record to `records`.
    ///
    /// # Errors
    /// [`SecureError::Cipher`]: the frame is longer than [`FRAME_BYTES_MAX`].
    pub fn seal(&mut self, frame: &[u8], records: &mut Vec<u8>) -> Result<(), SecureError> {
        let length = u16::try_from(frame.len() + TAG_BYTES).map_err(|_| SecureError::from(snow::Error::Input))?;
        records.extend_from_slice(&length.to_le_bytes());
        let start = records.len();
        records.resize(start + usize::from(length), 0);
        self.state.write_message(frame, records.get_mut(start..).unwrap_or_default())?;
        Ok(())
    }

    /// Decrypts a record, given without its length prefix, and returns its frame.
    ///
    /// # Errors
    /// [`SecureError::Key`]: the record is forged, replayed or out of order. The caller must discard the channel.
    pub(crate) fn open(&mut self, sealed: &[u8]) -> Result<Vec<u8>, SecureError> {
        // With space for the tag, the cipher decrypts in place.
        let mut frame = vec![0; sealed.len()];
        let length = self.state.read_message(sealed, &mut frame)?;
        frame.truncate(length);
        Ok(frame)
    }
}

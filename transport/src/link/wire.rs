//! Encodes and decodes the frames of a link. All numbers are little endian.
//!
//! | frame | bytes |
//! | --- | --- |
//! | hello | kind 1, three zeros, `b"lunp"`, oldest and newest protocol version (u16 each), session (u64), the receiver's session as the sender knows it (u64, 0 for none), number of the last message received in that stream (u64), count of the sender's hellos including this one (u64) |
//! | data | kind 2, number of the last message received (u64), number of the frame's first message (u64), then each message: length (u16), bytes |
//! | acknowledgement | kind 3, number of the last message received (u64) |
//! | refusal | kind 4, explanation (UTF-8, to the end of the frame) |
//!
//! The layout of the hello never changes, so that nodes of any two releases can report why they are incompatible.

use bytes::{Buf, Bytes};

/// Longest frame, in bytes: one Noise message (65535) less its authentication tag (16).
pub(crate) const FRAME_BYTES_MAX: usize = 65_519;
/// Longest message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 65_000;
/// The length of every hello, in bytes. It is fixed so that a hello can be read from a peer that is not yet trusted.
pub const HELLO_BYTES: usize = 44;
/// The bytes that precede each message in a data frame.
pub(super) const MESSAGE_HEADER_BYTES: usize = 2;
/// Longest explanation of a refusal that is sent or accepted, in bytes.
const EXPLANATION_BYTES_MAX: usize = 500;

const DATA_HEADER_BYTES: usize = 17;
const MAGIC: &[u8; 4] = b"lunp";
const KIND_HELLO: u8 = 1;
const KIND_DATA: u8 = 2;
const KIND_ACKNOWLEDGEMENT: u8 = 3;
const KIND_REFUSAL: u8 = 4;

const _: () = assert!(DATA_HEADER_BYTES + MESSAGE_HEADER_BYTES + MESSAGE_BYTES_MAX <= FRAME_BYTES_MAX);
const _: () = assert!(MESSAGE_BYTES_MAX <= u16::MAX as usize);

/// The first frame of a connection, in each direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hello {
    pub(super) version_min: u16,
    pub(super) version_max: u16,
    /// The sender's session.
    pub(super) session: u64,
    /// The receiver's session that the sender has a stream with; 0 for none.
    pub(super) session_known: u64,
    /// Number of the last message that the sender received in the stream with `session_known`.
    pub(super) received: u64,
    /// The number of hellos that the sender has sent in this session, including this one. The sender uses the
    /// connection with the highest count.
    pub(super) count: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum LinkFrame {
    Hello(Hello),
    Data { received: u64, first: u64, messages: Messages },
    Acknowledgement { received: u64 },
    Refusal { explanation: String },
}

/// Iterates over the remaining messages of a data frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Messages(Bytes);

impl Iterator for Messages {
    type Item = Result<Bytes, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let length = match self.0.try_get_u16_le() {
            Ok(length) if usize::from(length) <= self.0.len() => usize::from(length),
            _ => {
                self.0.clear();
                return Some(Err(Malformed("a message that extends beyond its frame")));
            }
        };
        Some(Ok(self.0.split_to(length)))
    }
}

/// Describes how a frame violates the layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Malformed(pub(super) &'static str);

impl LinkFrame {
    pub(super) fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        const SHORT: Malformed = Malformed("a truncated frame");
        let kind = bytes.try_get_u8().map_err(|_| SHORT)?;
        match kind {
            KIND_HELLO => decode_hello(bytes).map(Self::Hello),
            KIND_DATA => {
                let received = bytes.try_get_u64_le().map_err(|_| SHORT)?;
                let first = bytes.try_get_u64_le().map_err(|_| SHORT)?;
                Ok(Self::Data { received, first, messages: Messages(bytes) })
            }
            KIND_ACKNOWLEDGEMENT => {
                let received = bytes.try_get_u64_le().map_err(|_| SHORT)?;
                if !bytes.is_empty() {
                    return Err(Malformed("an oversized acknowledgement"));
                }
                Ok(Self::Acknowledgement { received })
            }
            KIND_REFUSAL => Ok(Self::Refusal { explanation: sanitize(&bytes) }),
            _ => Err(Malformed("a frame of unknown type")),
        }
    }
}

fn decode_hello(mut bytes: Bytes) -> Result<Hello, Malformed> {
    const LENGTH: Malformed = Malformed("a hello of the wrong length");
    if bytes.len() + 1 != HELLO_BYTES {
        return Err(LENGTH);
    }
    bytes.advance(3);
    if !bytes.starts_with(MAGIC) {
        return Err(Malformed("a hello of another protocol"));
    }
    bytes.advance(MAGIC.len());
    let mut number = || bytes.try_get_u16_le().map_err(|_| LENGTH);
    let version_min = number()?;
    let version_max = number()?;
    let mut number = || bytes.try_get_u64_le().map_err(|_| LENGTH);
    let session = number()?;
    let session_known = number()?;
    let received = number()?;
    let count = number()?;
    if session == 0 {
        return Err(Malformed("a hello without a session"));
    }
    if version_min > version_max {
        return Err(Malformed("a hello whose oldest version is newer than its newest one"));
    }
    Ok(Hello { version_min, version_max, session, session_known, received, count })
}

/// Makes a peer's text safe to log: truncates it and replaces control characters.
fn sanitize(bytes: &[u8]) -> String {
    let bytes = bytes.get(..EXPLANATION_BYTES_MAX).unwrap_or(bytes);
    String::from_utf8_lossy(bytes).chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

pub(super) fn encode_hello(hello: &Hello, frame: &mut Vec<u8>) {
    frame.extend_from_slice(&[KIND_HELLO, 0, 0, 0]);
    frame.extend_from_slice(MAGIC);
    for number in [hello.version_min, hello.version_max] {
        frame.extend_from_slice(&number.to_le_bytes());
    }
    for number in [hello.session, hello.session_known, hello.received, hello.count] {
        frame.extend_from_slice(&number.to_le_bytes());
    }
}

pub(super) fn encode_acknowledgement(received: u64, frame: &mut Vec<u8>) {
    frame.push(KIND_ACKNOWLEDGEMENT);
    frame.extend_from_slice(&received.to_le_bytes());
}

pub(super) fn encode_refusal(explanation: &str, frame: &mut Vec<u8>) {
    frame.push(KIND_REFUSAL);
    let bytes = explanation.as_bytes();
    frame.extend_from_slice(bytes.get(..EXPLANATION_BYTES_MAX).unwrap_or(bytes));
}

pub(super) fn encode_data_header(received: u64, first: u64, frame: &mut Vec<u8>) {
    frame.push(KIND_DATA);
    frame.extend_from_slice(&received.to_le_bytes());
    frame.extend_from_slice(&first.to_le_bytes());
}

/// Appends a message to the data frame that starts at `start` of `frame`, if it still fits.
pub(super) fn append_message(message: &[u8], start: usize, frame: &mut Vec<u8>) -> bool {
    let Ok(length) = u16::try_from(message.len()) else { return false };
    if frame.len() - start + MESSAGE_HEADER_BYTES + message.len() > FRAME_BYTES_MAX {
        return false;
    }
    frame.extend_from_slice(&length.to_le_bytes());
    frame.extend_from_slice(message);
    true
}

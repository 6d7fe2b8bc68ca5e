//! Encodes and decodes messages. One list of fields per message generates both directions, so that they cannot diverge.

use std::sync::Arc;

use super::{DeadlockProbe, FrameError, LockRequest, Message, Payload, Refusal};
use crate::mode::Mode;
use crate::name::{Class, Epoch, GlimpseId, LockId, NodeId, RangeId, ResourceName};
use crate::ranges::{ByteRange, RangeAnswer, RangeFlags, RangeLock, RangeOwner};
use crate::value::{LockValueBlock, VALUE_BYTES_MAX};

/// A type that can be a field of a message.
trait WireField: Sized {
    fn write(&self, out: &mut Vec<u8>);
    /// Decodes the field. `field` is its name in error messages.
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError>;
}

/// Reads the messages of a frame in order, and never past its end.
pub(super) struct FrameReader<'a> {
    rest: &'a [u8],
    kind: u8,
}

impl<'a> FrameReader<'a> {
    pub(super) fn new(rest: &'a [u8]) -> Self {
        Self { rest, kind: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], FrameError> {
        let (taken, rest) = self.rest.split_first_chunk::<N>().ok_or(FrameError::Short)?;
        self.rest = rest;
        Ok(*taken)
    }

    /// Reads the bytes of a lock value block.
    fn value(&mut self, length: u8) -> Result<Arc<[u8]>, FrameError> {
        if usize::from(length) > VALUE_BYTES_MAX {
            return Err(self.field("lock value block length", length.into()));
        }
        let (bytes, rest) = self.rest.split_at_checked(usize::from(length)).ok_or(FrameError::Short)?;
        self.rest = rest;
        Ok(bytes.into())
    }

    fn field(&self, field: &'static str, found: u64) -> FrameError {
        FrameError::Field { kind: self.kind, field, found }
    }
}

macro_rules! numbers {
    ($($kind:ty),+) => {$(
        impl WireField for $kind {
            fn write(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }
            fn read(reader: &mut FrameReader<'_>, _field: &'static str) -> Result<Self, FrameError> {
                Ok(Self::from_le_bytes(reader.take()?))
            }
        }
    )+};
}
numbers!(u8, u16, u32, u64);

macro_rules! wrappers {
    ($($kind:ident($inner:ty)),+) => {$(
        impl WireField for $kind {
            fn write(&self, out: &mut Vec<u8>) {
                self.0.write(out);
            }
            fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
                Ok(Self(<$inner>::read(reader, field)?))
            }
        }
    )+};
}
wrappers!(Epoch(u64), LockId(u64), GlimpseId(u64), RangeId(u64), Class(u8));

macro_rules! structures {
    ($($kind:ident { $($field:ident),+ })+) => {$(
        impl WireField for $kind {
            fn write(&self, out: &mut Vec<u8>) {
                $(self.$field.write(out);)+
            }
            fn read(reader: &mut FrameReader<'_>, _field: &'static str) -> Result<Self, FrameError> {
                Ok(Self { $($field: WireField::read(reader, stringify!($field))?),+ })
            }
        }
    )+};
}
structures! {
    NodeId { slot, generation }
    ResourceName { class, number, generation }
    LockRequest { lock, op, mode, alternate, try_only }
    RangeOwner { node, owner }
    RangeLock { range, owner, exclusive, process }
    DeadlockProbe { since, node, range_id }
}

impl WireField for bool {
    fn write(&self, out: &mut Vec<u8>) {
        u8::from(*self).write(out);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        match u8::read(reader, field)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(reader.field(field, other.into())),
        }
    }
}

impl WireField for Mode {
    fn write(&self, out: &mut Vec<u8>) {
        self.number().write(out);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        let number = u8::read(reader, field)?;
        Self::from_number(number).ok_or_else(|| reader.field(field, number.into()))
    }
}

/// 255 encodes `None`.
impl WireField for Option<Mode> {
    fn write(&self, out: &mut Vec<u8>) {
        self.map_or(u8::MAX, Mode::number).write(out);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        match u8::read(reader, field)? {
            u8::MAX => Ok(None),
            number => Mode::from_number(number).map(Some).ok_or_else(|| reader.field(field, number.into())),
        }
    }
}

impl WireField for Refusal {
    fn write(&self, out: &mut Vec<u8>) {
        (*self as u8).write(out);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        let number = u8::read(reader, field)?;
        Self::from_number(number).ok_or_else(|| reader.field(field, number.into()))
    }
}

/// First byte · last byte.
impl WireField for ByteRange {
    fn write(&self, out: &mut Vec<u8>) {
        self.first().write(out);
        self.last().write(out);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        let first = u64::read(reader, field)?;
        let last = u64::read(reader, field)?;
        Self::new(first, last).ok_or_else(|| reader.field(field, last))
    }
}

impl WireField for RangeFlags {
    fn write(&self, out: &mut Vec<u8>) {
        (*self as u8).write(out);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        let number = u8::read(reader, field)?;
        Self::from_number(number).ok_or_else(|| reader.field(field, number.into()))
    }
}

/// 0 granted · 1 refused, with the reason · 2 free · 3 conflict, with the conflicting lock.
impl WireField for RangeAnswer {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Granted => 0_u8.write(out),
            Self::Refused(reason) => {
                1_u8.write(out);
                reason.write(out);
            }
            Self::Free => 2_u8.write(out),
            Self::Conflict(lock) => {
                3_u8.write(out);
                lock.write(out);
            }
        }
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        Ok(match u8::read(reader, field)? {
            0 => Self::Granted,
            1 => Self::Refused(WireField::read(reader, field)?),
            2 => Self::Free,
            3 => Self::Conflict(WireField::read(reader, field)?),
            other => return Err(reader.field(field, other.into())),
        })
    }
}

/// State (0 none, 1 invalid, 2 valid), and unless it is 0: sequence u64 · length u8 · bytes.
impl WireField for Option<LockValueBlock> {
    fn write(&self, out: &mut Vec<u8>) {
        let Some(value) = self else { return 0_u8.write(out) };
        (if value.valid { 2_u8 } else { 1 }).write(out);
        value.sequence.write(out);
        let bytes = value.bytes.get(..value.bytes.len().min(VALUE_BYTES_MAX)).unwrap_or_default();
        u8::try_from(bytes.len()).unwrap_or(0).write(out);
        out.extend_from_slice(bytes);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        let valid = match u8::read(reader, field)? {
            0 => return Ok(None),
            1 => false,
            2 => true,
            other => return Err(reader.field(field, other.into())),
        };
        let sequence = u64::read(reader, field)?;
        let length = u8::read(reader, field)?;
        Ok(Some(LockValueBlock { sequence, valid, bytes: reader.value(length)? }))
    }
}

/// Length (255: none) · bytes.
impl WireField for Option<Arc<[u8]>> {
    fn write(&self, out: &mut Vec<u8>) {
        let Some(bytes) = self else { return u8::MAX.write(out) };
        let bytes = bytes.get(..bytes.len().min(VALUE_BYTES_MAX)).unwrap_or_default();
        u8::try_from(bytes.len()).unwrap_or(0).write(out);
        out.extend_from_slice(bytes);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        match u8::read(reader, field)? {
            u8::MAX => Ok(None),
            length => reader.value(length).map(Some),
        }
    }
}

/// Length u16 · bytes.
impl WireField for Payload {
    fn write(&self, out: &mut Vec<u8>) {
        u16::try_from(self.0.len()).unwrap_or(u16::MAX).write(out);
        out.extend_from_slice(&self.0);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        let length = u16::read(reader, field)?;
        let (bytes, rest) = reader.rest.split_at_checked(length.into()).ok_or(FrameError::Short)?;
        reader.rest = rest;
        Self::new(bytes).ok_or_else(|| reader.field(field, length.into()))
    }
}

/// The message inside a `WithPayload`.
impl WireField for Box<Message> {
    fn write(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }
    fn read(reader: &mut FrameReader<'_>, field: &'static str) -> Result<Self, FrameError> {
        // Otherwise a frame could nest messages until the stack overflows.
        if reader.rest.first() == Some(&reader.kind) {
            return Err(reader.field(field, reader.kind.into()));
        }
        reader.message().map(Self::new)
    }
}

macro_rules! messages {
    ($($number:literal $name:ident { $($field:ident),* })+) => {
        impl Message {
            /// Appends the message.
            pub(super) fn encode(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$name { $($field),* } => {
                        out.push($number);
                        $($field.write(out);)*
                    })+
                }
            }
        }

        impl FrameReader<'_> {
            /// The next message.
            pub(super) fn message(&mut self) -> Result<Message, FrameError> {
                self.kind = u8::read(self, "kind")?;
                Ok(match self.kind {
                    $($number => Message::$name { $($field: WireField::read(self, stringify!($field))?),* },)+
                    kind => return Err(FrameError::Kind(kind)),
                })
            }
        }
    };
}

messages! {
    1 Marker { epoch }
    2 Request { name, request }
    3 Forward { requester, term, name, request }
    4 Bounce { requester, term, name, request }
    5 BeMaster { lock, term, name }
    6 Granted { lock, op, mode, value }
    7 Queued { lock, op }
    8 Refused { lock, op, reason }
    9 Blocking { lock, mode }
    10 Convert { request }
    11 Down { lock, op, mode, value }
    12 Unlock { lock, value }
    13 Cancel { lock, op }
    14 Register { name }
    15 Registered { name }
    16 Unregister { name, term }
    17 HoldsMaster { name }
    18 HoldsLock { name, lock, op, mode, value }
    19 Reported {}
    20 Complete {}
    21 HoldsValue { name, value }
    22 Glimpse { requester, glimpse, name, holders }
    23 GlimpseCallback { requester, glimpse, lock }
    24 GlimpseReply { glimpse, value }
    25 Offer { name, locks }
    26 Taken { name, taken }
    27 Moved { name, new }
    28 RangeRequest { name, range_id, lock, flags, round, clock }
    29 RangeAnswered { range_id, answer, round, clock }
    30 RangeRelease { name, owner, range, shared }
    31 RangeCancel { name, range_id }
    32 HoldsRange { name, lock }
    33 ProbeRequest { probe, name, range_id }
    34 ProbeHolders { probe, name, wanted }
    35 ProbeAgain { name, range_id, clock }
    36 Backup { name, confirm }
    37 BackupConfirmed { name }
    38 BackupEnded { name }
    39 BackupComplete {}
    40 Reclaim { name, lock, op, mode, value }
    41 ReclaimRange { name, lock }
    42 Reclaimed { granted }
    43 WithPayload { message, payload }
}

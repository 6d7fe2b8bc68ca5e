//! The constants and structures of FUSE 7.45 that the transport uses, and `HAS_SYNCFS` of 7.47.
//!
//! Source: include/uapi/linux/fuse.h. All opcodes are declared, so that any request can be named. Integers are in the
//! host's byte order. No structure has implicit padding, and each size is checked at compile time.
#![allow(dead_code)] // Fields are declared even if nothing reads them.

pub mod flags;
pub(crate) mod opcode;
pub(crate) mod replies;
pub mod requests;

/// The major version of the protocol.
pub(crate) const MAJOR: u32 = 7;
/// The newest supported minor version.
pub(crate) const MINOR: u32 = 45;
/// The oldest supported minor version, that of Linux 5.4. Older ones have structures of other sizes.
pub(crate) const MINOR_OLDEST: u32 = support::features::FUSE_MINOR_OLDEST;

/// The bit of a request ID that marks an INTERRUPT. The other bits are the ID of the interrupted request.
pub const UNIQUE_INTERRUPT: u64 = 1;

/// Smallest buffer that may be used for reading requests, in bytes.
pub(crate) const READ_BUFFER_MIN_BYTES: usize = 8192;

/// The alignment of records in replies and extensions, in bytes.
pub(crate) const RECORD_ALIGN_BYTES: usize = 8;

/// Declares structures of integers without implicit padding. Their visibility comes first.
macro_rules! structures {
    ($vis:vis, $($(#[$about:meta])* $name:ident { $($(#[$field_about:meta])* $field:ident: $kind:ty,)* })*) => {
        $(
            $(#[$about])*
            #[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
            #[repr(C)]
            $vis struct $name {
                $( $(#[$field_about])* $vis $field: $kind, )*
            }
        )*
    };
}
use structures;

/// Checks the sizes of structures.
macro_rules! sizes {
    ($($structure:ident = $bytes:literal),* $(,)?) => {
        const _: () = { $( assert!(size_of::<$structure>() == $bytes, stringify!($structure)); )* };
    };
}
use sizes;

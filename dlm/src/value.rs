//! Lock value blocks (LVBs): a few bytes that travel with the locks of a resource.
//!
//! * Every grant carries the LVB. A holder of PW or EX may set it when it converts down or unlocks.
//! * The LVB exists as long as any node holds a lock on the resource; NL is enough.
//! * If a node fails while it holds PW or EX, its last value is unknown, and the LVB is *invalid* until it is set
//!   again. The reader of an invalid LVB must consult the data that it describes, and never treat it as zeroes.

use std::sync::Arc;

/// The largest size of an LVB, in bytes.
pub const VALUE_BYTES_MAX: usize = 96;

/// A lock value block (LVB), as delivered with a grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockValueBlock {
    /// How often the LVB has been set, which identifies the newer of two copies.
    pub sequence: u64,
    /// Whether `bytes` is the value that the last holder of PW or EX set.
    pub valid: bool,
    /// The content, of at most [`VALUE_BYTES_MAX`] bytes.
    pub bytes: Arc<[u8]>,
}

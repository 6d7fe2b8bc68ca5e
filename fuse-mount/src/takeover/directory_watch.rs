//! Defines the interface through which the tracker serves [flock(2) on directories](daemon::server::directory_flocks).

use fuse::FuseNodeId;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy)]
pub struct OpenDirectory {
    /// The kernel's node ID, which may be an alias.
    pub id: FuseNodeId,
    pub node: FuseNodeId,
    pub generation: u64,
}

/// What the flags of an OPENDIR suggest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenStyle {
    /// Without `O_DIRECTORY`, as by flock(1), Go's `os.Open` and Rust's `File::open`.
    Plain,
    /// With it, as by opendir(3).
    Listing,
    /// A description for a blocker.
    Keeper,
}

impl OpenStyle {
    /// No other program opens a directory like this.
    pub const KEEPER_FLAGS: u32 = (libc::O_DIRECTORY | libc::O_APPEND | libc::O_DSYNC).cast_unsigned();

    pub(crate) const fn of(flags: u32) -> Self {
        if flags & Self::KEEPER_FLAGS == Self::KEEPER_FLAGS {
            Self::Keeper
        } else if flags.cast_signed() & libc::O_DIRECTORY == 0 {
            Self::Plain
        } else {
            Self::Listing
        }
    }
}

/// A description that an earlier daemon has opened.
#[derive(Debug, Clone, Copy)]
pub struct InheritedDirectory {
    pub directory: OpenDirectory,
    pub handle: u64,
    pub style: OpenStyle,
}

/// A peer's request for the turn of a directory.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct TurnRequest {
    pub node: u64,
    pub generation: u64,
    /// When the peer would ask again after a refusal.
    pub retry_ms: u16,
}

/// Of the answers of several peers, the greatest decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TurnAnswer {
    NotHeld,
    Released,
    /// Ask again.
    Yielding,
    /// A program has a lock of this mode.
    Shared,
    Exclusive,
}

pub trait DirectoryWatch: Send + Sync {
    /// Counts the description of an OPENDIR, and returns its *ticket*.
    fn begin_open(&self, directory: OpenDirectory, style: OpenStyle, thread: u32) -> u64;

    /// Waits until the OPENDIR may succeed. Returns whether a listing must bypass the kernel's cache, so that the watch
    /// learns not to delay the thread's further opens.
    fn prepare(&self, ticket: u64) -> BoxFuture<'_, bool>;

    /// `None`: the OPENDIR has failed.
    fn end_open(&self, ticket: u64, handle: Option<u64>);

    /// Reports a listing or a sync through a description.
    fn note_use(&self, handle: u64, is_listing: bool);

    fn release(&self, handle: u64);

    /// Whether [`DirectoryWatch::is_stopped`] must precede each open of a file and each change.
    fn needs_checks(&self) -> bool;

    /// Whether the thread's program has locked a directory beside another node.
    fn is_stopped(&self, thread: u32) -> BoxFuture<'_, bool>;

    fn answer(&self, request: TurnRequest) -> TurnAnswer;
}

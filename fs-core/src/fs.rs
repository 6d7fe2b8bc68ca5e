//! Defines [`Fs`], the interface through which a host operates on a mounted volume.
//!
//! The host is the program that embeds this crate, such as the FUSE daemon. The methods wrap the functions of `ops`
//! with the freeze barrier, retries and the lease check. Each submodule has the methods for one subject.

use std::pin::Pin;
use std::sync::atomic::Ordering;

use tokio::sync::watch;

use crate::error::FsError;
pub use crate::ops::directory_quota::query::DirectoryQuota;
use crate::types::InodeNo;
pub use crate::types::options::{DataOrder, MountOptions, NewOwner, Replay, Synchronous};
pub use crate::types::read_data::ReadData;
use crate::volume::Volume;

mod attempts;
mod background;
mod cached;
mod data;
mod directory_quotas;
mod entries;
mod flags;
mod freeze;
mod in_use;
mod inodes;
pub mod journals;
mod lifecycle;
mod memory;
mod orphans;
mod quotas;
mod readdir;
mod scrub;
mod shipping;
mod space;
mod stats;
mod sync;
mod takeover;
pub mod tree_copy;
mod xattrs;

/// A running operation. It is boxed, so that a caller neither moves nor compiles its whole state machine.
pub type OpFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, FsError>> + Send + 'a>>;

/// A mounted volume. All operations may run concurrently, from any thread, on any executor. A future that was started
/// must be polled to completion.
///
/// Each inode that `lookup`, `create`, `mknod`, `mkdir`, `symlink`, `link` or `readdirplus` returns gains one
/// reference, which `forget` drops. An unlinked inode stays allocated as long as it has such a reference.
pub struct Fs {
    volume: Volume,
    /// Ends the background work.
    stopped: watch::Sender<bool>,
    /// Held by the background work.
    background_running: tokio::sync::Mutex<()>,
    /// Ends [`Fs::share`].
    stop_demoting: tokio::sync::Notify,
    shipping: shipping::Shipping,
    /// Held shared by the steps of tree copies.
    copying: tokio::sync::RwLock<()>,
    /// Whether the unmount may clear the in-use mark; `None` until the host has decided. Held while the mark changes.
    clears_mark: tokio::sync::Mutex<Option<bool>>,
    /// The directories in which tree copies are being made.
    scratch_directories: parking_lot::Mutex<Vec<InodeNo>>,
}

impl Fs {
    /// Whether other nodes may have the volume mounted as well.
    pub fn is_shared(&self) -> bool {
        self.volume.glocks.is_shared()
    }

    /// Panics in a debug build if the glock table or the journal violates an invariant. For simulations: no other
    /// thread may be running an operation.
    pub fn check_invariants(&self) {
        if cfg!(debug_assertions) {
            self.volume.glocks.check_invariants();
            self.volume.journal.check_invariants();
        }
    }

    /// Size of a block, in bytes.
    pub fn block_size_bytes(&self) -> u32 {
        self.volume.block_size().bytes_u32()
    }

    /// Makes operations apply the permission rules that depend on `credentials`. Only the first call has an effect.
    pub fn check_credentials(&self, credentials: Box<dyn crate::types::credentials::CallerCredentials>) {
        self.volume.credentials.get_or_init(|| credentials.into());
    }

    /// How often a change of content has cleared a setuid or setgid bit, on any inode. A host that caches modes checks
    /// whether this has changed during a request.
    pub fn privileges_dropped(&self) -> u64 {
        self.volume.privileges_dropped.load(Ordering::SeqCst)
    }

    /// The volume's UUID.
    pub const fn uuid(&self) -> [u8; 16] {
        self.volume.superblock.uuid
    }

    /// The root directory.
    pub const fn root(&self) -> InodeNo {
        self.volume.superblock.root
    }
}

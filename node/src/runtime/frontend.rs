//! The interface through which a node reaches its frontend: the kernel's caches and the file locks of programs.

use std::ops::Range;
use std::sync::{Arc, Weak};

use cluster::epoch::Epoch;
use cluster::id::NodeId;
use control::FileLock;
use fs_core::glock::calls::{CallChannel, IncomingCall};
use fs_core::glock::service::{CacheInvalidation, Done, NoInvalidation};

use super::member::Member;
use super::{Durable, Gate};

/// The layer above the filesystem that serves programs; for a mount, FUSE and the kernel. A method has no default if
/// omitting it could lose data, or leave stale data or void locks in use.
pub trait Frontend: Send + Sync + 'static {
    /// The node has become a member. Called once, before any lock is requested.
    fn on_joined(&self, _member: &Member, _lease: &Arc<Gate>, _calls: Weak<dyn CallChannel>) {}
    /// Serves a call that begins with [`FRONTEND_CALL`](super::FRONTEND_CALL), also while the node is mounting. Must
    /// not block.
    fn on_call(&self, call: Box<dyn IncomingCall>) {
        call.reply(&[]);
    }
    /// The node has entered an epoch. No lock that the epoch's new victims held has been granted to it yet.
    /// `predecessor` is the incarnation whose locks this node has kept by resuming.
    fn on_epoch(&self, _epoch: &Epoch, _predecessor: Option<NodeId>) {}
    /// Whether the mount can change the volume.
    fn is_writable(&self) -> bool;
    /// Whether this daemon replaces an earlier one of the same mount.
    fn is_successor(&self) -> bool {
        false
    }
    /// The mount's last durable writes. A new node joins only on a disk that holds that heartbeat.
    fn durable(&self) -> Option<Durable>;
    /// The node has written a newer heartbeat or commit. Must not block.
    fn on_durable(&self, _durable: Durable) {}
    /// The machine has gone back in time, so no open file may continue under the next node. Must not block.
    fn on_reverted(&self) {}
    /// The frontend is about to cache a range of an inode, whose glock the caller holds.
    fn cache_pages(&self, inode: u64, range_bytes: Range<u64>);
    /// Whether the frontend may have cached pages of an inode.
    fn has_cached_pages(&self, inode: u64) -> bool;
    /// See [`KernelCaches::permits_resize`](fs_core::glock::service::KernelCaches::permits_resize).
    fn permits_resize(&self, inode: u64, old_bytes: u64, new_bytes: u64) -> bool;
    /// See [`KernelCaches::lower_size`](fs_core::glock::service::KernelCaches::lower_size).
    fn lower_size(&self, _inode: u64, _size_bytes: u64) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }
    /// See [`KernelCaches::expect_open`](fs_core::glock::service::KernelCaches::expect_open).
    fn expect_open(&self, _inode: u64) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }
    /// A peer wants to deallocate an inode. The frontend should drop its unused references to it.
    fn prune(&self, _inode: u64) {}
    /// Begins to invalidate the caches that an inode's glock covers. With `keeps_shared`, those that shared mode allows
    /// stay.
    fn demote(&self, inode: u64, keeps_shared: bool) -> Box<dyn CacheInvalidation + '_>;
    /// Ready when dirty pages are written back and no page can be dirtied until [`Frontend::thaw`].
    fn freeze(&self) -> Done<'_>;
    /// As [`Frontend::freeze`], but write(2) continues.
    fn block_stores(&self) -> Done<'_> {
        self.freeze()
    }
    /// Ready when the pages that are dirty now are written back.
    fn write_back(&self) -> Done<'_>;

    /// Reports whether all completed changes are durable, and each further one will be when it completes.
    fn on_synchronous(&self, _is_synchronous: bool) {}

    /// The node is about to stop. New requests should wait for its successor.
    fn pause(&self) {}

    /// Ends a freeze.
    fn thaw(&self) {}
    /// Invalidates all attributes and dentries, because peers may get the node's glocks before its lease ends.
    fn invalidate_all_attributes(&self);
    /// Invalidates the pages of each open file. That file caches no pages until its element of the result is dropped.
    fn invalidate_open_files(&self) -> Vec<Box<dyn CacheInvalidation>>;
    /// The mount is gone. Ready when the frontend serves nothing more from its caches, so that the glocks can be
    /// demoted.
    fn drain(&self) -> Done<'_>;
    /// Handles an event of the lock manager, and returns whether it concerned only file locks.
    fn on_lock_event(&self, _event: &dlm::Output) -> bool {
        false
    }
    /// Whether a program here may hold a file lock on an inode.
    fn has_file_lock(&self, _inode: u64) -> bool {
        false
    }

    /// The file locks that this node knows.
    fn file_locks(&self) -> Vec<FileLock> {
        Vec::new()
    }
    /// Releases all file locks before the node leaves cleanly.
    fn release_file_locks(&self) {}
    /// All file locks are void; requests fail from now on.
    fn end_file_locks(&self);
}

/// The frontend of a command on an unmounted volume. It caches nothing and has no file locks.
pub(super) struct NoFrontend;

impl Frontend for NoFrontend {
    fn is_writable(&self) -> bool {
        false
    }
    fn durable(&self) -> Option<Durable> {
        None
    }
    fn cache_pages(&self, _inode: u64, _range_bytes: Range<u64>) {}
    fn has_cached_pages(&self, _inode: u64) -> bool {
        false
    }
    fn permits_resize(&self, _inode: u64, _old_bytes: u64, _new_bytes: u64) -> bool {
        true
    }
    fn demote(&self, _inode: u64, _keeps_shared: bool) -> Box<dyn CacheInvalidation + '_> {
        Box::new(NoInvalidation)
    }
    fn freeze(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }
    fn write_back(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }
    fn invalidate_all_attributes(&self) {}
    fn invalidate_open_files(&self) -> Vec<Box<dyn CacheInvalidation>> {
        Vec::new()
    }
    fn drain(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }
    fn end_file_locks(&self) {}
}

//! Decides which opens use the page cache, from the differences between kernels that coherence depends on.
//!
//! Distributions backport behaviours without a new version of FUSE. So the guards against these apply on every kernel:
//!
//! | Mainline | Behaviour | Guard |
//! | --- | --- | --- |
//! | from 6.2 | Direct writes can share the inode lock | `pages::direct_writes` |
//! | before 6.15 | SETATTR replies override an invalidation; LINK replies always do | They get no timeout |
//! | from 6.17 | Writeback zeroes a folio beyond `i_size` | `pages::zeroing`, `pages::zeroed_writes` |
//! | from 7.3 | A call that raises `i_size` zeroes the pages from the old size on | `size::calls`, `pages::zeroing` |
//! | from 7.3 | No reply raises `i_size` during a direct append | `size::raise` |
//! | from 7.3 | A failed cached write stays visible | `Unshared::write_failed`, `KernelCache::discard_unwritten` |
//! | from 7.3 | An aborted connection accepts no notification | The guardian invalidates before it aborts |
//!
//! One exception: if FUSE's version and `/proc/vmstat` both show that writeback sends copies of pages, a splice is not
//! refused for racing with it. The zeroing belongs to iomap's writeback, which needs the pages themselves.
//!
//! A version only enables a feature or a shortcut. A backport of these goes unused:
//!
//! | Mainline | Evidence | Feature | Without it |
//! | --- | --- | --- | --- |
//! | 5.14 | FUSE 7.34 | A cached write unlocks its pages | No write-through, so no writable `MAP_SHARED` |
//! | 6.12 | FUSE 7.41 and its flag | A direct open can be mapped | The page cache, `KernelCache::write_back_mappings` |
//! | 6.16 | FUSE 7.44 and `/proc/vmstat` | Invalidation waits for writeback | `PageInvalidation::await_writeback` |
//! | 6.16 | The reply | `INC_EPOCH` | A `single` mount keeps negative dentries after a lease loss |
//! | 6.18 | The reply | `PRUNE` | `Kernel::prune` evicts all unused inodes |

use fuse::FuseProtocol;
use fuse::requester::{AccessMode, Intent};
use support::features::supports_shared_mappings;

use super::cache::CacheMode;

/// How a kernel can provide `MAP_SHARED` on a shared mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum MmapSupport {
    /// Any open can be mapped, including a direct one.
    #[default]
    Direct,
    /// Only on opens that use the page cache, whose writes then go through it.
    WriteThrough,
    /// Only on read-only opens that use the page cache.
    ReadOnly,
}

/// How a shared mount uses the page cache. It is fixed at INIT.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PagePolicy {
    pub(super) mappings: MmapSupport,
    caches: bool,
    /// `rdwr=cached`.
    caches_read_write: bool,
}

/// The state of a file and its volume at an open.
#[derive(Debug, Clone, Copy)]
#[allow(clippy::struct_excessive_bools)] // Independent facts.
pub(super) struct Circumstances {
    /// Each read must update atime.
    pub(super) records_each_access: bool,
    pub(super) is_frozen: bool,
    pub(super) has_writers: bool,
    /// A peer has just taken the glock exclusively, or would serve the reads.
    pub(super) is_contended: bool,
    /// A peer has just taken the glock in any mode.
    pub(super) is_requested: bool,
    /// The program will soon remove the file.
    pub(super) is_temporary: bool,
}

impl PagePolicy {
    pub(super) fn new(protocol: FuseProtocol, mode: CacheMode, caches_read_write: bool) -> Self {
        let mappings = if protocol.maps_direct_opens {
            MmapSupport::Direct
        } else if supports_shared_mappings(protocol.minor) && protocol.orders_writeback {
            MmapSupport::WriteThrough
        } else {
            MmapSupport::ReadOnly
        };
        let caches = mode == CacheMode::Cached;
        Self { mappings, caches, caches_read_write: caches && caches_read_write }
    }

    /// Whether any write can go through the page cache.
    pub(super) fn may_write_through(self) -> bool {
        self.caches_read_write || self.mappings == MmapSupport::WriteThrough
    }

    /// Whether an open uses the page cache.
    pub(super) fn caches(self, intent: Intent, now: Circumstances) -> bool {
        let can_map_direct = self.mappings == MmapSupport::Direct;
        match intent.access {
            _ if !self.caches || intent.is_direct => false,
            // On a frozen volume, READs for pages that a mapping could dirty wait for the thaw.
            AccessMode::Read if now.records_each_access || now.has_writers && now.is_frozen => false,
            AccessMode::Read => !(can_map_direct && (now.has_writers || now.is_contended)),
            // A writer's pages need the exclusive glock, so even a peer that only reads would invalidate them.
            AccessMode::ReadWrite if can_map_direct => {
                self.caches_read_write
                    && !(now.is_requested || now.is_temporary || now.records_each_access || now.is_frozen)
            }
            AccessMode::ReadWrite => self.mappings == MmapSupport::WriteThrough,
            // The kernel would cache an append at the size that it has read. If a peer's append overlaps the call,
            // local readers would see it there, in the place of the peer's.
            AccessMode::Write | AccessMode::ReadAppend => false,
        }
    }
}

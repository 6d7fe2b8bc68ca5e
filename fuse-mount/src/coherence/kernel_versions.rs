//! The differences between kernels that coherence depends on.
//!
//! Distributions backport behaviours without a new version of FUSE. So the guards against these apply on every kernel:
//!
//! | Mainline | Behaviour | Guard |
//! | --- | --- | --- |
//! | before 6.15 | SETATTR replies override an invalidation; LINK replies always do | They get no timeout |
//! | from 6.17 | Writeback zeroes a folio beyond `i_size` | `pages::zeroing`, `pages::zeroed_writes` |
//! | from 7.3 | A call that raises `i_size` zeroes the pages from the old size on | `pages::zeroing` |
//! | from 7.3 | No reply raises `i_size` during a direct append | `pages::zeroing` |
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
//! | 6.2 | FUSE 7.38 | Direct writes share the inode lock | Threads take turns |
//! | 6.12 | FUSE 7.41 and its flag | A direct open can be mapped | The page cache, `KernelCache::write_back_mappings` |
//! | 6.16 | FUSE 7.44 and `/proc/vmstat` | Invalidation waits for writeback | `PageInvalidation::await_writeback` |
//! | 6.16 | The reply | `INC_EPOCH` | A `single` mount keeps negative dentries after a lease loss |
//! | 6.18 | The reply | `PRUNE` | `Kernel::prune` evicts all unused inodes |

use fuse::FuseProtocol;
use fuse::requester::{AccessMode, Intent};
use support::features::supports_shared_mappings;

/// How a kernel can provide `MAP_SHARED` on a shared mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MmapSupport {
    /// Any open can be mapped, including a direct one.
    Direct,
    /// Only on opens that use the page cache, whose writes then go through it.
    WriteThrough,
    /// Only on read-only opens that use the page cache.
    ReadOnly,
}

impl MmapSupport {
    pub(super) fn of(protocol: FuseProtocol) -> Self {
        if protocol.maps_direct_opens {
            Self::Direct
        } else if supports_shared_mappings(protocol.minor) && protocol.orders_writeback {
            Self::WriteThrough
        } else {
            Self::ReadOnly
        }
    }

    /// Whether an open uses the page cache. `is_worthwhile` says whether cached reads would be useful.
    pub(super) fn caches(self, intent: Intent, is_worthwhile: bool) -> bool {
        match intent.access {
            _ if intent.is_direct => false,
            AccessMode::Read => is_worthwhile || self != Self::Direct,
            AccessMode::ReadWrite => self == Self::WriteThrough || is_worthwhile && self == Self::Direct,
            // The kernel would split an append at a page boundary, and a peer's append could land between the parts.
            // It would also cache the data at an outdated offset.
            AccessMode::Write | AccessMode::ReadAppend => false,
        }
    }
}

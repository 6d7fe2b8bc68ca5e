//! The differences between kernels that coherence depends on.
//!
//! | Linux | FUSE | Behaviour | Consequence |
//! | --- | --- | --- | --- |
//! | before 5.14 | < 7.34 | A cached write keeps all its pages locked | No write-through, so no writable `MAP_SHARED` |
//! | before 6.12 | < 7.41 | A direct open cannot be mapped shared | `O_RDONLY` and `O_RDWR` always use the page cache |
//! | before 6.12 | < 7.41 | A direct read may ignore dirty pages | `KernelCache::collect_stores` |
//! | before 6.15 | | SETATTR replies override an invalidation; LINK replies always do | They get no timeout |
//! | before 6.16 | < 7.44 | Invalidation does not wait for writeback | `Recall::await_writeback` |
//! | before 6.16 | < 7.44 | No `INC_EPOCH` | A `single` mount keeps negative dentries after a lease loss |
//! | from 6.17 | | Writeback zeroes the page beyond `i_size` | `KernelCache::writable_read`, `invalidate_tail` |
//! | before 6.18 | < 7.45 | No `PRUNE` | `Kernel::prune` evicts all unused inodes |
//! | 7.3 | | A failed cached write stays visible | `Unshared::write_failed`, `KernelCache::discard_unwritten` |
//! | 7.3 | | An aborted connection accepts no notification | The guardian invalidates before it aborts |

use crate::kernel::requester::{Access, Intent};
use crate::kernel::{MINOR_WRITES_THROUGH, Protocol};

/// Linux 6.16 has the same version of FUSE as 6.17.
pub(super) const fn zeroes_beyond_size(protocol: Protocol) -> bool {
    protocol.minor >= 44
}

/// Seen on Linux 7.3, and assumed from 6.18.
pub(super) const fn keeps_failed_writes(protocol: Protocol) -> bool {
    protocol.minor >= 45
}

/// How a kernel can provide `MAP_SHARED` on a shared mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mappings {
    /// On any open.
    Direct,
    /// Only on opens that use the page cache, whose writes then go through it.
    WriteThrough,
    /// Only on read-only opens that use the page cache.
    ReadOnly,
}

impl Mappings {
    pub(super) fn of(protocol: Protocol) -> Self {
        if protocol.maps_direct_opens && !mutant!(NoDirectMappings) {
            Self::Direct
        } else if protocol.minor >= MINOR_WRITES_THROUGH && protocol.orders_writeback {
            Self::WriteThrough
        } else {
            Self::ReadOnly
        }
    }

    /// Whether an open uses the page cache. `pays` says whether cached reads would be of use.
    pub(super) fn caches(self, intent: Intent, pays: bool) -> bool {
        match intent.access {
            _ if intent.is_direct => false,
            Access::Read => pays || self != Self::Direct,
            Access::ReadWrite => self == Self::WriteThrough || pays && self == Self::Direct,
            // The kernel would split an append at a page boundary, and cache it at an outdated offset.
            Access::Write | Access::ReadAppend => false,
        }
    }
}

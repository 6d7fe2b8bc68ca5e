//! Switches that disable one step of the protocol, so that tests can show that the step is needed.
//!
//! Only a build with debug assertions reads `LUNFS_MUTANT`, a comma-separated list of variant names.

use std::sync::LazyLock;

/// A deliberate deviation from the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// A demotion leaves the attributes in the kernel.
    KeepAttributes,
    /// A demotion leaves the pages in the kernel.
    KeepPages,
    /// A directory's attributes are returned without checking its dentries.
    SkipDirectoryBarrier,
    /// The barrier does not check negative dentries.
    TrustNegativeDentries,
    /// The barrier does not check dentries whose inode's glock was lost.
    TrustPositiveDentries,
    /// A rename does not move the record of its dentry.
    LoseRenamedRecord,
    /// A cached listing is used again after a change.
    KeepListing,
    /// A direct write leaves its range in the page cache.
    KeepOverwrittenPages,
    /// A write-through does not record its pages as cached.
    LoseWrittenPages,
    /// A write-through leaves refilled pages in the page cache.
    KeepRefilledPages,
    /// The guardian confirms that it has invalidated the attributes without doing so.
    GuardianKeepsAttributes,
    /// Not a fault: the mount behaves as on a kernel that cannot map a direct open.
    NoDirectMappings,
    /// Not a fault: a write-through begins late, which leaves time for a refill.
    SlowWriteThrough,
}

static ENABLED: LazyLock<String> = LazyLock::new(|| std::env::var("LUNFS_MUTANT").unwrap_or_default());

impl Mutant {
    pub(crate) fn is_enabled(self) -> bool {
        cfg!(debug_assertions) && !ENABLED.is_empty() && ENABLED.split(',').any(|name| name == format!("{self:?}"))
    }
}

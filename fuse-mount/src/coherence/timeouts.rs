//! The bounds of the cache timeouts that replies get, and of the time that a reply waits for the kernel.

use std::time::Duration;

/// A point in time on the clock that measures the cache timeouts.
pub(super) type CacheTime = Duration;

/// The longest *short* timeout, which must also end within the lease.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The *long* timeout, which may outlast the lease. See `dentries::retention`.
pub(super) const TIMEOUT_LONG: Duration = Duration::from_secs(60);
/// The timeout on a mount without peers, where the kernel itself invalidates whatever its own requests change.
pub(super) const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The timeout of `CacheMode::Unseen`, and the limit for a new inode: the kernel applies the reply that creates one
/// even if it was invalidated a moment earlier.
pub(super) const SHORT: Duration = Duration::from_millis(200);
/// The kernel counts a timeout from when the requester wakes up, so a record outlives its timeout by this much.
pub(super) const GRACE: Duration = Duration::from_secs(3);
/// A READ that has waited this long for `i_size` to change is assumed to block that change itself.
pub(super) const READ_MAX: Duration = Duration::from_secs(1);
/// The longest time that a GETATTR yields to an invalidation, or a write to READs.
pub(super) const YIELD_MAX: Duration = Duration::from_millis(50);
/// How long a thread may take to leave the kernel after its reply. Beyond that, the daemon assumes that another call
/// has the inode lock and waits for a peer, as unlink(2) can.
pub(super) const CALL_MAX: Duration = Duration::from_secs(1);

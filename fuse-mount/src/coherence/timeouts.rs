//! The time of the mount, and the bounds of the timeouts that replies get.

use std::time::Duration;

/// A time of the mount's clock.
pub(super) type Time = Duration;

/// The longest timeout that the lease bounds.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(2);
pub(super) const TIMEOUT_LONG: Duration = Duration::from_secs(60);
/// The kernel itself drops what its own requests change.
pub(super) const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The timeout of `Mode::Unseen`, and the limit for a new inode: the kernel applies the reply that creates one even
/// if it was invalidated a moment earlier.
pub(super) const SHORT: Duration = Duration::from_millis(200);
/// The kernel counts a timeout from when the requester wakes up, so a record outlives its timeout by this much.
pub(super) const GRACE: Duration = Duration::from_secs(3);

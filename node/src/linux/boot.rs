//! After a power cut machines start again, one sooner than the other.

use std::time::Duration;

/// Where this machine says for how long it has been running.
const UPTIME: &str = "/proc/uptime";
/// A machine that has been running for less than that may not be the only one that has just started.
const RECENT: Duration = Duration::from_secs(300);
/// How long a mount on such a machine waits for peers and networks. The manual's fstab line allows 900 s.
pub(crate) const MOUNT_WAIT: Duration = Duration::from_secs(870);

/// How long it leaves its peers to boot before it runs a fence agent.
pub(crate) const OTHERS_COME_WITHIN: Duration = Duration::from_secs(60);

/// Whether this machine has just started.
pub(crate) fn is_recent() -> bool {
    let text = std::fs::read_to_string(UPTIME).unwrap_or_default();
    let seconds = text.split(['.', ' ']).next().and_then(|seconds| seconds.parse().ok());
    seconds.is_some_and(|seconds| Duration::from_secs(seconds) < RECENT)
}

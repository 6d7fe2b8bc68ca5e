//! Manages the watchdog of a node, which is armed while the lease gate is open or a write is in flight. All calls
//! block.
//!
//! The kernel disarms it when the daemon exits, so a killed daemon resets nothing. A daemon that cannot exit because a
//! write is stuck keeps it armed.

use std::sync::LazyLock;
use std::time::Duration;

use block::aio::Veto;
use cluster::id::Span;
use cluster::times::{DeadAfter, Lease};
use parking_lot::Mutex;

use super::methods::IS_UNSAFE;
use super::options::Timer;
use super::{WATCHDOG, unusable};
use crate::fence::FenceError;
use crate::fence::watchdog::{self, Watchdog};

/// Time for peers to decide an eviction before the default timeout resets the machine.
const MARGIN: Duration = Duration::from_secs(15);

/// Cached, because reading /proc/cpuinfo is slow on large machines.
pub(super) static IS_GUEST: LazyLock<bool> = LazyLock::new(watchdog::is_guest);

/// A watchdog as the operator configured it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchdogChoice {
    /// The device.
    pub timer: Timer,
    /// Replaces the default timeout.
    pub timeout: Option<Duration>,
}

/// The times of the cluster that bound the timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeoutBounds {
    pub(super) lease: Lease,
    /// The longest stall that does not evict a node.
    pub(super) stall: Span,
}

impl TimeoutBounds {
    pub(super) fn new(lease: Lease, dead_after: DeadAfter) -> Self {
        Self { lease, stall: lease.times().single_evidence().max(dead_after.disk_stall()) }
    }

    fn default_timeout(self) -> Duration {
        Duration::from_micros(self.stall.0) + MARGIN
    }
}

impl WatchdogChoice {
    /// The timeout in seconds. It is at least two leases, so that a suspended node has time to drain its writes and
    /// disarm.
    pub(super) fn timeout_s(&self, bounds: TimeoutBounds) -> u32 {
        let timeout = self.timeout.unwrap_or_else(|| bounds.default_timeout());
        let timeout_ms = timeout.as_millis().max(u128::from(bounds.lease.as_ms()) * 2);
        u32::try_from(timeout_ms.div_ceil(1000)).unwrap_or(u32::MAX)
    }

    /// Checks the device without opening it.
    ///
    /// # Errors
    /// It is missing, is no watchdog, or cannot be disarmed.
    pub fn inspect(&self) -> Result<(), FenceError> {
        watchdog::inspect(&self.timer.path).map(drop).map_err(|error| self.with_path(&error))
    }

    fn with_path(&self, error: &FenceError) -> FenceError {
        let text = super::describe_error(error);
        let reason = text.strip_prefix("watchdog: ").unwrap_or(&text);
        let is_busy =
            matches!(error, FenceError::Io { source, .. } if source.kind() == std::io::ErrorKind::ResourceBusy);
        let hint =
            if is_busy { "; systemd (RuntimeWatchdogSec), a watchdog daemon or another mount uses it" } else { "" };
        unusable(WATCHDOG, format!("{}: {reason}{hint}", self.timer.path.display()))
    }

    /// Why the watchdog may not stop the machine's writes, unless the operator has accepted that.
    pub(super) fn risk(&self) -> Option<String> {
        let identity = watchdog::inspect(&self.timer.path).ok().flatten().unwrap_or_default();
        match watchdog::may_be_trusted(&identity, *IS_GUEST, self.timer.is_trusted) {
            Err(FenceError::Unusable { reason, .. }) => Some(reason),
            _ => None,
        }
    }

    /// The risks that the operator has to know.
    pub(super) fn warnings(&self, bounds: TimeoutBounds) -> Vec<String> {
        let mut warnings = Vec::new();
        let path = self.timer.path.display();
        if let Some(reason) = self.risk() {
            warnings.push(format!(
                "Watchdog {path} {IS_UNSAFE}: {reason}. A machine that is paused, hangs or has a write delayed past \
                 the timeout can corrupt the volume. Use a fence agent instead, or accept this risk by writing the \
                 device as trusted:{path}"
            ));
        }
        let timeout_s = self.timeout_s(bounds);
        if u64::from(timeout_s) < bounds.default_timeout().as_secs() {
            warnings.push(format!(
                "Watchdog {path}: a disk stall of {timeout_s} s with a write in flight resets this machine, even if \
                 no node evicts it."
            ));
        }
        warnings
    }
}

/// A watchdog that has passed a trial. It may or may not be armed.
#[derive(Debug)]
pub(in crate::linux) struct TestedWatchdog {
    choice: WatchdogChoice,
    timeout_s: u32,
    fires_within: Span,
    watchdog: Mutex<Option<Watchdog>>,
    /// The exit disarms the watchdog, so no write may outlive it.
    _veto: Veto,
}

impl TestedWatchdog {
    /// Arms and disarms the device once. The result is not armed.
    pub(super) fn try_out(choice: WatchdogChoice, bounds: TimeoutBounds) -> Result<Self, FenceError> {
        let timeout_s = choice.timeout_s(bounds);
        let mut tested =
            Self { choice, timeout_s, fires_within: Span(0), watchdog: Mutex::new(None), _veto: Veto::impose() };
        let watchdog = tested.arm()?;
        let granted_s = watchdog.timeout_s();
        tested.fires_within = Span::ms(watchdog.fires_within_ms().into());
        watchdog.disarm()?;
        if granted_s < timeout_s {
            let reason =
                format!("the device supports a timeout of {granted_s} s, not {timeout_s} s; set a lower timeout");
            return Err(tested.choice.with_path(&unusable(WATCHDOG, reason)));
        }
        Ok(tested)
    }

    fn arm(&self) -> Result<Watchdog, FenceError> {
        // Naming the device is the operator's consent; `warnings` states the risk.
        let armed = Watchdog::arm(&self.choice.timer.path, self.timeout_s, true);
        let armed = armed.and_then(|mut watchdog| watchdog.disarm_on_exit().map(|()| watchdog));
        armed.map_err(|error| self.choice.with_path(&error))
    }

    /// Whether `choice` leads to this device and timeout.
    pub(super) fn matches(&self, choice: &WatchdogChoice, bounds: TimeoutBounds) -> bool {
        self.choice.timer.path == choice.timer.path && self.timeout_s == choice.timeout_s(bounds)
    }

    /// The machine is reset at most this long after the last pet.
    pub(super) const fn fires_within(&self) -> Span {
        self.fires_within
    }

    /// Restarts the countdown, or arms the watchdog if it is not armed.
    pub(in crate::linux) fn pet(&self) -> Result<(), FenceError> {
        let mut armed = self.watchdog.lock();
        match &*armed {
            // A failed pet is safe for peers: the watchdog only fires sooner than they assume.
            Some(watchdog) => watchdog.pet().unwrap_or_else(|error| tracing::warn!("{error}")),
            None => *armed = Some(self.arm()?),
        }
        Ok(())
    }

    pub(in crate::linux) fn is_armed(&self) -> bool {
        self.watchdog.lock().is_some()
    }

    pub(in crate::linux) fn disarm(&self) -> Result<(), FenceError> {
        self.watchdog.lock().take().map_or(Ok(()), Watchdog::disarm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_timeout_outlasts_every_stall_that_evicts_no_node() {
        let choice = |timeout| WatchdogChoice { timer: "/dev/watchdog".parse().unwrap(), timeout };
        let timeout_s = |timeout, lease, dead_after| choice(timeout).timeout_s(TimeoutBounds::new(lease, dead_after));
        assert_eq!(timeout_s(None, Lease::DEFAULT, DeadAfter::DEFAULT), 90);
        assert_eq!(timeout_s(None, Lease::DEFAULT, DeadAfter::MAX), 315);
        assert_eq!(timeout_s(None, Lease::MAX, DeadAfter::DEFAULT), 255);
        assert_eq!(timeout_s(Some(Duration::from_secs(5)), Lease::MAX, DeadAfter::DEFAULT), 120);
    }
}

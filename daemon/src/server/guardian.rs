//! The entry point of the guardian process.

use super::MountRequest;
use super::driver::Signals;
use crate::error::status;
use crate::guardian::driver::GuardianDriver;
pub use crate::guardian::link::GUARD;

/// Guards the daemon that has started this process, until the volume is unmounted or the daemon is replaced. `request`
/// is the daemon's. Returns the exit status.
#[must_use]
pub fn run_as_guardian(request: &MountRequest) -> u8 {
    support::log::start(request.options.foreground);
    super::memory::protect();
    // A service manager signals all processes of a unit. The handlers outlive the listeners, and ignore the signals.
    let signals =
        tokio::runtime::Builder::new_current_thread().enable_io().build().and_then(|it| Signals::listen(&it).map(drop));
    let guarded = signals.and_then(|()| GuardianDriver::inherit(&request.spec, &request.target, &request.options));
    let Err(error) = guarded.map(GuardianDriver::run) else { return status::OK };
    tracing::error!(%error, "guardian process failed to initialise");
    status::SYSTEM
}

//! Starts a member with the clock, the sockets and the fencing methods of this host.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster::area::descriptor::HostProcess;
use support::proc;

use super::fence::{FenceSetup, FencingOptions, HostFencer};
use super::socket::Sockets;
use super::{address_space, clock, random};
use crate::fence::same_host::{SameHostFence, host_of};
use crate::runtime::member::{Client, Member, Settings};
use crate::runtime::platform::Platform;

/// How long a killed process may take to exit before its fencing counts as failed. It exceeds the time of a write on a
/// working disk.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const HANDLER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The platform of the process `host`. `setup` is present for a mount. [`HostFencer::maintain`] must follow the start
/// of the member.
pub(super) fn platform(
    host: HostProcess,
    settings: &Settings,
    fencing: FencingOptions,
    setup: Option<FenceSetup>,
) -> io::Result<(Platform, Arc<HostFencer>)> {
    let network = Arc::new(Sockets::bind(settings.port, settings.is_single_node)?);
    address_space::register(&host);
    let same_host = SameHostFence { own: host, executable: proc::link("self", "exe")?, timeout: EXIT_TIMEOUT };
    let fencer = Arc::new(HostFencer::new(settings.area.clone(), fencing, setup, settings.name.clone(), same_host));
    Ok((
        Platform { clock: clock::current(), network, fencer: Arc::<HostFencer>::clone(&fencer), seed: random() },
        fencer,
    ))
}

/// Reports a blocked event handler for as long as `member` exists. A task could not do that: every task that calls
/// the member may run the handler, and tokio does not move the task that a blocked worker has woken last.
pub(super) fn watch_handler(member: &Member) {
    let weak = member.downgrade();
    let watch = move || {
        loop {
            std::thread::sleep(HANDLER_CHECK_INTERVAL);
            let Some(member) = weak.upgrade() else { return };
            member.check_handler();
        }
    };
    if let Err(error) = std::thread::Builder::new().name("lunfs-watch".to_owned()).spawn(watch) {
        tracing::warn!(%error, "cannot start the thread that reports a blocked cluster event handler");
    }
}

impl Member {
    /// Begins to join. `client` gets `Joined`, or the reason for a delay. Call it within a tokio runtime that lasts as
    /// long as the member.
    ///
    /// # Errors
    /// No socket is available, or this process cannot be identified.
    pub fn join(settings: Settings, client: Arc<dyn Client>) -> io::Result<Self> {
        let (platform, fencer) = platform(host_of(std::process::id())?, &settings, FencingOptions::default(), None)?;
        let member = Self::start(settings, platform, client);
        watch_handler(&member);
        fencer.maintain(&member);
        tokio::spawn(member.clone().follow_keys());
        Ok(member)
    }
}

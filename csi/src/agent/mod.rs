//! The agent: the privileged process that manages the pool's mount on one node.
//!
//! It needs the host's PID namespace, and the host's `/dev`, `/run/lunfs` and state directory under their own paths.
//! Each of its three duties (mounting, fencing by taint, restarting pods) has a thread. Without a daemon, fencing runs
//! between two attempts to mount, each of which fails while a node is unfenced.

mod api;
mod config;
mod containers;
mod disk;
mod drain;
pub mod escape;
mod fencing;
mod format_lock;
mod host;
mod mounter;
mod policy;
mod record;
pub mod shutdown;
mod taint;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::signal::unix::{SignalKind, signal};

use self::api::Api;
pub use self::config::Config;
use self::containers::Restarter;
use self::fencing::TaintFencer;
use self::host::HostProgram;
use self::mounter::Mounter;

const INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// The content of the status file while the pool is mounted by a daemon of this release, or is not needed.
const READY: &str = "ready";

/// Runs until SIGTERM or SIGINT, and leaves the pool mounted.
///
/// # Errors
/// The pod lacks something that the agent needs.
pub fn run(config: Config) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let result = runtime.block_on(supervise(config));
    runtime.shutdown_background();
    result
}

async fn supervise(config: Config) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let api = Api::of_pod()?;
    let status_file = config.status_file.clone();
    write_status(&status_file, "the agent is mounting the pool or upgrading its daemon; see its log")?;
    let host = HostProgram::install(&config.state_dir)?;
    let mut duties = tokio::task::JoinSet::new();
    if config.fences_on_taint {
        let mut fencer = TaintFencer::new(config.clone(), api.clone(), host.clone());
        duties.spawn_blocking(|| repeat("fencing by taint", move || fencer.step()));
    }
    if config.restarts_containers {
        let mut restarter = Restarter::new(config.mount_point());
        duties.spawn_blocking(|| repeat("restarting containers", move || restarter.step()));
    }
    let mut mounter = Mounter::new(config, api, host);
    let mount = move || {
        let result = mounter.step();
        write_status(&status_file, &result.as_ref().map_or_else(|error| format!("{error:#}"), |()| READY.to_owned()))?;
        result
    };
    duties.spawn_blocking(|| repeat("mounting", mount));
    tokio::select! {
        Some(ended) = duties.join_next() => Ok(ended?),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

/// Runs `step` periodically and never returns. Logs each change of the outcome.
fn repeat(duty: &str, mut step: impl FnMut() -> anyhow::Result<()>) {
    let mut last = None;
    loop {
        let problem = step().err().map(|error| format!("{error:#}"));
        match &problem {
            _ if problem == last => {}
            Some(problem) => tracing::warn!(duty, "{problem}"),
            None => tracing::info!(duty, "the problem has ended"),
        }
        std::thread::sleep(if problem.is_some() { RETRY_INTERVAL } else { INTERVAL });
        last = problem;
    }
}

fn write_status(file: &Path, status: &str) -> anyhow::Result<()> {
    let new = file.with_added_extension("new");
    let written = std::fs::write(&new, status).and_then(|()| std::fs::rename(&new, file));
    written.with_context(|| format!("cannot write {}", file.display()))
}

/// The readiness probe.
///
/// # Errors
/// Why the pool is not ready on this node.
pub fn check_ready(status_file: &Path) -> anyhow::Result<()> {
    let status = std::fs::read_to_string(status_file);
    let status = status.with_context(|| format!("the agent has not started: {}", status_file.display()))?;
    ensure!(status == READY, status);
    Ok(())
}

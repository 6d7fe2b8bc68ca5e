//! The daemon's commands about services, with errors for the operator.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::bail;
use control::{Command, NodeState};
use mounts::client::Daemon;
use service::admin::{Overview, Plan};
use service::catalog::Rejection;
use service::edit::{Edit, Effect};

use crate::history;
use crate::output::escape;

/// After this time, a command says what it waits for.
pub(super) const NOTICE_AFTER: Duration = Duration::from_secs(5);

pub(super) fn fetch(daemon: &Daemon) -> anyhow::Result<Overview> {
    Ok(daemon.reply_to(Command::Services)?)
}

/// Stores `edit`, or only reviews it. It is refused while a failed node blocks the volume, because it would take effect
/// at some later time.
pub(crate) fn submit(daemon: &Daemon, edit: &Edit, dry_run: bool) -> anyhow::Result<Result<Plan, Rejection>> {
    let nodes = daemon.nodes()?.map(|nodes| nodes.nodes).unwrap_or_default();
    if let Some(node) = nodes.iter().find(|node| node.state == NodeState::Unfenced) {
        let name = escape(node.name.as_bytes());
        bail!("node {name} has failed and is not fenced, so nothing was changed; 'lunfs status' says what to do");
    }
    let outcome: Result<Plan, Rejection> = std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            if ended.recv_timeout(NOTICE_AFTER) == Err(RecvTimeoutError::Timeout) {
                let warning = if dry_run { "" } else { ". The change takes effect even if you interrupt this command" };
                eprintln!("lunfs: waiting for a service to stop or a node to reply; see 'lunfs status'{warning}");
            }
        });
        daemon.reply_to(Command::EditServices { edit: serde_json::json!(edit), dry_run })
    })?;
    let is_stored = match &outcome {
        Ok(plan) => !matches!(edit, Edit::Apply { .. }) || plan.effects.iter().any(|it| it.1 != Effect::Unchanged),
        Err(rejection) => rejection.reason.starts_with("the change is stored"),
    };
    if is_stored && !dry_run {
        history::record(daemon.mounted_on());
    }
    Ok(outcome)
}

//! `lunfs df`: space on mounted volumes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use control::{Space, Volume};
use mounts::client::Daemon;
use serde_json::Value;

use super::Run;
use crate::concurrently::concurrently;
use crate::output::{Format, Printer, Worded, escape, human_bytes};

/// How long a daemon may take to reply. It gives up on its peers and on the disk before that.
const DAEMON_MAX: Duration = Duration::from_secs(9);

/// Show the space usage and state of mounted volumes
///
/// While a failed node is not recovered or the disk does not respond, the figures are the last known ones, and marked as
/// stale. A volume whose daemon does not reply within 9 s has the state 'unknown', and the exit status is 1.
#[derive(Debug, Args)]
pub(crate) struct Df {
    /// Mount points or devices [default: all volumes mounted on this host]
    spec: Vec<PathBuf>,
    #[command(flatten)]
    format: Format,
}

impl Run for Df {
    fn run(self) -> anyhow::Result<ExitCode> {
        let daemons = match self.spec.is_empty() {
            true => Daemon::all(),
            false => self.spec.iter().map(|spec| Daemon::of(spec)).collect::<Result<_, _>>()?,
        };
        let replies = concurrently(daemons, |daemon| {
            let daemon = daemon.with_time_limit(DAEMON_MAX);
            (daemon.reply_to::<Space>(control::Command::Space), daemon.is_overdue(), daemon)
        });
        let mut spaces = Vec::new();
        let mut hung = Vec::new();
        for (reply, is_overdue, daemon) in replies {
            match reply {
                Ok(space) => spaces.push(space),
                Err(_) if is_overdue => hung.push([daemon.device(), daemon.mounted_on()].map(text)),
                // A daemon that is just exiting no longer has a mount to list.
                Err(_) if self.spec.is_empty() => {}
                Err(error) => return Err(error.into()),
            }
        }
        let mut out = Printer::new(self.format);
        let mut columns = vec![("size", 10), ("used", 10), ("free", 10), ("use", 5), ("inodes", 10), ("state", 10)];
        columns.extend([("label", 12), ("device", 24), ("mounted_on", 8)]);
        // In text, the mount point stays last.
        columns.extend(out.is_json().then_some(("stale", 0)));
        out.table("volumes", &columns)?;
        for Space { volume, is_stale, .. } in &spaces {
            let bytes = |blocks: u64| {
                let bytes = blocks.saturating_mul(volume.block_size_bytes.into());
                Worded(bytes, human_bytes(bytes))
            };
            let used = volume.blocks_total.saturating_sub(volume.blocks_free);
            let percent = used.saturating_mul(100).div_ceil(volume.blocks_total.max(1));
            out.row(&[
                &bytes(volume.blocks_total),
                &bytes(used),
                &bytes(volume.blocks_free),
                &Worded(percent, format!("{percent}%")),
                &volume.inodes_used,
                &state(volume),
                &escape(volume.label.as_bytes()),
                &text(&volume.device),
                &text(&volume.mounted_on),
                is_stale,
            ])?;
        }
        for [device, point] in &hung {
            let none = &Value::Null;
            out.row(&[none, none, none, none, none, &"unknown", none, device, point, &true])?;
        }
        out.end()?;
        for space in spaces.iter().filter(|space| space.is_stale) {
            let point = text(&space.volume.mounted_on);
            eprintln!("lunfs df: {point}: these are the last known figures; see 'lunfs status'");
        }
        let late = |[_, point]: &[String; 2]| anyhow!("{point}: the daemon does not respond; see 'lunfs status'");
        out.complete(hung.first().map(late).map_or(Ok(ExitCode::SUCCESS), Err))
    }
}

fn text(path: &Path) -> String {
    escape(path.as_os_str().as_encoded_bytes())
}

fn state(volume: &Volume) -> &'static str {
    match (volume.frozen, volume.read_only) {
        (true, _) => "frozen",
        (false, true) => "read-only",
        (false, false) => "writable",
    }
}

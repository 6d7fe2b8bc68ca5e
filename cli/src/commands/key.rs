//! `lunfs key`: rotates the cluster key.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use cluster::area::keys::KeyState;
use control::Command as Request;
use inspect::cluster_area;
use mounts::client::ResolvedSpec;
use node::admin::offline::{Access, open_raw};
use node::error::MountError;

use super::Run;
use crate::history;
use crate::output::{Format, Printer, escape};

/// Rotate the key with which the nodes authenticate each other
///
/// The key is stored on the volume, so every copy of the device contains it. Rotate it after a copy has left your control,
/// or after a machine has lost its access to the disk.
#[derive(Debug, Args)]
pub(crate) struct KeyCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show how often the key was changed, and whether the last change is complete
    Show(Volume),
    /// Replace the key on all nodes, without unmounting
    ///
    /// Run it on one node, or on an unmounted volume. When it succeeds, no node accepts the old key. If it fails or its
    /// node does, the cluster goes on and may accept both keys until the command is repeated.
    ///
    /// It is refused while a node runs lunfs 0.1.0. Afterwards that version still mounts the volume, but not together
    /// with later versions.
    Rotate(Volume),
    /// Return to the original key, so that nodes with lunfs 0.1.0 can join again
    ///
    /// Every copy that was ever made of the device contains that key.
    Reset(Volume),
}

#[derive(Debug, Args)]
struct Volume {
    /// Mount point or device
    spec: PathBuf,
    #[command(flatten)]
    format: Format,
}

impl Run for KeyCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        let (Action::Show(volume) | Action::Rotate(volume) | Action::Reset(volume)) = &self.action;
        let resolved = ResolvedSpec::find(&volume.spec)?;
        let name = || volume.spec.display().to_string();
        let device = match &resolved {
            ResolvedSpec::Mounted(daemon) => daemon.device(),
            ResolvedSpec::Device(device) => device.as_path(),
        };
        if !matches!(self.action, Action::Show(_)) {
            change(&resolved, device, matches!(self.action, Action::Reset(_))).with_context(name)?;
            history::record(&volume.spec);
        }
        let keys = read(device).with_context(name)?;
        let mut out = Printer::new(volume.format);
        out.field("rotations", keys.rotations())?;
        out.field("complete", !keys.is_rotating())?;
        out.field("original_key", keys.is_original())?;
        out.finish()
    }
}

fn read(path: &Path) -> anyhow::Result<KeyState> {
    let device = inspect::device::open(path)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(async { cluster_area::find(&device).await?.keys().await })?)
}

fn change(resolved: &ResolvedSpec, device: &Path, reset: bool) -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can run this command; use sudo");
    // A file that was named by mistake has no key, and keeps its mode.
    if read(device).is_ok() {
        block::private::restrict_image(device)?;
    }
    match resolved {
        ResolvedSpec::Mounted(daemon) => match daemon.call(Request::RotateKey { reset }) {
            Err(error) => bail!("{:#}. 'lunfs key show' tells whether a change is incomplete", anyhow!(error)),
            Ok(_) => Ok(()),
        },
        ResolvedSpec::Device(device) => match open_raw(device, Access::Change) {
            Err(MountError::InUseElsewhere { nodes }) => {
                bail!("the volume is mounted on {}; run the command there", escape(nodes.as_bytes()))
            }
            opened => Ok(opened?.0.rotate_key(reset)?),
        },
    }
}

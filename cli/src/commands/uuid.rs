//! `lunfs uuid`: shows or changes the UUID of a volume.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use fs_core::format::superblock::Superblock;
use inspect::access::{Busy, Target};
use mounts::client::ResolvedSpec;
use node::linux::fence::host_file;
use uuid::Uuid;

use super::Run;
use crate::history;
use crate::output::{Format, Printer};

/// Show or change the UUID of a volume
///
/// A snapshot or clone has the UUID and the cluster key of its original. A change replaces both and replays the journals,
/// so that the copy can be mounted beside the original. 'lunfs key' counts the new, random key as the original one. No
/// node may mount the device meanwhile. If the change is interrupted, run fsck.lunfs -y and repeat it.
///
/// The label and the fencing policy stay. Services are disabled until 'lunfs service enable'. Each host's fencing file
/// is named after the UUID, so a fence agent or watchdog has to be configured again. The original's nodes are listed as
/// failed until they mount the copy or 'lunfs forget' drops them.
#[derive(Debug, Args)]
pub(crate) struct UuidCommand {
    /// Mount point or device
    spec: PathBuf,
    /// New UUID, or "random"
    #[arg(value_parser = new_uuid)]
    new: Option<Uuid>,
    /// Confirm that the device is a copy of a mounted volume, and that the nodes which it lists use only the original
    #[arg(long, requires = "new")]
    snapshot: bool,
    #[command(flatten)]
    format: Format,
}

fn new_uuid(text: &str) -> Result<Uuid, String> {
    // The words of tune2fs(8) and xfs_admin(8).
    if ["random", "generate"].contains(&text) {
        return Ok(Uuid::new_v4());
    }
    super::mkfs::volume_uuid(text).map_err(|expected| format!("{expected}, and so does the word random"))
}

impl Run for UuidCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        let device = match ResolvedSpec::find(&self.spec)? {
            ResolvedSpec::Mounted(daemon) => daemon.device().to_owned(),
            ResolvedSpec::Device(device) => device,
        };
        let old = superblock(&device)?.uuid;
        if let Some(new) = self.new {
            let name = self.spec.display();
            ensure!(self.spec.exists(), "{name} may be the original or a copy; name the device by its path");
            change(&device, new, self.snapshot).map_err(explain).with_context(|| name.to_string())?;
            history::record(&device);
            let [from, to] = [old, new.into_bytes()].map(host_file::path_of);
            if from.exists() && !to.exists() {
                eprintln!(
                    "lunfs uuid: warning: this volume's fencing file is now {}, not {}",
                    to.display(),
                    from.display()
                );
            }
        }
        let mut out = Printer::new(self.format);
        out.field("uuid", self.new.unwrap_or(Uuid::from_bytes(old)).to_string())?;
        out.finish()
    }
}

fn superblock(path: &Path) -> anyhow::Result<Superblock> {
    let device = inspect::device::open(path)?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    runtime.block_on(fs_core::mount::read_superblock(&*device)).map_err(|error| super::label::on_device(path, error))
}

fn change(device: &Path, uuid: Uuid, is_copy: bool) -> anyhow::Result<()> {
    let target = Target::inspect(device, false)?;
    ensure!(!target.is_kernel_cluster(), "kernel GFS2 may have the volume mounted; use tunegfs2 -U");
    target.user().map_or(Ok(()), Err)?;
    let mut target = target.claim()?;
    let access = target.watch(is_copy)?;
    let volume = fsck::Volume::open(Arc::clone(&access.device), &())?;
    if let Some(reason) = volume.reason_to_keep_uuid() {
        bail!("{reason}; run fsck.lunfs first");
    }
    let plan = volume.plan_uuid(uuid.into_bytes())?;
    access.verify()?;
    block::private::restrict_image(device)?;
    plan.commit(None, &()).context("the change is incomplete; run fsck.lunfs -y and repeat it")
}

fn explain(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(Busy::Unfenced(nodes)) => anyhow!(
            "{nodes} did not unmount the volume. If this device is a copy that no node uses, add --snapshot; \
             otherwise see 'lunfs evict'"
        ),
        Some(busy) => anyhow!("{busy}; unmount the volume on every node first"),
        None => error,
    }
}

//! `lunfs label`: shows or changes the label of a volume, mounted or not.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use block::OpenOptions;
use clap::Args;
use control::Command as Request;
use daemon::server::foreign;
use fs_core::error::FsError;
use fs_core::ops::label;
use mounts::client::ResolvedSpec;
use node::admin::offline::{Access, open_raw};

use super::Run;
use crate::history;
use crate::output::{Format, Printer, escape};
use crate::waiting::explain_waits;

/// Show or change the label of a volume
///
/// The label is used by LABEL= in fstab and by blkid(8). It can be changed while the volume is mounted.
#[derive(Debug, Args)]
pub(crate) struct Label {
    /// Mount point or device
    spec: PathBuf,
    /// New label, at most 63 bytes; "" removes the label
    new: Option<String>,
    #[command(flatten)]
    format: Format,
}

impl Run for Label {
    fn run(self) -> anyhow::Result<ExitCode> {
        explain_waits(&self.spec);
        if let Some(new) = &self.new {
            label::check(new.as_bytes())?;
        }
        let resolved = ResolvedSpec::find(&self.spec)?;
        // A spec such as LABEL=old no longer names the volume afterwards.
        let changed = self.new.is_some().then(|| match &resolved {
            ResolvedSpec::Mounted(daemon) => daemon.mounted_on().to_owned(),
            ResolvedSpec::Device(path) => path.clone(),
        });
        let current = match (resolved, self.new) {
            (ResolvedSpec::Mounted(daemon), None) => daemon.volume()?.label,
            (ResolvedSpec::Mounted(daemon), Some(label)) => {
                let request = Request::Label { label: label.clone() };
                daemon.call(request).with_context(|| self.spec.display().to_string())?;
                label
            }
            (ResolvedSpec::Device(path), None) => {
                let device = block::open(&path, OpenOptions { read_only: true, io_uring: false })?;
                runtime()?.block_on(label::of_device(&*device)).map_err(|error| on_device(&path, error))?
            }
            (ResolvedSpec::Device(path), Some(new)) => {
                let (_claim, device) = open_raw(&path, Access::Change)?;
                let set = runtime()?.block_on(label::set_on_device(&*device, new.as_bytes()));
                set.map_err(|error| on_device(&path, error))?;
                new
            }
        };
        changed.as_deref().into_iter().for_each(history::record);
        let mut out = Printer::new(self.format);
        out.field("label", escape(current.as_bytes()))?;
        out.finish()
    }
}

/// Adds the device's path to `error`, or describes the device's content if it holds no volume.
pub(super) fn on_device(path: &Path, error: FsError) -> anyhow::Error {
    match foreign(path, &error) {
        Some(foreign) => foreign.into(),
        None => anyhow::Error::new(error).context(path.display().to_string()),
    }
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().build()
}

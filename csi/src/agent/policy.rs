//! Applies the chart's fencing settings to the host and the volume, at the start and whenever the Secret changes.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Context;

use super::config::Config;
use super::host::HostProgram;

#[derive(Default)]
pub(super) struct FencingSetup {
    /// The content of the fence agent's file when the settings were last applied.
    applied: Option<Vec<u8>>,
}

impl FencingSetup {
    /// Runs `lunfs fence set` unless the settings are already applied. `pool` is the mount point or the device.
    pub(super) fn apply(&mut self, config: &Config, host: &HostProgram, pool: &Path) -> anyhow::Result<()> {
        let secret = config.fence_agent_file.as_ref().map(fs::read).transpose();
        let secret = secret.context("cannot read the key agent.toml of the fence agent's Secret")?;
        let content = secret.clone().unwrap_or_default();
        if secret.is_none() && config.fence_methods.is_empty() || self.applied.as_ref() == Some(&content) {
            return Ok(());
        }
        let session = host.session()?;
        let copy = config.state_dir.join("agent.toml");
        let mut arguments: Vec<OsString> = vec!["set".into(), pool.into()];
        arguments.extend(config.fence_methods.iter().map(OsString::from));
        if secret.is_some() {
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&copy)?.write_all(&content)?;
            arguments.push([OsStr::new("agent="), copy.as_ref()].into_iter().collect());
        }
        let result = session.run("fence", &Vec::from_iter(arguments.iter().map(OsString::as_os_str)));
        fs::remove_file(copy).ok();
        result.map(|()| self.applied = Some(content))
    }
}

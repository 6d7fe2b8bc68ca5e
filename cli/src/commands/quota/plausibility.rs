//! Notices usage that the quotas have not counted, by comparing their sum with the space in use.

use std::path::Path;

use control::{Command, Journals};
use fs_core::quota::QuotaKind;
use mounts::client::Daemon;

use super::source::Source;
use crate::output::escape;

/// The space that the per-node system files take for each journal.
const PER_NODE_BYTES: u64 = 1 << 20;
/// The other system files, and changes that peers have yet to publish, may take this much and 2 % of the used space.
const TOLERANCE_BYTES: u64 = 16 << 20;

pub(super) fn warn(source: &Source, spec: &Path) {
    if let Ok(Some(warning)) = compare(source, spec) {
        eprintln!("lunfs quota: warning: {warning}");
    }
}

fn compare(source: &Source, spec: &Path) -> anyhow::Result<Option<String>> {
    let Some(daemon) = Daemon::of(spec)
        .ok()
        .filter(|_| source.mode().is_some_and(|mode| mode.accounts()) && rustix::process::geteuid().is_root())
    else {
        return Ok(None);
    };
    let journals: Journals = serde_json::from_value(daemon.call(Command::Journals { add: 0 })?)?;
    let volume = daemon.volume()?;
    let mut counted = 0_u64;
    source.each(QuotaKind::User, &mut |quota| {
        counted = counted.saturating_add(quota.used_blocks.saturating_mul(source.block_bytes()));
        Ok(())
    })?;
    let used = volume.blocks_total.saturating_sub(volume.blocks_free).saturating_mul(source.block_bytes());
    let of_files = used.saturating_sub((journals.journal_bytes + PER_NODE_BYTES) * u64::from(journals.journals));
    Ok((of_files.abs_diff(counted) > TOLERANCE_BYTES + used / 50).then(|| {
        format!(
            "the quotas count {} MiB, but files take about {} MiB. Unless other nodes have just written the \
             difference, the volume was used without quotas, and limits will not hold. Run: \
             lunfs quota {} check --repair",
            counted >> 20,
            of_files >> 20,
            escape(volume.mounted_on.as_os_str().as_encoded_bytes())
        )
    }))
}

//! `lunfs quota export`: prints the limits as a shell script, because a backup of the files does not contain them.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::ensure;
use fs_core::quota::QuotaKind;
use fuse_mount::offline::Access;

use super::source::Source;
use super::{directories, kind_name};

const START: &str = r#"#!/bin/sh
# Sets the quota limits of a lunfs volume. Restore the directories first.
cd -- "${1:?usage: sh FILE MOUNTPOINT}" || exit
status=0
limit() { lunfs quota . set "$@" >/dev/null || status=1; }
"#;

pub(super) fn run(spec: &Path) -> anyhow::Result<ExitCode> {
    let source = Source::open(spec, Access::Look)?;
    let sees_all = source.mode().is_none() || rustix::process::geteuid().is_root();
    ensure!(sees_all, "permission denied: only root can list all quotas");
    let mut script = START.as_bytes().to_vec();
    let mut add = |subject: &[u8], limit: u64, warn: u64| {
        if (limit, warn) != (0, 0) {
            script.extend([b"limit ", subject, format!(" --limit {limit} --warn {warn}\n").as_bytes()].concat());
        }
    };
    let bytes = |blocks: u64| blocks.saturating_mul(source.block_bytes());
    for kind in [QuotaKind::User, QuotaKind::Group] {
        source.each(kind, &mut |quota| {
            let subject = format!("--{} {}", kind_name(kind), quota.id.id);
            add(subject.as_bytes(), bytes(quota.limit_blocks), bytes(quota.warn_blocks));
            Ok(())
        })?;
    }
    for (quota, path) in directories::with_paths(&source)? {
        let path = Path::new(".").join(path.strip_prefix("/").unwrap_or(&path));
        let word = shlex::bytes::try_quote(path.as_os_str().as_encoded_bytes())?;
        add(&[b"--dir ", &*word].concat(), quota.limit_bytes, quota.warn_bytes);
    }
    source.close()?;
    // Nothing is printed after an error, so that no incomplete script is mistaken for a backup.
    io::stdout().write_all(&[&script[..], b"exit $status\n"].concat())?;
    Ok(ExitCode::SUCCESS)
}

//! `lunfs quota export`: prints the limits as a shell script, because a backup of the files does not contain them.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::ensure;
use fs_core::quota::QuotaKind;
use node::admin::offline::Access;

use super::source::Source;
use super::{directories, kind_name};
use crate::output::escape;

/// The first command tests the line end within its quotes. No comment precedes it, not even `#!`: with bare CR line ends
/// a comment extends to the end of the file, and the script would succeed without setting a limit.
const START: &str = r#"case '
' in *"$(printf '\r')"*) echo "$0: has CR line ends; convert them to LF" >&2; exit 1; esac # Keep this command first.
# Sets the quota limits of a lunfs volume. Restore the directories first, and run: sh FILE MOUNTPOINT
cd -- "${1:?usage: sh FILE MOUNTPOINT}" || exit
status=0
limit() { lunfs quota . set "$@" >/dev/null || status=1; }
"#;

pub(super) fn run(spec: &Path) -> anyhow::Result<ExitCode> {
    let source = Source::open(spec, Access::Read)?;
    let sees_all = source.mode().is_none() || rustix::process::geteuid().is_root();
    ensure!(sees_all, "permission denied: only root can list all quotas");
    let mut script = START.to_owned();
    let mut add = |subject: &str, limit: u64, warn: u64| {
        if (limit, warn) != (0, 0) {
            script += &format!("limit {subject} --limit {limit} --warn {warn}\n");
        }
    };
    let bytes = |blocks: u64| blocks.saturating_mul(source.block_bytes());
    for kind in [QuotaKind::User, QuotaKind::Group] {
        source.each(kind, &mut |quota| {
            let subject = format!("--{} {}", kind_name(kind), quota.id.id);
            add(&subject, bytes(quota.limit_blocks), bytes(quota.warn_blocks));
            Ok(())
        })?;
    }
    for (quota, path) in directories::with_paths(&source)? {
        let path = Path::new(".").join(path.strip_prefix("/").unwrap_or(&path));
        add(&format!("--dir {}", directory_word(&path)?), quota.limit_bytes, quota.warn_bytes);
    }
    source.close()?;
    // Nothing is printed after an error, so that no incomplete script is mistaken for a backup.
    writeln!(io::stdout(), "{script}exit $status")?;
    Ok(ExitCode::SUCCESS)
}

/// The path of a directory as one word for sh(1). It has only printable characters, because any user can choose a name.
fn directory_word(path: &Path) -> anyhow::Result<String> {
    let bytes = path.as_os_str().as_encoded_bytes();
    let shown = escape(bytes);
    if shown.as_bytes() == bytes {
        return Ok(shlex::try_quote(&shown)?.into_owned());
    }
    let encode = |&byte: &u8| match byte {
        plain if plain.is_ascii_alphanumeric() || b"/._- ".contains(&plain) => char::from(plain).to_string(),
        _ => format!("\\{byte:03o}"),
    };
    // Not every sh has $'...'. The last slash keeps the shell from removing a line break at the end of the name.
    Ok(format!("\"$(printf '{}/')\"", bytes.iter().map(encode).collect::<String>()))
}

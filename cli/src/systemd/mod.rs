//! Mounts a volume from fstab under systemd, also if its disk is late.
//!
//! A mount is not tied to its disk ([`mounts::fstab::DEVICES`]), so systemd stops nothing during an outage.

mod generator;
pub(crate) mod scrub_timer;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use mounts::fstab::{self, Line};
use support::proc;

pub(crate) use self::generator::script;

/// The arguments with which systemd runs this program. They are no interface for users.
const GENERATE: &str = "--generate-units";
const DISK_APPEARED: &str = "--disk-appeared";

/// Does what systemd asks for. `None`: the `arguments` are those of a command.
pub(crate) fn run(arguments: &[OsString]) -> Option<ExitCode> {
    let result = match arguments {
        [_, action, directory] if action == GENERATE => generator::run(directory.as_ref()),
        [_, action, mount] if action == DISK_APPEARED => {
            service::start_late_units(&format!("{}.mount", mount.display())).map_err(anyhow::Error::msg)
        }
        _ => return None,
    };
    Some(result.inspect_err(|error| eprintln!("lunfs: {error:#}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

/// A path as one word of a command line in a unit.
fn quoted(path: &Path) -> String {
    format!("\"{}\"", path.display().to_string().replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%"))
}

/// The name that systemd gives the unit of a path, without its suffix.
fn unit_stem(path: &Path) -> String {
    let path: PathBuf = path.components().collect();
    let path = path.strip_prefix("/").unwrap_or(&path).as_os_str().as_encoded_bytes();
    let escape = |(index, byte): (usize, &u8)| match byte {
        b'/' => "-".to_owned(),
        b'.' if index > 0 => ".".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b":_".contains(byte) => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    if path.is_empty() { "-".to_owned() } else { path.iter().enumerate().map(escape).collect() }
}

/// As in systemd, the unit of a mount point is named after its path without links.
fn mount_stem(line: &Line) -> String {
    // The mount point itself may be a mount that does not reply.
    let target = Path::new(&line.target);
    let parent = target.parent().and_then(|parent| parent.canonicalize().ok());
    let path = parent.zip(target.file_name()).map_or_else(|| target.to_owned(), |(parent, name)| parent.join(name));
    let mounts = mounts::mountinfo::read().unwrap_or_default();
    let is_mounted = mounts.iter().any(|mount| mount.point == path);
    unit_stem(&if is_mounted { path } else { path.canonicalize().unwrap_or(path) })
}

/// Whether systemd unmounts a shared volume because its disk is missing, as it does with a mount of 0.4.0 or earlier.
pub(crate) fn is_stopping_with_disk(target: &Path) -> bool {
    let is_shared = |line: &Line| mount_stem(line) == unit_stem(target) && !line.is_single();
    let groups = proc::text("self", "cgroup").unwrap_or_default();
    let unit = groups.lines().filter_map(|line| line.rsplit('/').next()).find(|unit| unit.ends_with(".mount"));
    unit.is_some_and(service::is_stopping_with_disk) && fstab::lines().is_ok_and(|lines| lines.iter().any(is_shared))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_escaped_as_systemd_escapes_them() {
        for (path, stem) in [
            ("/", "-"),
            ("//srv/my data/", r"srv-my\x20data"),
            ("/.a/b.c_d:e", r"\x2ea-b.c_d:e"),
            (r"/dev/disk/by-label/ä\x20%", r"dev-disk-by\x2dlabel-\xc3\xa4\x5cx20\x25"),
        ] {
            assert_eq!(unit_stem(Path::new(path)), stem);
        }
    }
}

//! Makes umount(8) call the lunfs helper, through an entry in libmount's table of user options (utab).
//!
//! umount(8) first asks the kernel for the filesystem type, gets `fuse` without the subtype, and so does not search for
//! the lunfs helper. It examines the mount further if utab has a line for the mount point, in which `uhelper=` names
//! the program that unmounts. `mount --fake` writes such a line for an existing mount.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};

use mounts::mountinfo::FsType;

const TABLE: &str = "/run/mount/utab";

/// The option of a mount that needs the network.
pub(crate) const NETDEV: &str = "_netdev";

/// Adds the mount to utab, with those of its `options` that belong there: `_netdev`, for `umount -a -O`, and those that
/// begin with `x-`. mount(8) leaves that to its helpers, and displays these options from utab. Errors are ignored:
/// without the entry, only these options are missing and umount(8) does not wait for the daemon.
pub(crate) fn enter(kind: FsType, device: &Path, target: &Path, options: &[String]) {
    if lines_of(target).is_empty() {
        let mut entry = "uhelper=lunfs".to_owned();
        for option in options.iter().filter(|option| *option == NETDEV || option.starts_with("x-")) {
            entry.push(',');
            entry.push_str(option);
        }
        // `-c` keeps the device's name as given. The entry counts only with the name that the kernel shows.
        let arguments = ["-i", "-f", "-c", "-t", kind.name(), "-o", &entry].map(OsStr::new);
        run("mount", arguments.into_iter().chain([device.as_os_str(), target.as_os_str()]));
    }
}

/// Removes the entry if it still exists. If umount(8) tries that later, it finds nothing to do.
pub(crate) fn leave(device: &Path, target: &Path) {
    let lines = lines_of(target);
    // Another filesystem may have been mounted there meanwhile.
    if !lines.is_empty() && lines.iter().all(|line| has_field(line, "SRC=", device)) {
        run("umount", ["-i", "--fake"].map(OsStr::new).into_iter().chain([target.as_os_str()]));
    }
}

fn run<'a>(program: &str, arguments: impl Iterator<Item = &'a OsStr>) {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    match command.status() {
        Ok(status) if status.success() => {}
        Ok(status) => tracing::debug!(%status, program, "cannot update /run/mount/utab"),
        Err(error) => tracing::debug!(%error, program, "cannot update /run/mount/utab"),
    }
}

fn lines_of(target: &Path) -> Vec<String> {
    let table = std::fs::read_to_string(TABLE).unwrap_or_default();
    table.lines().filter(|line| has_field(line, "TARGET=", target)).map(str::to_owned).collect()
}

/// Whether `field` of a line has the value `path`. Paths that the table escapes are not recognised; their lines stay
/// until the next boot.
fn has_field(line: &str, field: &str, path: &Path) -> bool {
    line.split(' ').any(|found| found.strip_prefix(field).is_some_and(|found| Path::new(found) == path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_recognised_by_its_fields() {
        let line = "ID=3 SRC=/dev/b TARGET=/mnt/b ROOT=/ OPTS=uhelper=lunfs";
        assert!(has_field(line, "SRC=", Path::new("/dev/b")) && has_field(line, "TARGET=", Path::new("/mnt/b")));
        assert!(!has_field(line, "SRC=", Path::new("/dev")) && !has_field(line, "TARGET=", Path::new("/dev/b")));
    }
}

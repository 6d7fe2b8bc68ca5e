//! Lists the lines of fstab.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

const SYSTEM_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
/// The path of the systemd generator below the prefix of an installation.
pub const GENERATOR: &str = "lib/systemd/system-generators/lunfs";

/// A link to /dev. systemd stops a mount, its bind mounts and their dependents when a source below /dev disappears or
/// gets another label, and programs then write into the empty directories. It ties no mount to a path through this link.
pub(crate) const DEVICES: &str = "/run/lunfs/dev";

/// Whether systemd manages this machine.
#[must_use]
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether systemd finds the generator.
#[must_use]
pub fn has_generator() -> bool {
    ["/usr", "/usr/local"].iter().any(|prefix| Path::new(prefix).join(GENERATOR).exists())
}

/// One line of fstab.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Line {
    /// A path, or a tag such as `LABEL=`.
    pub source: String,
    /// The mount point.
    pub target: String,
    /// The type of the filesystem.
    pub kind: String,
    /// Separated by commas.
    pub options: String,
}

impl Line {
    /// Whether the line has this option, with or without a value.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.options.split(',').any(|option| option == name || option.split_once('=').is_some_and(|it| it.0 == name))
    }

    /// Whether mount(8) calls lunfs for it.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        ["lunfs", "fuse.lunfs"].contains(&self.kind.as_str())
    }

    /// Whether it mounts in single-node mode.
    #[must_use]
    pub fn is_single(&self) -> bool {
        self.has("single") || self.has("lockproto=lock_nolock")
    }

    /// The path below /dev that exists while the disk is attached. `None` for an image file.
    #[must_use]
    pub fn disk(&self) -> Option<PathBuf> {
        let path = crate::spec::link_of(&self.source).unwrap_or_else(|| self.source.clone().into());
        path.starts_with("/dev").then_some(path)
    }
}

/// The path of `device` through [`DEVICES`]. `None` for an image file.
#[must_use]
pub fn untied(device: &Path) -> Option<PathBuf> {
    Some(Path::new(DEVICES).join(device.strip_prefix("/dev").ok()?))
}

/// The source that the mount table is to show for a shared mount of `device`.
#[must_use]
pub fn source_of(device: &Path) -> PathBuf {
    let name = link_to(device).unwrap_or_else(|| device.to_owned());
    let has_link = || {
        // Another mount may have made the link.
        std::fs::create_dir_all("/run/lunfs").and_then(|()| std::os::unix::fs::symlink("/dev", DEVICES)).ok();
        Path::new(DEVICES).exists()
    };
    untied(&name).filter(|_| has_systemd() && has_link()).unwrap_or(name)
}

/// The link by which the line of a shared volume names `device`. It stays valid if the disk returns under another name.
#[must_use]
pub fn link_to(device: &Path) -> Option<PathBuf> {
    let lines = device.starts_with("/dev").then(lines)?.ok()?;
    let mut disks = lines.iter().filter(|line| !line.is_single()).filter_map(Line::disk);
    disks.find(|disk| disk.canonicalize().is_ok_and(|target| target == device))
}

/// Looks for a line of lunfs that a bare CR joins to another. libmount ends a line only at LF, so it skips such a line,
/// and does so silently after a comment.
///
/// # Errors
/// A message for the operator.
pub fn check_line_ends() -> Result<(), String> {
    // findmnt(8) and mount(8) obey the same variable.
    let path = PathBuf::from(std::env::var_os("LIBMOUNT_FSTAB").unwrap_or_else(|| "/etc/fstab".into()));
    let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap_or_default()).into_owned();
    match text.lines().position(|line| line.trim_end().contains('\r') && line.contains("lunfs")) {
        Some(index) => Err(format!(
            "{}: line {} has CR line ends, so mount and systemd skip the entries in it",
            path.display(),
            index + 1
        )),
        None => Ok(()),
    }
}

/// The lines whose type is lunfs.
///
/// # Errors
/// findmnt(8) cannot be run.
pub fn lines() -> io::Result<Vec<Line>> {
    Ok(all_lines()?.into_iter().filter(Line::is_ours).collect())
}

/// The lines of all types. Invalid UTF-8 is replaced.
///
/// # Errors
/// findmnt(8) cannot be run.
pub fn all_lines() -> io::Result<Vec<Line>> {
    let columns = ["--output", "SOURCE,TARGET,FSTYPE,OPTIONS"];
    // The caller's PATH may lead into a mount that waits for the caller.
    let mut findmnt = Command::new("findmnt");
    let listed = findmnt.env("PATH", SYSTEM_PATH).args(["--fstab", "--json", "--list"]).args(columns).output()?;
    let listed: Value = serde_json::from_str(&String::from_utf8_lossy(&listed.stdout)).unwrap_or_default();
    let parse = |line: &Value| {
        let column = |name| line.get(name).and_then(Value::as_str).map(str::to_owned);
        Some(Line {
            source: column("source")?,
            target: column("target")?,
            kind: column("fstype").unwrap_or_default(),
            options: column("options").unwrap_or_default(),
        })
    };
    Ok(listed.get("filesystems").and_then(Value::as_array).into_iter().flatten().filter_map(parse).collect())
}

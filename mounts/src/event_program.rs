//! Checks whether the host's event program can run. The daemon does so before each event, and the status does so in
//! order to report a mistake before an alert is lost.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use control::symptoms::EventProgram;

use crate::mountinfo;

/// The kernel reads this much of a script to find its interpreter.
const FIRST_LINE_BYTES: u64 = 256;
/// The kernel's limit on the symbolic links in one path.
const LINKS_MAX: usize = 40;

/// Why alerts are lost.
#[derive(Debug)]
pub enum Problem {
    CannotRun(io::Error),
    /// It has not been changed since this failure.
    HasFailed(String),
}

/// Returns the program's canonical path, if it can be executed, and no user but root and no other node can change it.
///
/// # Errors
/// The cause and the remedy, as a message for the operator.
pub fn runnable(path: &Path) -> io::Result<PathBuf> {
    let program = resolve(path)?;
    for part in program.ancestors().chain(path.parent()) {
        let metadata = std::fs::metadata(part)?;
        // In a sticky directory further up, other users cannot replace root's entries.
        let is_sticky = metadata.is_dir() && metadata.mode() & 0o1000 != 0;
        let is_protected = is_sticky && Some(part) != path.parent() && Some(part) != program.parent();
        if metadata.uid() != 0 || metadata.mode() & 0o022 != 0 && !is_protected {
            let part = part.display();
            return Err(io::Error::other(format!(
                "users other than root can change {part}; make root the owner and run chmod go-w"
            )));
        }
    }
    let metadata = program.metadata()?;
    if !metadata.is_file() || metadata.mode() & 0o111 == 0 {
        return Err(io::Error::other("it is not an executable file; run chmod +x on it"));
    }
    let mut start = Vec::new();
    File::open(&program)?.take(FIRST_LINE_BYTES).read_to_end(&mut start)?;
    flaw_in(&start).map_or(Ok(program), |flaw| Err(io::Error::other(flaw)))
}

/// As [`Path::canonicalize`], but fails instead of entering a lunfs volume, which may be blocked.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let mounts = mountinfo::read()?;
    let mut path = path.to_owned();
    'links: for _ in 0..LINKS_MAX {
        let mut resolved = PathBuf::new();
        let mut rest = path.components();
        while let Some(name) = rest.next() {
            if name == Component::ParentDir {
                resolved.pop();
                continue;
            }
            resolved.push(name);
            if mounts.iter().any(|mount| mount.is_ours() && mount.point == resolved) {
                return Err(io::Error::other("it is on a lunfs volume; copy it to this host"));
            }
            if resolved.symlink_metadata()?.is_symlink() {
                path = resolved.with_file_name(resolved.read_link()?).components().chain(rest).collect();
                continue 'links;
            }
        }
        return Ok(resolved);
    }
    Err(rustix::io::Errno::LOOP.into())
}

/// Why the kernel would not execute a file that starts with these bytes.
fn flaw_in(start: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(start);
    let first_line = text.split('\n').next().unwrap_or_default();
    match first_line.strip_prefix("#!") {
        Some(line) if line.ends_with('\r') => Some("its lines end with CRLF; convert it with dos2unix".to_owned()),
        Some(line) => {
            let interpreter = line.split_ascii_whitespace().next().unwrap_or_default();
            (!Path::new(interpreter).is_file()).then(|| format!("its interpreter '{interpreter}' does not exist"))
        }
        None if start.starts_with(b"\x7fELF") => None,
        None => Some("it does not start with a line such as #!/bin/sh".to_owned()),
    }
}

/// `None` also if the host has no event program.
#[must_use]
pub fn problem(program: &EventProgram) -> Option<Problem> {
    match runnable(&program.path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !program.path.is_symlink() => None,
        // Only root needs to be able to read it.
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Some(Problem::CannotRun(error)),
        _ => {
            let (failed_at, cause) = program.failure.as_ref()?;
            let metadata = program.path.metadata().ok()?;
            let since_1970 = Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec().try_into().ok()?);
            (SystemTime::UNIX_EPOCH.checked_add(since_1970)? < *failed_at).then(|| Problem::HasFailed(cause.clone()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_resolve_as_the_kernel_resolves_them() {
        for path in ["/bin/sh", "/proc/self/../self/exe", "/usr/../etc/./passwd", "/nowhere/x"].map(Path::new) {
            assert_eq!(resolve(path).ok(), path.canonicalize().ok(), "{}", path.display());
        }
    }

    #[test]
    fn a_script_needs_an_interpreter_that_exists() {
        for start in ["#!/bin/sh\n", "#! /bin/sh -e\necho\r\n", "#!/bin/sh", "\x7fELF\r\n"] {
            assert_eq!(flaw_in(start.as_bytes()), None, "{start}");
        }
        for (start, flaw) in [
            ("#!/bin/sh\r\n", "CRLF"),
            ("#!/bin/nosuch -e\n", "'/bin/nosuch'"),
            ("#!\n", "interpreter"),
            ("\u{feff}#!/bin/sh\n", "does not start"),
            ("", "does not start"),
        ] {
            assert!(flaw_in(start.as_bytes()).unwrap().contains(flaw), "{start}");
        }
    }
}

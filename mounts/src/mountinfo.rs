//! Reads the mount table from /proc/self/mountinfo.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use rustix::fs::{AtFlags, CWD, StatxFlags};
use support::proc;

use crate::fstab::DEVICES;
use crate::registry::Record;

/// The device number of a mounted filesystem, which `stat` reports as `st_dev` of its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FsId {
    /// Major number.
    pub major: u32,
    /// Minor number.
    pub minor: u32,
}

impl FsId {
    /// Parses `MAJOR:MINOR`.
    pub fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once(':')?;
        Some(Self { major: major.parse().ok()?, minor: minor.parse().ok()? })
    }
}

impl fmt::Display for FsId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.major, self.minor)
    }
}

/// The filesystem type with which a volume is mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FsType {
    /// The kernel does not open the device.
    Fuse,
    /// The kernel holds the device exclusively, passes syncfs(2) on, and umount(2) waits for the daemon.
    FuseBlk,
}

impl FsType {
    /// Type and subtype. umount(8) looks for a helper of this name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Fuse => "fuse.lunfs",
            Self::FuseBlk => "fuseblk.lunfs",
        }
    }
}

/// One mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The kernel's number of this mount. It stays when the mount is moved.
    pub id: u32,
    /// The device number of the filesystem.
    pub fs: FsId,
    /// The directory of the filesystem that it shows.
    pub root: PathBuf,
    /// The mount point.
    pub point: PathBuf,
    /// Type with its subtype.
    pub kind: String,
    /// The source, such as a device or image. For a lunfs mount of a link to a device, this is the daemon's device.
    pub source: PathBuf,
    /// Options of this mount.
    pub options: String,
    /// Options of the filesystem, the same for all its mounts.
    pub fs_options: String,
}

impl Mount {
    /// Whether the superblock is read-only, which prevents changes through all its mounts.
    #[must_use]
    pub fn is_fs_read_only(&self) -> bool {
        has_option(&self.fs_options, "ro")
    }

    /// Whether this mount, as opposed to its filesystem, has the option `flag`.
    #[must_use]
    pub fn has_flag(&self, flag: &str) -> bool {
        has_option(&self.options, flag)
    }

    /// Whether this is a lunfs mount, with or without a running daemon.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        [FsType::Fuse, FsType::FuseBlk].iter().any(|kind| self.kind == kind.name())
    }
}

fn has_option(list: &str, option: &str) -> bool {
    list.split(',').any(|found| found == option)
}

/// All mounts that this process sees, in the order in which they cover each other.
///
/// # Errors
/// When /proc is not there.
pub fn read() -> io::Result<Vec<Mount>> {
    of_process("self")
}

/// The mounts that another process sees.
///
/// # Errors
/// When it has exited.
pub fn of_process(process: impl fmt::Display) -> io::Result<Vec<Mount>> {
    Ok(parse(&proc::bytes(process, "mountinfo")?))
}

/// Whether the filesystem is mounted in the namespace of any process whose mount table is readable.
#[must_use]
pub fn is_in_any_namespace(fs: FsId) -> bool {
    proc::pids().into_iter().flatten().flat_map(of_process).flatten().any(|mount| mount.fs == fs)
}

/// The mount that is visible at `point`.
#[must_use]
pub fn at<'a>(mounts: &'a [Mount], point: &Path) -> Option<&'a Mount> {
    mounts.iter().rev().find(|mount| mount.point == point)
}

/// The mount that this process sees at `point`, if it is a lunfs mount.
pub fn ours_at(point: &Path) -> io::Result<Option<Mount>> {
    Ok(at(&read()?, point).filter(|mount| mount.is_ours()).cloned())
}

/// Whether another filesystem is mounted over `mount`. Unmounting by path would then remove the upper one.
pub fn is_covered(mount: &Mount) -> bool {
    // These flags avoid a request to the filesystem's daemon, which may not reply.
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT | AtFlags::SYMLINK_NOFOLLOW;
    rustix::fs::statx(CWD, &mount.point, flags, StatxFlags::empty())
        .is_ok_and(|stat| (FsId { major: stat.stx_dev_major, minor: stat.stx_dev_minor }) != mount.fs)
}

/// Skips malformed lines.
fn parse(text: &[u8]) -> Vec<Mount> {
    text.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// `36 35 98:0 /root /mount/point rw,noatime shared:1 master:2 - type source options`
fn parse_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = fields.next()?;
    let number = fields.nth(1)?;
    let root = fields.next()?;
    let point = fields.next()?;
    let options = fields.next()?;
    fields.by_ref().find(|field| *field == b"-")?;
    let kind = fields.next()?;
    let source = fields.next()?;
    let fs_options = fields.next().unwrap_or_default();
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let mut mount = Mount {
        id: std::str::from_utf8(id).ok()?.parse().ok()?,
        fs: FsId::parse(std::str::from_utf8(number).ok()?)?,
        root: unescape(root),
        point: unescape(point),
        kind: String::from_utf8_lossy(unescape(kind).as_os_str().as_bytes()).into_owned(),
        source: unescape(source),
        options: text(options),
        fs_options: text(fs_options),
    };
    // The link itself may by now lead to a copy with the same label.
    let is_link =
        |path: &Path| path.starts_with(DEVICES) || path.starts_with("/dev") && (path.is_symlink() || !path.exists());
    if mount.is_ours() && is_link(&mount.source) {
        let device = Record::left_by(mount.fs).map(|record| record.device).or_else(|| mount.source.canonicalize().ok());
        mount.source = device.unwrap_or(mount.source);
    }
    Some(mount)
}

/// The kernel writes space, tab, line feed and backslash as `\` and three octal digits.
fn unescape(text: &[u8]) -> PathBuf {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, after)) = rest.split_first() {
        let digits = after.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) if *first == b'\\' => {
                plain.push(byte);
                rest = after.get(3..).unwrap_or_default();
            }
            _ => {
                plain.push(*first);
                rest = after;
            }
        }
    }
    OsString::from_vec(plain).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &[u8] = b"22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/root rw\n\
        40 22 0:35 / /mnt/a\\040b\\134c rw shared:9 master:3 - fuse.lunfs /disk.img rw,user_id=0\n\
        41 22 0:36 / /mnt/a\\040b\\134c rw - tmpfs none rw\n\
        not a line\n\
        42 22 0:x / /y rw - tmpfs none rw\n";

    #[test]
    fn lines_are_parsed_and_unescaped() {
        let mounts = parse(TEXT);
        assert_eq!(mounts.len(), 3);
        let ours = &mounts[1];
        assert_eq!(ours.fs, FsId { major: 0, minor: 35 });
        assert_eq!(ours.point, Path::new("/mnt/a b\\c"));
        assert_eq!(ours.source, Path::new("/disk.img"));
        assert!(ours.is_ours() && !mounts[0].is_ours());
        assert_eq!((ours.id, ours.options.as_str(), ours.fs_options.as_str()), (40, "rw", "rw,user_id=0"));
        let on_a_device =
            parse(b"43 22 8:16 / /mnt rw - fuseblk.lunfs /dev/sdb rw\n44 22 8:32 / /x rw - fuseblk /dev/sdc rw");
        assert!(on_a_device[0].is_ours() && !on_a_device[1].is_ours());
    }

    #[test]
    fn flags_are_those_of_the_mount_or_of_the_filesystem() {
        let mount = |options: &str, fs_options: &str| {
            let line = format!("40 22 0:35 / /mnt {options} - fuse.lunfs /dev/sdb {fs_options}");
            parse(line.as_bytes()).remove(0)
        };
        assert!(mount("rw", "ro,user_id=0").is_fs_read_only() && !mount("ro", "rw,rootmode=ro").is_fs_read_only());
        assert!(mount("rw,nosuid,noatime", "rw").has_flag("noatime"));
        assert!(!mount("rw,nodiratime", "rw,noatime").has_flag("noatime"));
    }

    #[test]
    fn the_last_mount_covers_the_others() {
        let mounts = parse(TEXT);
        assert_eq!(at(&mounts, Path::new("/mnt/a b\\c")).unwrap().kind, "tmpfs");
        assert_eq!(at(&mounts, Path::new("/nowhere")), None);
    }

    #[test]
    fn real_mount_table_has_a_root() {
        let mounts = read().unwrap();
        let root = at(&mounts, Path::new("/")).unwrap();
        assert!(is_in_any_namespace(root.fs));
        assert!(!is_in_any_namespace(FsId { major: 0, minor: u32::MAX }));
    }
}

//! Generates a directory tree, copies it with its attributes and links, and verifies the copy.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use rustix::fs::{AtFlags, CWD, Gid, Timespec, Timestamps, Uid};
use support::proc;

use super::{content, interrupt};

/// The number of files in the large directory, enough to give it a hash table.
const MANY: u64 = 1500;
/// File sizes in bytes: those around which the on-disk representation changes, and some others.
const SIZES: [usize; 12] = [0, 1, 3863, 3864, 3865, 4095, 4096, 4097, 65536, 1 << 20, 1_978_369, 9 << 20];

/// Creates a tree with many kinds of files in `dir`.
pub(super) fn generate(dir: &Path) -> anyhow::Result<()> {
    let make = || -> std::io::Result<()> {
        let mut seed = 0;
        let mut file = |path: PathBuf, len: usize| {
            seed += 1;
            interrupt::stop_if_interrupted();
            fs::write(path, content::bytes(seed, len))
        };
        let sizes = dir.join("sizes");
        fs::create_dir_all(&sizes)?;
        for len in SIZES {
            file(sizes.join(len.to_string()), len)?;
        }
        let many = dir.join("many");
        fs::create_dir(&many)?;
        for number in 0..MANY {
            file(many.join(format!("file {number}")), usize::try_from(number * 7 % 5000).unwrap_or(0))?;
        }
        let mut deep = dir.join("deep");
        for level in 0..20 {
            fs::create_dir(&deep)?;
            file(deep.join("file"), level * 100)?;
            deep.push("deeper");
        }
        names_and_links(&dir.join("names"), &sizes)
    };
    make().with_context(|| format!("cannot create the test tree in {}", dir.display()))
}

/// Creates unusual names, links, timestamps and permissions.
fn names_and_links(dir: &Path, sizes: &Path) -> std::io::Result<()> {
    fs::create_dir(dir)?;
    let odd = [vec![b'x'; 255], b"new\nline".to_vec(), b" ".to_vec(), b"\xff\xfe".to_vec(), "gr\u{fc}n".into()];
    for name in odd {
        fs::write(dir.join(OsString::from_vec(name)), "odd")?;
    }
    symlink("../sizes/1", dir.join("link"))?;
    symlink("x".repeat(3000), dir.join("link to nowhere"))?;
    fs::hard_link(sizes.join("4097"), dir.join("second name"))?;
    for (name, mode, sec) in [("private", 0o600, -5_000_000_000), ("open", 0o777, 4_000_000_000), ("none", 0o400, 1)] {
        let path = dir.join(name);
        File::create(&path)?.write_all(name.as_bytes())?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        set_mtime(&path, sec, 123_456_789)?;
    }
    Ok(())
}

fn set_mtime(path: &Path, sec: i64, nsec: i64) -> std::io::Result<()> {
    let time = Timespec { tv_sec: sec, tv_nsec: nsec };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// The files that were copied, with their sources. The paths of copies are relative to the mount point, so any node can
/// verify them.
#[derive(Debug)]
pub(super) struct Copied {
    /// The mount point through which the copies are written.
    mount: PathBuf,
    pairs: Vec<(PathBuf, PathBuf)>,
    /// The first copy of each file that has several hard links, by device and inode number.
    names: HashMap<(u64, u64), PathBuf>,
    bytes: u64,
}

impl Copied {
    /// Copies will go to `mount`.
    pub(super) fn new(mount: PathBuf) -> Self {
        Self { mount, pairs: Vec::new(), names: HashMap::new(), bytes: 0 }
    }

    pub(super) fn files(&self) -> usize {
        self.pairs.len()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Copies the whole of `from` to `to`.
    pub(super) fn copy(&mut self, from: &Path, to: &Path) -> anyhow::Result<()> {
        let meta = from.symlink_metadata().with_context(|| format!("cannot stat {}", from.display()))?;
        let made = self.mount.join(to);
        fs::create_dir(&made).with_context(|| format!("cannot create {}", made.display()))?;
        let entries = fs::read_dir(from).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let mut entries = entries.with_context(|| format!("cannot list {}", from.display()))?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            interrupt::stop_if_interrupted();
            let from = entry.path();
            let to = to.join(entry.file_name());
            let kind = entry.file_type().with_context(|| format!("cannot stat {}", from.display()))?;
            if kind.is_dir() {
                self.copy(&from, &to)?;
            } else if kind.is_file() || kind.is_symlink() {
                self.file(from, to)?;
            }
        }
        // This comes last, because creating entries changes the directory's mtime.
        copy_attributes(&meta, &made).with_context(|| format!("cannot copy {}", from.display()))?;
        self.pairs.push((from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn file(&mut self, from: PathBuf, to: PathBuf) -> anyhow::Result<()> {
        let meta = from.symlink_metadata().with_context(|| format!("cannot stat {}", from.display()))?;
        let made = self.mount.join(&to);
        let copy = || {
            if meta.is_symlink() {
                symlink(fs::read_link(&from)?, &made)?;
            } else if let Some(first) = self.names.get(&(meta.dev(), meta.ino())) {
                return fs::hard_link(self.mount.join(first), &made);
            } else {
                fs::copy(&from, &made)?;
            }
            copy_attributes(&meta, &made)
        };
        copy().with_context(|| format!("cannot copy {} to {}", from.display(), made.display()))?;
        self.bytes += meta.len();
        if meta.nlink() > 1 && meta.is_file() {
            self.names.entry((meta.dev(), meta.ino())).or_insert_with(|| to.clone());
        }
        self.pairs.push((from, to));
        Ok(())
    }

    /// Compares each copy under the mount point `mount` with its source, and checks that no directory has extra
    /// entries.
    pub(super) fn compare(&self, mount: &Path) -> anyhow::Result<()> {
        let mut listed = HashMap::<&Path, usize>::new();
        for (_, to) in &self.pairs {
            *listed.entry(to.parent().unwrap_or(to)).or_default() += 1;
        }
        for (from, to) in &self.pairs {
            interrupt::stop_if_interrupted();
            let copy = mount.join(to);
            if let Some(difference) = first_difference(from, &copy)? {
                bail!("{} differs from {}: {difference}", copy.display(), from.display());
            }
            if copy.symlink_metadata()?.is_dir() {
                let names = fs::read_dir(&copy).with_context(|| format!("cannot list {}", copy.display()))?.count();
                let wanted = listed.get(to.as_path()).copied().unwrap_or(0);
                if names != wanted {
                    bail!("{} has {names} entries, but {wanted} were copied", copy.display());
                }
            }
        }
        Ok(())
    }
}

/// Whether this process can set any owner: it is root, and its user namespace maps all IDs.
fn can_set_owners() -> bool {
    proc::text("self", "uid_map").is_ok_and(|map| map.split_whitespace().nth(2) == Some("4294967295"))
        && rustix::process::geteuid().is_root()
}

/// Permissions that this user can set.
fn permissions(meta: &Metadata) -> u32 {
    meta.mode() & if can_set_owners() { 0o7777 } else { 0o777 }
}

/// Sets the owner, permissions and timestamps of `to` from `meta`.
fn copy_attributes(meta: &Metadata, to: &Path) -> std::io::Result<()> {
    if can_set_owners() {
        let owner = Uid::from_raw(meta.uid());
        let group = Gid::from_raw(meta.gid());
        rustix::fs::chownat(CWD, to, Some(owner), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    if !meta.is_symlink() {
        fs::set_permissions(to, fs::Permissions::from_mode(permissions(meta)))?;
    }
    set_mtime(to, meta.mtime(), meta.mtime_nsec())
}

/// The first difference between `to` and `from`, if there is one.
fn first_difference(from: &Path, to: &Path) -> anyhow::Result<Option<&'static str>> {
    let meta = |path: &Path| path.symlink_metadata().with_context(|| format!("cannot stat {}", path.display()));
    let a = meta(from)?;
    let b = meta(to)?;
    if a.file_type() != b.file_type() {
        return Ok(Some("different file type"));
    }
    if can_set_owners() && (a.uid(), a.gid()) != (b.uid(), b.gid()) {
        return Ok(Some("different owner"));
    }
    if !a.is_symlink() && permissions(&a) != permissions(&b) {
        return Ok(Some("different permissions"));
    }
    if (a.mtime(), a.mtime_nsec()) != (b.mtime(), b.mtime_nsec()) {
        return Ok(Some("different timestamp"));
    }
    let read = |path: &Path| fs::read(path).with_context(|| format!("cannot read {}", path.display()));
    if a.is_file() && (a.len() != b.len() || read(from)? != read(to)?) {
        return Ok(Some("different content"));
    }
    let target = |path: &Path| fs::read_link(path).map(OsString::from);
    if a.is_symlink() && target(from)? != target(to)? {
        return Ok(Some("different link target"));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_matches_its_source_until_it_is_modified() {
        let dir = std::env::temp_dir().join(format!("lunfs-demo-tree-{}", std::process::id()));
        let from = dir.join("from");
        generate(&from).unwrap();
        let mut copied = Copied::new(dir.clone());
        copied.copy(&from, "to".as_ref()).unwrap();
        copied.compare(&dir).unwrap();
        assert!(copied.files() > 1500 && copied.bytes() > 10 << 20);
        let copy_of = |wanted: &str| dir.join(&copied.pairs.iter().find(|(_, to)| to.ends_with(wanted)).unwrap().1);
        assert_eq!(copy_of("second name").metadata().unwrap().nlink(), 2);

        let victim = copy_of("4097");
        let meta = victim.metadata().unwrap();
        fs::write(&victim, content::bytes(99, 4097)).unwrap();
        copy_attributes(&meta, &victim).unwrap();
        assert!(format!("{:#}", copied.compare(&dir).unwrap_err()).contains("different content"));
        fs::remove_file(copy_of("file 700")).unwrap();
        assert!(copied.compare(&dir).is_err());
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn extra_file_in_the_copy_is_detected() {
        let dir = std::env::temp_dir().join(format!("lunfs-demo-extra-{}", std::process::id()));
        fs::create_dir_all(dir.join("from")).unwrap();
        let mut copied = Copied::new(dir.clone());
        copied.copy(&dir.join("from"), "to".as_ref()).unwrap();
        let meta = dir.join("to").metadata().unwrap();
        fs::write(dir.join("to/extra"), "").unwrap();
        set_mtime(&dir.join("to"), meta.mtime(), meta.mtime_nsec()).unwrap();
        assert!(format!("{:#}", copied.compare(&dir).unwrap_err()).contains("1 entries"));
        fs::remove_dir_all(dir).unwrap();
    }
}

//! Records the files that a mount can read from a volume, however corrupt it is.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, FileKind};
use fs_core::volume::atime::Atime;

use crate::common::{ForkDisk, ROOT, mount, run};

/// Of a larger file, only so many bytes at the start and at the end are read.
const READ_BYTES: u64 = 4 << 20;
const DEPTH_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) ino: u64,
    pub(crate) is_directory: bool,
    /// Covers type, permissions, owner, modification time, content and extended attributes.
    pub(crate) digest: u64,
}

/// The readable files, by path.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Snapshot(pub(crate) BTreeMap<String, File>);

impl Snapshot {
    pub(crate) fn of(disk: &ForkDisk) -> Self {
        run(async {
            let (disk, mut snapshot) = (Arc::new(disk.fork()), Self::default());
            let open = async || mount(disk.clone(), 8 << 20, true).await.ok();
            let Some(mut fs) = open().await else { return snapshot };
            let mut pending: Vec<Vec<Vec<u8>>> = vec![Vec::new()];
            while let Some(path) = pending.pop() {
                let mut names = Vec::new();
                if let Ok(file) = read(&fs, &path, &mut names).await {
                    let text: String = path.iter().map(|name| format!("/{}", name.escape_ascii())).collect();
                    snapshot.0.insert(text, file);
                }
                names.retain(|name| name != b"." && name != b".." && path.len() < DEPTH_MAX);
                pending.extend(names.into_iter().map(|name| [path.clone(), vec![name]].concat()));
                if fs.withdrawn().is_some() {
                    fs = open().await.unwrap();
                }
            }
            snapshot
        })
    }

    /// Whether `file` is intact under any path.
    pub(crate) fn has(&self, file: &File) -> bool {
        self.0.values().any(|own| own == file)
    }

    /// Counts the files, other than directories, that are intact in `later`: under any path, and under their own.
    pub(crate) fn saved_in(&self, later: &Self) -> (usize, usize) {
        let files = self.0.iter().filter(|(_, file)| !file.is_directory);
        let anywhere = files.clone().filter(|(_, file)| later.has(file)).count();
        (anywhere, files.filter(|(path, file)| later.0.get(*path) == Some(file)).count())
    }
}

async fn read(fs: &Fs, path: &[Vec<u8>], names: &mut Vec<Vec<u8>>) -> Result<File, FsError> {
    let mut attr: Attr = fs.getattr(fs.root()).await?;
    for name in path {
        attr = fs.lookup(attr.ino, name).await?;
    }
    let (ino, mut hasher): (InodeNo, _) = (attr.ino, DefaultHasher::new());
    (attr.kind, attr.permissions, attr.uid, attr.gid, attr.rdev, attr.mtime.sec, attr.mtime.nsec).hash(&mut hasher);
    match attr.kind {
        FileKind::Directory => {
            let mut add = |entry: &fs_core::types::attr::DirEntry| {
                names.push(entry.name.clone());
                true
            };
            fs.readdir(ino, 0, Atime::Update, &mut add).await?;
        }
        FileKind::Symlink => fs.readlink(ino).await?.hash(&mut hasher),
        FileKind::Regular => {
            attr.size_bytes.hash(&mut hasher);
            let starts = (0..attr.size_bytes.min(READ_BYTES)).step_by(1 << 20);
            for offset in starts.chain(attr.size_bytes.checked_sub(READ_BYTES).map(|_| attr.size_bytes - 4096)) {
                fs.read(ino, offset, 1 << 20).await?[..].hash(&mut hasher);
            }
        }
        _ => {}
    }
    let list = fs.listxattr(ino, ROOT).await?;
    let mut attributes: Vec<&[u8]> = list.split(|byte| *byte == 0).filter(|name| !name.is_empty()).collect();
    attributes.sort_unstable();
    for name in attributes {
        (name, fs.getxattr(ino, name).await?).hash(&mut hasher);
    }
    Ok(File { ino: ino.get(), is_directory: attr.kind == FileKind::Directory, digest: hasher.finish() })
}

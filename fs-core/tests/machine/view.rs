//! Reads a directory tree from a filesystem, and compares it with the model.

use std::collections::BTreeMap;

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::volume::atime::Atime;
use posix_model::acl::Acl;
use posix_model::flags::Flags;
use posix_model::op::{Kind, Stat};
use posix_model::tree::{self, Id, Tree};

use super::run::{ACCESS, DEFAULT, ROOT, flags_of, same_stat, stat_of};

type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

/// An inode as the filesystem reports it.
pub(crate) struct InodeView {
    stat: Stat,
    content: Vec<u8>,
    entries: BTreeMap<String, InodeNo>,
    attributes: Attributes,
    flags: Flags,
}

/// A snapshot of the tree below a directory.
pub(crate) struct View {
    root: InodeNo,
    inodes: BTreeMap<InodeNo, InodeView>,
}

/// Reads everything below `root`.
pub(crate) async fn read_tree(fs: &Fs, root: InodeNo) -> Result<View, FsError> {
    let mut inodes = BTreeMap::new();
    let mut pending = vec![(root, fs.getattr(root).await?)];
    while let Some((ino, attr)) = pending.pop() {
        if inodes.contains_key(&ino) {
            continue;
        }
        let stat = stat_of(&attr);
        let (mut entries, mut content) = (BTreeMap::new(), Vec::new());
        match stat.kind {
            Kind::Directory => {
                let mut found = Vec::new();
                fs.readdirplus(ino, 0, Atime::Update, &mut |entry, attr, _| {
                    if entry.name != b"." && entry.name != b".." {
                        found.push((String::from_utf8_lossy(&entry.name).into_owned(), *attr));
                    }
                    true
                })
                .await?;
                for (name, attr) in found {
                    fs.forget(attr.ino, 1);
                    entries.insert(name, attr.ino);
                    pending.push((attr.ino, attr));
                }
            }
            Kind::File => content = read(fs, ino).await?,
            Kind::Symlink => content = fs.readlink(ino).await?,
            _ => {}
        }
        let mut attributes = Attributes::new();
        for name in fs.listxattr(ino, ROOT).await?.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            attributes.insert(name.to_vec(), fs.getxattr(ino, name).await?);
        }
        let flags = match stat.kind {
            Kind::File | Kind::Directory => flags_of(fs.flags(ino).await?),
            _ => Flags::default(),
        };
        inodes.insert(ino, InodeView { stat, content, entries, attributes, flags });
    }
    Ok(View { root, inodes })
}

async fn read(fs: &Fs, ino: InodeNo) -> Result<Vec<u8>, FsError> {
    let mut content = Vec::new();
    loop {
        let piece = fs.read(ino, content.len() as u64, 1 << 20).await?;
        if piece.is_empty() {
            return Ok(content);
        }
        content.extend_from_slice(&piece);
    }
}

fn attributes(inode: &tree::Inode) -> Attributes {
    let user = inode.xattrs.iter().map(|(name, value)| (format!("user.{name}").into_bytes(), value.to_vec()));
    let acl = |name: &[u8], acl: &Option<Acl>| acl.map(|acl| (name.to_vec(), acl.to_bytes()));
    user.chain(acl(ACCESS, &inode.access)).chain(acl(DEFAULT, &inode.default)).collect()
}

impl View {
    pub(crate) fn content(&self, ino: InodeNo) -> &[u8] {
        &self.inodes[&ino].content
    }

    /// Compares this snapshot with `tree`. Returns the inode number of each of the model's inodes, or the first
    /// difference. `content` checks the data of each regular file.
    pub(crate) fn compare(
        &self,
        tree: &Tree,
        mut content: impl FnMut(Id, &[u8]) -> Result<(), String>,
    ) -> Result<BTreeMap<Id, InodeNo>, String> {
        let mut inos = BTreeMap::from([(tree::ROOT, self.root)]);
        let mut pending = vec![(String::from("."), tree::ROOT)];
        while let Some((path, id)) = pending.pop() {
            let (inode, actual) = (tree.inode(id), &self.inodes[&inos[&id]]);
            if !same_stat(&Stat { size: actual.stat.size, ..inode.stat() }, &actual.stat) {
                return Err(format!("{path} is {:?} instead of {:?}", actual.stat, inode.stat()));
            }
            if !inode.entries.keys().eq(actual.entries.keys()) {
                let more: Vec<_> = actual.entries.keys().filter(|name| !inode.entries.contains_key(*name)).collect();
                let less: Vec<_> = inode.entries.keys().filter(|name| !actual.entries.contains_key(*name)).collect();
                return Err(format!("{path} has {more:?} more and {less:?} less"));
            }
            for (name, child) in &inode.entries {
                let ino = actual.entries[name];
                let path = format!("{path}/{}", &name[..name.len().min(40)]);
                match inos.insert(*child, ino) {
                    Some(other) if other != ino => return Err(format!("{path}: two names of one file name two")),
                    Some(_) => {}
                    None => pending.push((path, *child)),
                }
            }
            if attributes(inode) != actual.attributes {
                let names = |of: &Attributes| {
                    of.iter()
                        .map(|(name, value)| format!("{}({})", String::from_utf8_lossy(name), value.len()))
                        .collect::<Vec<_>>()
                };
                let (found, wanted) = (names(&actual.attributes), names(&attributes(inode)));
                return Err(format!("{path} has the attributes {found:?} instead of {wanted:?}, or other values"));
            }
            if inode.flags != actual.flags {
                return Err(format!("{path} has the flags {} instead of {}", actual.flags, inode.flags));
            }
            if inode.kind == Kind::Symlink && *inode.content != actual.content {
                return Err(format!("{path} leads elsewhere"));
            }
            if inode.kind == Kind::File {
                content(id, &actual.content).map_err(|reason| format!("{path}: {reason}"))?;
            }
        }
        let mut known: Vec<_> = inos.values().collect();
        known.sort_unstable();
        if known.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err("one inode for two files".to_owned());
        }
        Ok(inos)
    }

    /// The first difference from `tree`, including file contents.
    pub(crate) fn differs(&self, tree: &Tree) -> Option<String> {
        let exactly = |id: Id, found: &[u8]| {
            let wanted = &tree.inode(id).content;
            if **wanted == found { Ok(()) } else { Err(difference(wanted, found)) }
        };
        self.compare(tree, exactly).err()
    }
}

/// Describes the first difference between two file contents.
pub(crate) fn difference(wanted: &[u8], found: &[u8]) -> String {
    if wanted.len() != found.len() {
        return format!("{} bytes instead of {}", found.len(), wanted.len());
    }
    let at = wanted.iter().zip(found).position(|(wanted, found)| wanted != found).unwrap_or(0);
    format!("byte {at} is {:#x} instead of {:#x}", found[at], wanted[at])
}

//! `debug owner`: the inodes that refer to a block, and the paths of inodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::{Mutex, PoisonError};

use fs_core::check::report::{Role, Watch};
use fs_core::check::rule::Finding;
use fs_core::check::{self, Options};
use fs_core::types::addr::{BlockAddr, InodeNo};
use inspect::volume::processors;

use super::Inspector;
use crate::output::escape;

/// The maximum number of references listed for one block. On a consistent volume a block has one.
const REFERENCES_MAX: usize = 100;

/// Collects the references to some blocks.
struct References {
    blocks: BTreeSet<BlockAddr>,
    found: Mutex<BTreeMap<BlockAddr, Vec<(InodeNo, Role)>>>,
}

impl Watch for References {
    fn finding(&self, _: &Finding) {}

    fn block(&self, addr: BlockAddr, owner: InodeNo, role: Role) {
        if self.blocks.contains(&addr) {
            let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
            let references = found.entry(addr).or_default();
            if references.len() < REFERENCES_MAX {
                references.push((owner, role));
            }
        }
    }
}

impl<W: Write> Inspector<'_, W> {
    /// Prints one row for each reference to one of `blocks`, and one for each block without a reference.
    pub(super) async fn owners(&mut self, blocks: &[u64]) -> anyhow::Result<()> {
        let blocks: BTreeSet<BlockAddr> = blocks.iter().copied().map(BlockAddr).collect();
        blocks.iter().try_for_each(|addr| self.require_on_device(*addr))?;
        let references = References { blocks, found: Mutex::default() };
        let options = Options { threads: processors(), ..Options::default() };
        let report = check::check(self.volume.blocks.shared_device(), options, &references).await;
        if !report.complete {
            self.volume.blocks.note("corruption prevents a search of all inodes; `check` lists it");
        }
        let mut found = references.found.into_inner().unwrap_or_else(PoisonError::into_inner);
        let inodes = found.values().flatten().map(|(ino, _)| *ino).collect();
        let paths = self.paths_of(&inodes).await;
        let columns = [("block", 12), ("inode", 12), ("role", 14), ("file_offset", 14), ("paths", 0)];
        self.out.table("owners", &columns)?;
        for addr in references.blocks {
            let mut owners = found.remove(&addr).unwrap_or_default();
            if owners.is_empty() {
                self.out.row(&[&addr.0, &None::<u64>, &"none", &None::<u64>, &Vec::<String>::new()])?;
            }
            owners.sort_by_key(|(ino, _)| *ino);
            for (ino, role) in owners {
                let offset = match role {
                    Role::Data { logical } => logical.checked_mul(self.volume.block_bytes()),
                    _ => None,
                };
                let paths = paths.get(&ino).cloned().unwrap_or_default();
                self.out.row(&[&addr.0, &ino.get(), &role_name(role), &offset, &paths])?;
            }
        }
        Ok(self.out.end()?)
    }

    /// Prints the paths of an inode.
    pub(super) async fn paths(&mut self, ino: InodeNo) -> anyhow::Result<()> {
        // The search can read every directory, and the operator may need only the lines so far.
        self.out.flush()?;
        let paths = self.paths_of(&BTreeSet::from([ino])).await;
        Ok(self.out.lines("paths", paths.into_values().flatten())?)
    }

    async fn paths_of(&self, inodes: &BTreeSet<InodeNo>) -> BTreeMap<InodeNo, Vec<String>> {
        let paths = check::paths(self.volume.blocks.shared_device(), inodes).await;
        paths.into_iter().map(|(ino, paths)| (ino, paths.iter().map(|path| escape(path)).collect())).collect()
    }
}

const fn role_name(role: Role) -> &'static str {
    match role {
        Role::Dinode => "dinode",
        Role::Data { .. } => "data",
        Role::Indirect => "indirect",
        Role::Leaf => "leaf",
        Role::HashTable => "hash table",
        Role::XattrIndirect => "xattr indirect",
        Role::Xattr => "xattr",
        Role::XattrValue => "xattr value",
    }
}

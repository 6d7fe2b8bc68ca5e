//! Finds the paths of the inodes with findings. Inodes have no parent pointers, so this searches the directories.

use std::collections::BTreeSet;

use super::inode::{Cursor, NamedLink};
use super::step::Stepper;
use crate::error::FsError;
use crate::types::{FileKind, InodeNo};

/// Deeper directories are not searched.
const DEPTH_MAX: usize = 256;

/// The readable entries of a directory.
pub(super) struct DirectoryReader {
    cursor: Cursor,
    pending: Vec<NamedLink>,
}

impl DirectoryReader {
    pub(super) fn of(dir: InodeNo) -> Self {
        Self { cursor: Cursor::entries(dir), pending: Vec::new() }
    }

    pub(super) async fn next(&mut self, stepper: &Stepper<'_>) -> Result<Option<NamedLink>, FsError> {
        while self.pending.is_empty() && !self.cursor.is_done() {
            self.pending = stepper.advance(&mut self.cursor).await?.entries;
        }
        Ok(self.pending.pop())
    }
}

pub(super) async fn find(stepper: &Stepper<'_>) -> Result<(), FsError> {
    let progress = stepper.scrub.progress();
    let superblock = &stepper.volume.superblock;
    let mut wanted: BTreeSet<InodeNo> = progress.findings.iter().filter_map(|finding| finding.inode).collect();
    let set_path = |wanted: &mut BTreeSet<InodeNo>, ino, path: &[u8]| {
        if wanted.remove(&ino) {
            stepper.scrub.update(|progress| {
                let findings = progress.findings.iter_mut().filter(|finding| finding.inode == Some(ino));
                for finding in findings {
                    finding.path = Some(path.to_vec());
                }
            });
        }
    };
    set_path(&mut wanted, superblock.root, b"/");
    set_path(&mut wanted, superblock.master, b"<master>");
    let mut stack = vec![
        (DirectoryReader::of(superblock.root), Vec::new()),
        (DirectoryReader::of(superblock.master), b"<master>".to_vec()),
    ];
    // On a corrupt volume, many paths can lead to one directory.
    let mut visits_left = progress.inodes.saturating_mul(2).max(1000);
    while !wanted.is_empty()
        && let Some((reader, parent)) = stack.last_mut()
    {
        let Some((entry, link)) = reader.next(stepper).await? else {
            stack.pop();
            continue;
        };
        let path = [parent, &b"/"[..], &entry].concat();
        set_path(&mut wanted, link.ino, &path);
        let may_enter = link.kind == FileKind::Directory && visits_left > 0 && stack.len() < DEPTH_MAX;
        if may_enter && stack.iter().all(|(reader, _)| reader.cursor.ino != link.ino) {
            visits_left -= 1;
            stack.push((DirectoryReader::of(link.ino), path));
        }
    }
    Ok(())
}

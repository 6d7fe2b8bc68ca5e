//! Repairs an inode that is not a directory.

use fs_core::format::dinode::flags;
use fs_core::types::attr::FileKind;

use super::{Pass, tree, xattr};
use crate::error::Result;
use crate::report::Risk;
use crate::salvage::inode::Inode;
use crate::salvage::tree::{Extents, Tree};
use crate::salvage::xattr::Attributes;

/// The blocks that a file refers to.
pub(super) struct File {
    pub(super) tree: Tree,
    attributes: Attributes,
}

impl File {
    pub(super) fn read(pass: &Pass<'_>, inode: &Inode) -> Self {
        let attributes = pass.attributes(inode);
        let blocks = inode.dinode.blocks.saturating_sub(1 + attributes.blocks.len() as u64);
        Self { tree: Tree::infer(pass.disk, &pass.may_own(), inode, blocks), attributes }
    }

    pub(super) fn addrs(&self) -> impl Iterator<Item = u64> + Clone {
        self.tree.addrs().chain(self.attributes.blocks.iter().copied())
    }
}

/// Claims the blocks of an intact file and stores it. Returns false for a file that needs [`rewrite`].
pub(super) fn survey(pass: &mut Pass<'_>, inode: &mut Inode) -> bool {
    let file = File::read(pass, inode);
    correct_shape(pass, inode, &file.tree);
    let is_intact = file.tree.is_intact() && !file.attributes.is_corrupt && !inode.has_flag(flags::TRUNC_IN_PROG);
    if is_intact && pass.space.claim_all(file.addrs()) {
        pass.finish_unchanged(inode, file.tree.blocks() + file.attributes.blocks.len() as u64);
        return true;
    }
    pass.space.reserve(file.addrs());
    inode.store(pass.disk);
    false
}

/// Makes height, size and type agree with `tree`.
fn correct_shape(pass: &mut Pass<'_>, inode: &mut Inode, tree: &Tree) {
    let addr = inode.addr();
    let size = pass.disk.size;
    let before = inode.dinode.clone();
    inode.dinode.height = tree.height;
    // Blocks beyond EOF are legal, but in a corrupt dinode they more likely mean a corrupt size.
    let is_cut_short =
        !inode.is_intact() && !inode.is_corrected && before.size.div_ceil(size.bytes_u64()) < tree.data.end();
    if is_cut_short || inode.dinode.check_shape(size).is_err() {
        let inline_bytes = inode.body().iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
        let mapped_bytes = tree.data.end().saturating_mul(size.bytes_u64()).min(i64::MAX.unsigned_abs());
        inode.dinode.size = if tree.height == 0 { inline_bytes } else { mapped_bytes };
    }
    if inode.dinode.check_shape(size).is_err() {
        inode.dinode.kind = FileKind::Regular;
        pass.record_action(Risk::Review, "change-type", addr, "convert the invalid symbolic link to a regular file");
    }
    if tree.height != before.height {
        let message = format!("change the tree height from {} to {}", before.height, tree.height);
        pass.record_action(Risk::Review, "correct-height", addr, message);
    }
    if inode.dinode.size != before.size {
        let message = format!("change the size from {} to {} bytes", before.size, inode.dinode.size);
        pass.record_action(Risk::Review, "correct-size", addr, message);
    }
}

/// Rewrites the tree and the attributes. Copies the blocks that another inode has claimed.
pub(super) fn rewrite(pass: &mut Pass<'_>, inode: &mut Inode) -> Result<()> {
    let disk = pass.disk;
    let addr = inode.addr();
    let attributes = pass.attributes(inode);
    let old = Tree::read(disk, &pass.may_own(), inode, inode.dinode.height);
    let mut end = u64::MAX;
    if inode.has_flag(flags::TRUNC_IN_PROG) {
        end = inode.dinode.size.div_ceil(disk.size.bytes_u64());
        inode.set_flag(flags::TRUNC_IN_PROG, false);
        pass.record_action(Risk::Routine, "finish-truncate", addr, "complete the interrupted truncate");
    }
    let mut data = Extents::default();
    let mut copies = 0;
    for (logical, source) in old.data.iter().take_while(|(logical, _)| *logical < end) {
        let target = pass.space.reuse(Some(source))?;
        if target != source {
            disk.write(target, disk.read(source).as_deref().unwrap_or(&disk.zeroes()));
            disk.proceed()?;
            copies += 1;
        }
        data.push(logical, target);
    }
    if copies > 0 {
        let message = format!("copy {copies} block(s) that were referenced twice; one of the files has wrong content");
        pass.record_action(Risk::Review, "copy-shared-blocks", addr, message);
    }
    if old.dropped > 0 {
        let message = format!("remove {} invalid block pointer(s); that content now reads as zeroes", old.dropped);
        pass.record_action(Risk::Review, "remove-pointers", addr, message);
    } else if old.is_corrupt {
        pass.record_action(
            Risk::Review,
            "reset-indirect-header",
            addr,
            "rewrite corrupt indirect blocks; content may be wrong",
        );
    }
    let blocks = if old.height == 0 { 0 } else { tree::write(pass, inode, &data, &old)? };
    let blocks = blocks + xattr::repair(pass, inode, &attributes)?;
    pass.finish(inode, blocks);
    Ok(())
}

//! Holds the state of one inode's examination: claims its blocks and reports its findings.

use super::VolumeChecker;
use super::map::ClaimOutcome;
use super::read::{Image, Reader};
use super::report::Role;
use super::rule::{Finding, Rule};
use crate::error::CorruptKind;
use crate::format::dinode::Dinode;
use crate::format::meta::BlockKind;
use crate::format::rgrp::BlockState;
use crate::types::BlockAddr;

/// An inode under examination.
pub(super) struct InodeWalk<'a> {
    pub(super) checker: &'a VolumeChecker<'a>,
    pub(super) dinode: &'a Dinode,
    /// The block of the dinode.
    pub(super) image: &'a Image,
    /// Blocks found, the dinode included.
    pub(super) blocks: u64,
    /// Part of the inode could not be followed, so its counts of blocks and entries are not compared.
    pub(super) is_incomplete: bool,
    /// Nothing is reported or claimed, because the main pass over the inodes does that.
    quiet: bool,
    /// Resource group of the last claimed block.
    group_hint: usize,
}

impl<'a> InodeWalk<'a> {
    pub(super) fn new(checker: &'a VolumeChecker<'a>, dinode: &'a Dinode, image: &'a Image, quiet: bool) -> Self {
        Self { checker, dinode, image, blocks: 1, is_incomplete: false, quiet, group_hint: 0 }
    }

    pub(super) fn reader(&self) -> &'a Reader {
        &self.checker.reader
    }

    /// Reports a finding in the dinode.
    pub(super) fn report(&self, rule: impl Into<Rule>) {
        self.report_at(self.dinode.ino.addr(), rule);
    }

    /// Reports a finding in another block of the inode.
    pub(super) fn report_at(&self, block: BlockAddr, rule: impl Into<Rule>) {
        self.send(&Finding::new(rule.into(), block).of(self.dinode.ino));
    }

    /// Reports a finding in the entry `name` in one of the directory's blocks.
    pub(super) fn report_name(&self, block: BlockAddr, name: &[u8], rule: impl Into<Rule>) {
        self.send(&Finding::new(rule.into(), block).of(self.dinode.ino).named(name));
    }

    fn send(&self, finding: &Finding) {
        if !self.quiet {
            self.checker.tally.report(finding);
        }
    }

    /// Records that the inode's block `from` points to `addr`. Returns whether the pointer may be followed.
    pub(super) fn claim(&mut self, addr: BlockAddr, from: BlockAddr, role: Role) -> bool {
        self.blocks = self.blocks.saturating_add(1);
        if !self.reader().is_inside(addr) {
            self.is_incomplete = true;
            self.report_at(from, CorruptKind::PointerRange { target: addr });
            return false;
        }
        if self.quiet {
            return true;
        }
        self.checker.tally.block(addr, self.dinode.ino, role);
        let claim = self.checker.map.claim(addr, &mut self.group_hint);
        if self.checker.duplicates.record_reference(addr, self.dinode.ino, claim == ClaimOutcome::Duplicate) {
            self.is_incomplete |= claim == ClaimOutcome::Duplicate;
            return claim != ClaimOutcome::Duplicate;
        }
        let rule = match claim {
            ClaimOutcome::Valid => return true,
            ClaimOutcome::Duplicate => Rule::ReferencedTwice { other: None },
            ClaimOutcome::WrongState(state) => Rule::ReferencedState { state },
            ClaimOutcome::Outside => Rule::ReferencedOutside,
        };
        self.report_at(addr, rule);
        // A block that is merely marked free may be followed. A duplicate has been followed already, perhaps as part of
        // a cycle.
        let follow = matches!(rule, Rule::ReferencedState { state: BlockState::Free });
        self.is_incomplete |= !follow;
        follow
    }

    /// Checks a block that was read, and returns it if its content is usable.
    pub(super) fn checked(&mut self, addr: BlockAddr, image: Option<Image>, kind: BlockKind) -> Option<Image> {
        let Some(image) = image else {
            self.is_incomplete = true;
            self.report_at(addr, Rule::Unreadable);
            return None;
        };
        match self.reader().check(addr, &image, kind) {
            Ok(()) => Some(image),
            Err(rule) => {
                self.report_at(addr, rule);
                // A wrong checksum does not locate the error, so the other rules are still checked.
                if matches!(rule, CorruptKind::BadChecksum { .. }) {
                    return Some(image);
                }
                self.is_incomplete = true;
                None
            }
        }
    }
}

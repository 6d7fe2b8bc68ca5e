//! Reads the extended attributes of an inode, leaving out those that are incomplete or malformed.

use std::collections::BTreeSet;

use fs_core::format::dinode::flags;
use fs_core::format::indirect;
use fs_core::format::meta::BlockKind;
use fs_core::format::xattr::{self, FORMAT_WITH_TRUSTED, KIND_FREE, Namespace, RawXattrHeader, VALUE_BYTES_MAX};
use fs_core::types::addr::BlockAddr;
use fs_core::xattr::acl::{self, Acl};
use zerocopy::FromBytes;

use super::MayOwn;
use super::inode::Inode;
use crate::disk::{Condition, Disk, payload};

pub(crate) struct Attribute {
    pub(crate) namespace: Namespace,
    pub(crate) name: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct Attributes {
    pub(crate) list: Vec<Attribute>,
    pub(crate) blocks: BTreeSet<u64>,
    /// The blocks must be rewritten.
    pub(crate) is_corrupt: bool,
}

impl Attributes {
    /// `format` is the filesystem format number.
    pub(crate) fn read(disk: &Disk<'_>, may_own: MayOwn<'_>, inode: &Inode, format: u32) -> Self {
        let mut reader = Reader { disk, may_own, format, found: Self::default() };
        let Some(BlockAddr(first)) = inode.dinode.eattr else { return reader.found };
        // The block itself shows whether it is a list, in case the flag is corrupt.
        let has_kind = |kind| disk.read(first).is_some_and(|it| disk.condition(first, &it, kind) == Condition::Valid);
        let is_flagged = inode.has_flag(flags::EA_INDIRECT);
        let is_list = if is_flagged { !has_kind(BlockKind::XATTR) } else { has_kind(BlockKind::INDIRECT) };
        reader.found.is_corrupt = is_list != is_flagged;
        let addrs = if is_list { reader.list(first) } else { vec![first] };
        for addr in addrs {
            reader.records(addr);
        }
        reader.found
    }
}

struct Reader<'a> {
    disk: &'a Disk<'a>,
    may_own: MayOwn<'a>,
    format: u32,
    found: Attributes,
}

impl Reader<'_> {
    /// Reads a block of `kind` that was not read before.
    fn block(&mut self, addr: u64, kind: BlockKind) -> Option<Vec<u8>> {
        let is_new = (self.may_own)(addr) && !self.found.blocks.contains(&addr);
        let block = is_new.then(|| self.disk.read(addr)).flatten().map(|image| image.to_vec()).unwrap_or_default();
        let condition = self.disk.condition(addr, &block, kind);
        self.found.is_corrupt |= condition != Condition::Valid;
        (condition != Condition::Foreign && self.found.blocks.insert(addr)).then_some(block)
    }

    fn list(&mut self, addr: u64) -> Vec<u64> {
        let block = self.block(addr, BlockKind::INDIRECT).unwrap_or_default();
        let pointers =
            (0..indirect::count(payload(&block), 0)).map(|index| indirect::pointer(payload(&block), 0, index));
        self.found.is_corrupt |= pointers.clone().skip_while(Option::is_some).any(|pointer| pointer.is_some());
        pointers.flatten().map(|addr| addr.0).collect()
    }

    fn records(&mut self, addr: u64) {
        let Some(block) = self.block(addr, BlockKind::XATTR) else { return };
        self.found.is_corrupt |= xattr::records(BlockAddr(addr), &block, self.format).is_err();
        let mut rest = payload(&block);
        while let Ok((raw, after)) = RawXattrHeader::ref_from_prefix(rest) {
            let len = usize::try_from(raw.rec_len.get()).unwrap_or(usize::MAX);
            let next = rest.get(len..).filter(|_| len >= xattr::HEADER_BYTES);
            let record = next.and_then(|_| after.get(..len - xattr::HEADER_BYTES)).unwrap_or(after);
            if raw.kind == KIND_FREE {
                // The kernel can leave the blocks of a replaced value attached to a free record.
                let first = usize::from(raw.name_len).next_multiple_of(8);
                for addr in (0..usize::from(raw.num_ptrs)).filter_map(|index| indirect::pointer(record, first, index)) {
                    self.block(addr.0, BlockKind::XATTR_DATA);
                }
            } else if let Some(attribute) = self.attribute(raw, record) {
                self.found.list.push(attribute);
            } else {
                self.found.is_corrupt = true;
            }
            let Some(next) = next else { break };
            rest = next;
        }
    }

    fn attribute(&mut self, raw: &RawXattrHeader, record: &[u8]) -> Option<Attribute> {
        let namespace = Namespace::from_number(raw.kind)?;
        let name = record.get(..usize::from(raw.name_len)).filter(|name| !name.is_empty() && !name.contains(&0))?;
        let len = usize::try_from(raw.data_len.get()).ok().filter(|len| *len <= VALUE_BYTES_MAX)?;
        let mut value = Vec::new();
        if raw.num_ptrs == 0 {
            value.extend_from_slice(record.get(name.len()..name.len() + len)?);
        } else {
            let needed = len.div_ceil(self.disk.size.payload_bytes());
            self.found.is_corrupt |= needed != usize::from(raw.num_ptrs);
            for index in 0..needed {
                let addr = indirect::pointer(record, name.len().next_multiple_of(8), index)?;
                value.extend_from_slice(payload(&self.block(addr.0, BlockKind::XATTR_DATA)?));
            }
            value.truncate(len);
        }
        let is_valid = match namespace {
            Namespace::Trusted => self.format >= FORMAT_WITH_TRUSTED,
            Namespace::System if [acl::ACCESS, acl::DEFAULT].contains(&name) => Acl::parse(&value).is_ok(),
            _ => true,
        };
        is_valid.then(|| Attribute { namespace, name: name.to_vec(), value })
    }
}

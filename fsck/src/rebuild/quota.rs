//! Repairs the quota file and the quota change files. Limits are kept; usage is recomputed if quotas are in use.

use fs_core::format::dinode::flags;
use fs_core::format::directory_quota::{CERTIFICATE_OFFSET_BYTES, DirectoryQuotaHeader, HEADER_ID};
use fs_core::format::meta::BlockKind;
use fs_core::format::system_files::{QUOTA_CHANGE_BYTES, QUOTA_CHANGE_BYTES_MAX, RawQuota, RawQuotaChange};
use fs_core::quota::QuotaId;
use zerocopy::FromBytes;

use super::{Pass, tree};
use crate::disk::{Condition, Disk, payload};
use crate::error::Result;
use crate::report::Risk;
use crate::salvage::content::Content;
use crate::salvage::inode::Inode;
use crate::salvage::tree::{Extents, Tree};

const RECORD_BYTES: u64 = size_of::<RawQuota>() as u64;
/// Two records for each 32-bit ID.
const RECORDS_MAX: u64 = 2 << 32;
/// The records that mkfs writes: user and group root, charged with the root directory.
const INITIAL_RECORDS: [u64; 2] = [0, 1];

/// Whether a limit was ever set or usage ever counted. Otherwise the usage is outdated by design.
pub(crate) fn is_in_use(disk: &Disk<'_>, quota: &Inode) -> bool {
    let tree = Tree::read(disk, &|addr| disk.is_inside(addr), quota, quota.dinode.height);
    Content::read(disk, quota, &tree).is_ok_and(|content| has_accounts(&content.records()))
}

fn group_record(id: u32) -> u64 {
    u64::from(id) * 2 + 1
}

fn is_directory(index: u64) -> bool {
    index % 2 == 1 && u32::try_from(index / 2).is_ok_and(|id| QuotaId::group(id).is_directory())
}

fn has_accounts(records: &[(u64, RawQuota)]) -> bool {
    records.iter().any(|(index, raw)| {
        let fields = (raw.limit.get(), raw.warn.get(), raw.value.get());
        !is_directory(*index) && fields != (0, 0, 0) && (fields != (0, 0, 1) || !INITIAL_RECORDS.contains(index))
    })
}

/// Empties a change file. Returns the size of its tree, and whether it held changes of users or groups.
pub(super) fn clear_changes(pass: &mut Pass<'_>, inode: &mut Inode, old: &Tree) -> Result<(u64, bool)> {
    let disk = pass.disk;
    let size = inode.dinode.size;
    let is_valid = (1..=QUOTA_CHANGE_BYTES_MAX).contains(&size) && size.is_multiple_of(QUOTA_CHANGE_BYTES);
    let is_mapped = old.data.end() == size >> disk.size.shift();
    inode.dinode.size = if is_valid && is_mapped { size } else { QUOTA_CHANGE_BYTES };
    inode.set_flag(flags::JDATA, false);
    let mut data = Extents::default();
    for logical in 0..inode.dinode.size >> disk.size.shift() {
        data.push(logical, pass.space.reuse(old.data.addr_of(logical))?);
    }
    let addrs: Vec<u64> = data.addrs().collect();
    let mut had_changes = false;
    for (addr, image) in addrs.iter().zip(disk.read_many(&addrs)) {
        let block = image.as_deref().unwrap_or_default();
        let is_valid = disk.condition(*addr, block, BlockKind::QUOTA_CHANGE) == Condition::Valid;
        // A record with a change of zero is free, whatever ID it still holds.
        let slots = payload(block).chunks_exact(size_of::<RawQuotaChange>());
        let mut used = slots.flat_map(RawQuotaChange::ref_from_bytes).filter(|slot| slot.change != 0).peekable();
        let is_empty = used.peek().is_none();
        had_changes |= is_valid && used.any(|slot| slot.flags != 0 || !is_directory(group_record(slot.id.get())));
        if !is_valid || !is_empty {
            disk.write_meta(*addr, BlockKind::QUOTA_CHANGE, &mut disk.zeroes());
        }
    }
    Ok((tree::write(pass, inode, &data, old)?, had_changes))
}

/// Rewrites the quota file. Returns the size of its tree.
pub(super) fn repair(pass: &mut Pass<'_>, inode: &mut Inode, old: &Tree, had_changes: bool) -> Result<u64> {
    let mut content = Content::read(pass.disk, inode, old)?;
    content.blocks.retain(|logical, _| *logical < (RECORDS_MAX * RECORD_BYTES) >> pass.disk.size.shift());
    let records = content.records::<RawQuota>();
    let mut usage: Vec<(u64, i64)> = if had_changes || has_accounts(&records) {
        records.iter().map(|(index, _)| (*index, 0)).chain(std::mem::take(&mut pass.usage)).collect()
    } else {
        INITIAL_RECORDS.map(|index| (index, 1)).to_vec()
    };
    usage.retain(|(index, _)| !is_directory(*index));
    usage.extend(records.iter().filter(|(index, _)| is_directory(*index)).map(|(index, _)| (*index, 0)));
    if let Some(header) = DirectoryQuotaHeader::of(&content.record(group_record(HEADER_ID))) {
        let valid = pass.tagged.iter().filter(|((serial, _), _)| *serial == header.serial());
        usage.extend(valid.map(|((_, id), blocks)| (group_record(*id), *blocks)));
        // Files may have moved to lost+found or lost their tags. The next mount then walks each tree.
        if pass.suspects.directory_quotas || pass.actions.count(Risk::Review) > 0 || !old.is_intact() {
            pass.disk.update(CERTIFICATE_OFFSET_BYTES >> pass.disk.size.shift(), &pass.disk.zeroes());
            let message = "correct the usage of directory quotas; the next mount recounts their trees";
            pass.record_action(Risk::Safe, "recount-directory-quotas", inode.addr(), message);
        }
    }
    let mut size =
        Some(inode.dinode.size).filter(|size| size % RECORD_BYTES == 0 && *size <= RECORDS_MAX * RECORD_BYTES);
    for (index, value) in usage {
        let record = RawQuota { value: value.into(), ..content.record(index) };
        content.set_record(index, &record);
        size = size.max(Some((index + 1) * RECORD_BYTES));
    }
    inode.set_flag(flags::JDATA, true);
    tree::write_content(pass, inode, &content, size.unwrap_or(0), old)
}

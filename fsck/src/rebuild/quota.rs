//! Repairs the quota file and the quota change files. Limits are kept; usage is recomputed if quotas are in use.
//!
//! The quota file is an array in which the records of users and groups alternate: record `2 * id` is that of the user
//! `id`, and the next one that of the group. Directory quotas use the records of a reserved range of groups.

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
const INITIAL_RECORDS: [u64; 2] = [user_record(0), group_record(0)];
/// The usage in those records: the empty root directory takes one block.
const INITIAL_USAGE_BLOCKS: i64 = 1;

/// Whether a limit was ever set or usage ever counted. Otherwise the usage is outdated by design.
pub(crate) fn is_in_use(disk: &Disk<'_>, quota: &Inode) -> bool {
    let tree = Tree::read(disk, &|addr| disk.is_inside(addr), quota, quota.dinode.height);
    Content::read(disk, quota, &tree).is_ok_and(|content| has_accounts(&content.records()))
}

pub(super) const fn user_record(id: u32) -> u64 {
    id as u64 * 2
}

pub(super) const fn group_record(id: u32) -> u64 {
    user_record(id) + 1
}

/// Whether the record at `index` belongs to a directory quota.
fn is_directory(index: u64) -> bool {
    let is_group = index % 2 == 1;
    is_group && u32::try_from(index / 2).is_ok_and(|id| QuotaId::group(id).is_directory())
}

/// Whether the record of any user or group differs from what mkfs has written. Directory quotas do not count, because a
/// mount with `quota=off` maintains them too.
fn has_accounts(records: &[(u64, RawQuota)]) -> bool {
    records.iter().any(|(index, record)| !is_directory(*index) && !is_unused(*index, record))
}

fn is_unused(index: u64, record: &RawQuota) -> bool {
    let has_limits = record.limit.get() != 0 || record.warn.get() != 0;
    let usage = record.value.get();
    let is_initial_usage = usage == INITIAL_USAGE_BLOCKS && INITIAL_RECORDS.contains(&index);
    !has_limits && (usage == 0 || is_initial_usage)
}

fn is_of_user_or_group(change: &RawQuotaChange) -> bool {
    // The only flag marks a user. Without it, the ID is that of a group or of a directory quota.
    change.flags != 0 || !is_directory(group_record(change.id.get()))
}

/// Empties a change file. Its changes are not needed, because [`repair`] recomputes the usage. Returns the size of its
/// tree. Sets `had_changes` if the file held changes of users or groups, which shows that their quotas are in use.
pub(super) fn clear_changes(pass: &mut Pass<'_>, inode: &mut Inode, old: &Tree, had_changes: &mut bool) -> Result<u64> {
    let disk = pass.disk;
    let size = inode.dinode.size;
    let is_valid = (1..=QUOTA_CHANGE_BYTES_MAX).contains(&size) && size.is_multiple_of(QUOTA_CHANGE_BYTES);
    let is_mapped = old.data.end() == size >> disk.size.shift();
    // Only a size that mkfs can have chosen is kept, and only if the blocks of the file confirm it.
    inode.dinode.size = if is_valid && is_mapped { size } else { QUOTA_CHANGE_BYTES };
    inode.set_flag(flags::JDATA, false);
    let mut data = Extents::default();
    for logical in 0..inode.dinode.size >> disk.size.shift() {
        data.push(logical, pass.space.reuse(old.data.addr_of(logical))?);
    }
    let addrs: Vec<u64> = data.addrs().collect();
    for (addr, image) in addrs.iter().zip(disk.read_many(&addrs)) {
        let block = image.as_deref().unwrap_or_default();
        let is_valid = disk.condition(*addr, block, BlockKind::QUOTA_CHANGE) == Condition::Valid;
        // A record with a change of zero is free, whatever ID it still holds.
        let slots = payload(block).as_chunks::<{ size_of::<RawQuotaChange>() }>().0.iter().map(|slot| slot.as_slice());
        let used: Vec<_> = slots.flat_map(RawQuotaChange::ref_from_bytes).filter(|slot| slot.change != 0).collect();
        *had_changes |= is_valid && used.iter().copied().any(is_of_user_or_group);
        if !is_valid || !used.is_empty() {
            disk.write_meta(*addr, BlockKind::QUOTA_CHANGE, &mut disk.zeroes());
        }
    }
    tree::write(pass, inode, &data, old)
}

/// Rewrites the quota file. Returns the size of its tree.
pub(super) fn repair(pass: &mut Pass<'_>, inode: &mut Inode, old: &Tree, had_changes: bool) -> Result<u64> {
    let mut content = Content::read(pass.disk, inode, old)?;
    // No ID has a record beyond `RECORDS_MAX`.
    content.blocks.retain(|logical, _| *logical < (RECORDS_MAX * RECORD_BYTES) >> pass.disk.size.shift());
    let records = content.records::<RawQuota>();
    // The new usage of each record. A later entry overrides an earlier one, so the existing records come first, with
    // zero: an ID that owns no inode has no other entry.
    let mut usage: Vec<(u64, i64)> = Vec::new();
    if had_changes || has_accounts(&records) {
        usage.extend(records.iter().map(|(index, _)| (*index, 0)));
        usage.extend(std::mem::take(&mut pass.usage));
    } else {
        usage.extend(INITIAL_RECORDS.map(|index| (index, INITIAL_USAGE_BLOCKS)));
    }
    // The usage of a directory quota comes from the tags of inodes, not from a group that has the same number.
    usage.retain(|(index, _)| !is_directory(*index));
    usage.extend(records.iter().filter(|(index, _)| is_directory(*index)).map(|(index, _)| (*index, 0)));
    if let Some(header) = DirectoryQuotaHeader::of(&content.record(group_record(HEADER_ID))) {
        // A tag with another serial number is void.
        let valid = pass.tagged.iter().filter(|((serial, _), _)| *serial == header.serial());
        usage.extend(valid.map(|((_, id), blocks)| (group_record(*id), *blocks)));
        // Files may have moved to lost+found or lost their tags. The next mount then walks each tree.
        if pass.suspects.directory_quotas || pass.actions.count(Risk::Review) > 0 || !old.is_intact() {
            pass.disk.update(CERTIFICATE_OFFSET_BYTES >> pass.disk.size.shift(), &pass.disk.zeroes());
            let message = "correct the usage of directory quotas; the next mount recounts their trees";
            pass.record_action(Risk::Safe, "recount-directory-quotas", inode.addr(), message);
        }
    }
    let old_size = inode.dinode.size;
    let is_size_valid = old_size.is_multiple_of(RECORD_BYTES) && old_size <= RECORDS_MAX * RECORD_BYTES;
    let mut size = if is_size_valid { old_size } else { 0 };
    for (index, value) in usage {
        let record = RawQuota { value: value.into(), ..content.record(index) };
        content.set_record(index, &record);
        size = size.max((index + 1) * RECORD_BYTES);
    }
    inode.set_flag(flags::JDATA, true);
    tree::write_content(pass, inode, &content, size, old)
}

//! Gives a served anchor the UUID of its volume.
//!
//! NFS-Ganesha builds file handles from the UUID that libblkid finds on the device behind `st_dev`. They must be the
//! same on all nodes, including those whose superblock is on the volume's own device. But udev must not link that UUID
//! to the anchor. It looks for no filesystem on a disk of at most 1440 KiB that has a partition table, whereas libblkid
//! reports both. So the page has an empty partition table, and the superblock of an external ext4 journal, which is the
//! smallest signature with a UUID that nothing mounts.

const PARTITION_TABLE_MAGIC: (usize, &[u8]) = (510, &[0x55, 0xAA]);
const JOURNAL_MAGIC: (usize, &[u8]) = (1080, &[0x53, 0xEF]);
const JOURNAL_FEATURE: (usize, &[u8]) = (1120, &[0x08]);
const UUID_OFFSET: usize = 1128;
const LABEL: (usize, &[u8]) = (1144, b"lunfs-anchor");

/// The content of an anchor. Without `uuid` it is blank.
pub(super) fn page(uuid: Option<[u8; 16]>) -> Vec<u8> {
    let mut page = vec![0; rustix::param::page_size()];
    if let Some(uuid) = uuid {
        for (offset, bytes) in [PARTITION_TABLE_MAGIC, JOURNAL_MAGIC, JOURNAL_FEATURE, (UUID_OFFSET, &uuid[..]), LABEL]
        {
            page.splice(offset..offset + bytes.len(), bytes.iter().copied());
        }
    }
    page
}

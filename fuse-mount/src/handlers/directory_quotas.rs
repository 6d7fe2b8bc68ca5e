//! Serves the ioctl of [`fuse::quota::directory`]. A process that can open a directory may read its quota; the other
//! operations need `CAP_SYS_ADMIN`.

use fs_core::error::FsError;
use fs_core::quota::SetQuota;
use fs_core::types::addr::InodeNo;
use fuse::quota::directory::{DirectoryQuota, GET, NEXT, QuotaIoctl, SET, UNCHANGED};
use fuse::{Errno, IoctlCaller};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::Handlers;

impl Handlers {
    pub(super) async fn directory_quota_ioctl(
        &self,
        ino: InodeNo,
        data: &[u8],
        requester: IoctlCaller,
    ) -> Result<Vec<u8>, Errno> {
        let QuotaIoctl { operation, id, limit_bytes, warn_bytes, .. } =
            QuotaIoctl::read_from_bytes(data).map_err(|_| Errno::INVAL)?;
        let block_bytes = u64::from(self.fs.block_size_bytes());
        let found = match operation {
            GET => self.fs.directory_quota(ino).await.map(|found| found.map(|quota| (quota, Vec::new()))),
            _ if !requester.capabilities.system => return Err(Errno::PERM),
            NEXT => self.fs.next_directory_quota(id).await,
            SET => {
                let [limit_blocks, warn_blocks] =
                    [limit_bytes, warn_bytes].map(|bytes| (bytes != UNCHANGED).then(|| bytes.div_ceil(block_bytes)));
                let change = SetQuota { limit_blocks, warn_blocks, used_blocks: None };
                self.fs.set_directory_quota(ino, &change).await.map(|()| None)
            }
            _ => return Err(Errno::INVAL),
        };
        let empty = QuotaIoctl::new_zeroed();
        let (mut reply, text) = match found {
            Ok(None) => (empty, Vec::new()),
            Ok(Some((quota, path))) => {
                let DirectoryQuota { id, limit_bytes, warn_bytes, used_bytes, is_counted } =
                    DirectoryQuota::of(&quota, block_bytes);
                let is_top = (quota.top == ino).into();
                let is_counted = is_counted.into();
                (QuotaIoctl { id, limit_bytes, warn_bytes, used_bytes, is_top, is_counted, ..empty }, path)
            }
            Err(
                error @ (FsError::Invalid(_) | FsError::OutOfRange(_) | FsError::NotMountable(_) | FsError::Unanswered),
            ) => (QuotaIoctl { errno: error.errno(), ..empty }, error.to_string().into_bytes()),
            Err(error) => return Err(error.into()),
        };
        for (to, from) in reply.text.iter_mut().zip(text) {
            *to = from;
        }
        Ok(reply.as_bytes().to_vec())
    }
}

//! Serves the user and group quota ioctls of [`fuse::quota`]. A process with `CAP_SYS_ADMIN` may use all of them;
//! other processes may read only the quotas of their own user and groups.

use fs_core::quota::{Quota, QuotaId, QuotaKind, QuotaMode, SetQuota};
use fuse::quota::{Record, command, kind, mode, set};
use fuse::{Errno, IoctlCaller};
use zerocopy::{FromBytes, IntoBytes};

use super::Handlers;

/// Requires `CAP_SYS_ADMIN`, as quotactl(2) does.
fn require_admin(requester: IoctlCaller) -> Result<(), Errno> {
    if requester.capabilities.system { Ok(()) } else { Err(Errno::PERM) }
}

/// The user or group that a record refers to.
fn id_of(record: &Record) -> Result<QuotaId, Errno> {
    match record.kind {
        kind::USER => Ok(QuotaId::user(record.id)),
        kind::GROUP => Ok(QuotaId::group(record.id)),
        _ => Err(Errno::INVAL),
    }
}

fn require_own_or_admin(id: QuotaId, requester: IoctlCaller) -> Result<(), Errno> {
    let is_own = match id.kind {
        QuotaKind::User => requester.process.caller.uid == id.id,
        QuotaKind::Group => requester.process.is_member(id.id),
    };
    if is_own { Ok(()) } else { require_admin(requester) }
}

fn parse_change(record: &Record) -> Result<SetQuota, Errno> {
    if record.set & !(set::LIMIT | set::WARN | set::USED) != 0 {
        return Err(Errno::INVAL);
    }
    let given = |bit, value| (record.set & bit != 0).then_some(value);
    Ok(SetQuota {
        limit_blocks: given(set::LIMIT, record.limit_blocks),
        warn_blocks: given(set::WARN, record.warn_blocks),
        used_blocks: given(set::USED, record.used_blocks),
    })
}

impl Handlers {
    /// Runs a command of [`fuse::quota::command`], which any directory or file of the volume accepts.
    pub(super) async fn quota_ioctl(
        &self,
        command: u32,
        data: &[u8],
        requester: IoctlCaller,
    ) -> Result<Vec<u8>, Errno> {
        let record = || Record::read_from_bytes(data).map_err(|_| Errno::INVAL);
        match command {
            command::GET => {
                let id = id_of(&record()?)?;
                require_own_or_admin(id, requester)?;
                Ok(self.quota_record(&self.fs.quota(id).await?))
            }
            command::NEXT => {
                require_admin(requester)?;
                let found = self.fs.quota_next(id_of(&record()?)?).await?;
                Ok(self.quota_record(&found.ok_or(Errno::NOENT)?))
            }
            command::SET => {
                require_admin(requester)?;
                let record = record()?;
                let set = self.fs.set_quota(id_of(&record)?, &parse_change(&record)?).await?;
                Ok(self.quota_record(&set))
            }
            command::SYNC => {
                require_admin(requester)?;
                self.fs.sync_quotas().await?;
                Ok(Vec::new())
            }
            _ => Err(Errno::NOTTY),
        }
    }

    fn quota_record(&self, quota: &Quota) -> Vec<u8> {
        let record = Record {
            kind: match quota.id.kind {
                QuotaKind::User => kind::USER,
                QuotaKind::Group => kind::GROUP,
            },
            id: quota.id.id,
            limit_blocks: quota.limit_blocks,
            warn_blocks: quota.warn_blocks,
            used_blocks: quota.used_blocks,
            set: 0,
            mode: match self.fs.quota_mode() {
                QuotaMode::Off => mode::OFF,
                QuotaMode::Account => mode::ACCOUNT,
                QuotaMode::On => mode::ON,
                QuotaMode::Quiet => mode::QUIET,
            },
        };
        record.as_bytes().to_vec()
    }
}

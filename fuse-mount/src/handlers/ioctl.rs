//! Handles ioctls: inode flags, the label, trimming, quotas and shutdown.

use fuse::{Errno, FuseNodeId, Interruption, Ioctl, IoctlCaller, IoctlReply, IoctlService, Trim};

use super::Handlers;

impl IoctlService for Handlers {
    /// IOCTL.
    async fn ioctl(
        &self,
        node: FuseNodeId,
        request: Ioctl,
        requester: IoctlCaller,
        interruption: Interruption,
    ) -> Result<IoctlReply, Errno> {
        let ino = self.inode(node)?;
        let IoctlCaller { process, capabilities } = requester;
        match request {
            Ioctl::Flags => self.fs.flags(ino).await.map(IoctlReply::Flags),
            Ioctl::ExtendedFlags => self.fs.flags(ino).await.map(IoctlReply::ExtendedFlags),
            Ioctl::SetFlags { wanted, within } => {
                let set = self.fs.set_flags(ino, wanted, within, process.caller, capabilities).await;
                // The kernel does not know that this ioctl changes the ctime.
                self.coherence.invalidate_attributes(node);
                set.map(|()| IoctlReply::Done)
            }
            Ioctl::Quota { command: fuse::quota::directory::COMMAND, record } => {
                return Box::pin(self.directory_quota_ioctl(ino, &record, requester)).await.map(IoctlReply::Quota);
            }
            Ioctl::Quota { command, record } => {
                return self.quota_ioctl(command, &record, requester).await.map(IoctlReply::Quota);
            }
            Ioctl::ShutDown if !capabilities.system => return Err(Errno::PERM),
            Ioctl::ShutDown => self.fs.shut_down().await.map(|()| IoctlReply::Done),
            Ioctl::Label => self.fs.label().await.map(IoctlReply::Label),
            Ioctl::SetLabel(label) => self.fs.set_label(&label, capabilities).await.map(|()| IoctlReply::Done),
            Ioctl::Trim(trim) => {
                let should_continue = move || !interruption.is_final();
                let Trim { start_bytes, len_bytes, min_bytes } = trim;
                let trimmed = self.fs.trim(start_bytes, len_bytes, min_bytes, capabilities, &should_continue).await;
                trimmed.map(|len_bytes| IoctlReply::Trimmed(Trim { len_bytes, ..trim }))
            }
        }
        .map_err(Errno::from)
    }
}

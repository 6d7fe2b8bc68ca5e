//! Requests, issues and uses the [delegations](crate::glock::delegations) of served directories.

use super::wire::{Query, Reply, Request};
use crate::error::FsError;
use crate::fs::{Fs, OpFuture};
use crate::glock::delegations::Delegation;
use crate::glock::routes::Access;
use crate::glock::service::{Mode, Name};
use crate::ops::glimpse;
use crate::ops::lookup::check_directory;
use crate::types::{Attr, InodeNo};

impl Fs {
    /// Whether a peer has served this node's last operation on `ino`.
    #[must_use]
    pub fn is_served_by_peer(&self, ino: InodeNo) -> bool {
        let glocks = &self.volume.glocks;
        self.is_shared() && glocks.routes.server(ino).is_some() && !glocks.has(Name::inode(ino), Mode::Shared)
    }

    /// As [`Fs::getattr`], for a permission check of a directory. Only the mode and the owner need be current.
    ///
    /// # Errors
    /// As [`Fs::getattr`].
    pub fn permissions(&self, dir: InodeNo) -> OpFuture<'_, Attr> {
        Box::pin(async move {
            match self.try_shipping(dir, || self.delegated_attributes(dir)).await {
                Some(delegated) => self.checked(delegated).await,
                None => self.getattr(dir).await,
            }
        })
    }

    async fn delegated_attributes(&self, dir: InodeNo) -> Result<Option<Attr>, FsError> {
        if !self.is_served_by_peer(dir) {
            return Ok(None);
        }
        match self.volume.glocks.delegation(dir) {
            Some(delegation) => Ok(delegation.attr),
            None => self.request_delegation(dir).await,
        }
    }

    async fn request_delegation(&self, dir: InodeNo) -> Result<Option<Attr>, FsError> {
        let (glocks, query) = (&self.volume.glocks, Query::Delegate);
        let Some((channel, server)) = glocks.service.calls().zip(glocks.routes.server(dir)) else { return Ok(None) };
        if self.admit(&[dir], Access::Read, &query).await?.is_none() {
            return Ok(None);
        }
        let epoch = channel.epoch();
        // No holder remains during the call, because the server may be waiting for a recall.
        let grant_seq = {
            let _guard = glocks.lock(Name::delegation(dir), Mode::Shared).await?;
            glocks.grant_seq(Name::delegation(dir))
        };
        let stat = match self.ask(server.session, Name::inode(dir), &Request::Query { ino: dir, query }).await? {
            Reply::Bytes(stat) => stat,
            Reply::Refused => Vec::new(),
            _ => return Ok(None),
        };
        let attr = glimpse::decode(&stat, dir, self.block_size_bytes()).map(|stat| stat.attr);
        let has_xattrs = !glimpse::lacks_xattrs(&stat);
        let received_at = glocks.contention().now();
        glocks.receive_delegation(dir, Delegation { epoch, grant_seq, attr, has_xattrs, received_at });
        Ok(attr)
    }

    /// Whether a delegation shows that `dir` has no ACL.
    pub(super) fn lacks_acl(&self, dir: InodeNo) -> bool {
        self.volume.options.acl && self.volume.glocks.delegation(dir).is_some_and(|it| !it.has_xattrs)
    }

    /// The server's reply to [`Query::Delegate`].
    pub(super) async fn delegate(&self, dir: InodeNo) -> Result<Reply, FsError> {
        let volume = &self.volume;
        let Some(_guard) = volume.glocks.lock_uncommitted_if_granted(Name::inode(dir)).await? else {
            return Ok(Reply::Moved);
        };
        let dinode = volume.dinode(dir).await?;
        check_directory(&dinode)?;
        let is_issued = volume.glocks.issue_delegation(&dinode);
        Ok(if is_issued { Reply::Bytes(glimpse::encode(volume, &dinode)) } else { Reply::Refused })
    }
}

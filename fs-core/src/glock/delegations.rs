//! Lets a requester answer the permission checks of a served directory without a call.
//!
//! The kernel asks for a directory's attributes before each step of a path walk, and uses only mode and owner. A
//! *delegation* is the server's guarantee that those stay as it has reported them.
//!
//! * The requester takes [`Name::delegation`] shared, and then asks for the attributes. It may use them for as long as
//!   it has that grant and the epoch lasts. The locks of a failed server pass on only in a later epoch.
//! * The server *recalls* all delegations of a directory by taking that glock exclusively. It does so before it changes
//!   the permissions, and before it unlocks the directory's glock. No other node therefore needs to know of them.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::Glocks;
use super::hold::{CONTENDED_FOR, CONTENDED_MAX};
use super::service::{Kind, Mode, Name};
use crate::error::FsError;
use crate::format::block_size::BlockSize;
use crate::format::dinode::Dinode;
use crate::types::bounded::BoundedMap;
use crate::types::grant_seq::GrantSeq;
use crate::types::{Attr, BlockAddr, InodeNo};

/// The fields of a dinode that a delegation covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Permissions {
    mode: u32,
    owner: (u32, u32),
    /// Without extended attributes there is no ACL.
    has_xattrs: bool,
    /// The number of a removed directory can become that of another one.
    is_linked: bool,
}

impl Permissions {
    const fn of(dinode: &Dinode) -> Self {
        Self {
            mode: dinode.permissions,
            owner: (dinode.uid, dinode.gid),
            has_xattrs: dinode.eattr.is_some(),
            is_linked: dinode.nlink > 0,
        }
    }
}

/// The server's answer to a request for a delegation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delegation {
    /// The epoch, and the grant of [`Name::delegation`], from before the request.
    pub(crate) epoch: u64,
    pub(crate) grant_seq: GrantSeq,
    /// `None` if the server has refused.
    pub(crate) attr: Option<Attr>,
    pub(crate) has_xattrs: bool,
    pub(crate) received_at: Duration,
}

pub(super) struct Delegations {
    /// By this node as a server.
    issued: Mutex<BTreeMap<InodeNo, Permissions>>,
    received: Mutex<BoundedMap<InodeNo, Delegation>>,
}

impl Default for Delegations {
    fn default() -> Self {
        Self { issued: Mutex::default(), received: Mutex::new(BoundedMap::new(CONTENDED_MAX)) }
    }
}

impl Glocks {
    /// Records a delegation of `dir`, whose glock the caller holds. Returns false if it must not be issued.
    pub(crate) fn issue_delegation(&self, dir: &Dinode) -> bool {
        let mut issued = self.delegations.issued.lock();
        let is_issued = dir.nlink > 0 && (issued.len() < CONTENDED_MAX || issued.contains_key(&dir.ino));
        if is_issued {
            issued.insert(dir.ino, Permissions::of(dir));
        }
        is_issued
    }

    /// A directory that has delegations, and whose new image among `blocks` contradicts them.
    pub(crate) fn changed_delegation<'a>(
        &self,
        mut blocks: impl Iterator<Item = (BlockAddr, &'a [u8])>,
        block_size: BlockSize,
    ) -> Option<InodeNo> {
        let issued = self.delegations.issued.lock();
        blocks.find_map(|(addr, image)| {
            let (&ino, delegated) = issued.get_key_value(&InodeNo::new(addr.0)?)?;
            let is_same = Dinode::parse(ino, image, block_size).is_ok_and(|new| Permissions::of(&new) == *delegated);
            (!is_same).then_some(ino)
        })
    }

    /// Whether `name` is the glock of a directory whose delegations this node has not recalled.
    pub(super) fn has_delegations(&self, name: Name) -> bool {
        let ino = InodeNo::new(name.number).filter(|_| name.kind == Kind::Inode);
        ino.is_some_and(|ino| self.delegations.issued.lock().contains_key(&ino))
    }

    /// Ends the peers' delegations of `ino`. The caller keeps further ones from being issued meanwhile.
    ///
    /// # Errors
    /// Those of the lock service.
    pub(crate) async fn recall_delegations(&self, ino: InodeNo) -> Result<(), FsError> {
        if self.has_delegations(Name::inode(ino)) {
            tracing::debug!(inode = %ino, "recalling delegations");
            Box::pin(self.lock(Name::delegation(ino), Mode::Exclusive)).await?.demote(Mode::Unlocked);
            self.delegations.issued.lock().remove(&ino);
        }
        Ok(())
    }

    /// The same for all directories, once the node serves no more calls.
    ///
    /// # Errors
    /// Those of the lock service.
    pub(crate) async fn recall_all_delegations(&self) -> Result<(), FsError> {
        let directories: Vec<InodeNo> = self.delegations.issued.lock().keys().copied().collect();
        let recalls = directories.into_iter().map(|ino| self.recall_delegations(ino));
        futures_util::future::try_join_all(recalls).await.map(drop)
    }

    pub(crate) fn receive_delegation(&self, ino: InodeNo, delegation: Delegation) {
        self.delegations.received.lock().insert(ino, delegation);
    }

    /// Called when the node has held the glock of `ino`. The kernel then has newer timestamps than the delegation.
    pub(crate) fn forget_delegation(&self, ino: InodeNo) {
        self.delegations.received.lock().remove(ino);
    }

    /// The delegation of `ino` that this node has received, if it is still valid.
    pub(crate) fn delegation(&self, ino: InodeNo) -> Option<Delegation> {
        let delegation = *self.delegations.received.lock().get(ino)?;
        let is_same_epoch = self.service.calls()?.epoch() == delegation.epoch || mutant!(DelegationOutlivesServer);
        let is_held = self.has_held_since(Name::delegation(ino), delegation.grant_seq);
        // The cause of a refusal may have passed, and no recall would end it.
        let has_expired =
            delegation.attr.is_none() && self.contention().now() >= delegation.received_at + CONTENDED_FOR;
        (is_same_epoch && is_held && !has_expired && self.service.is_lease_valid()).then_some(delegation)
    }
}

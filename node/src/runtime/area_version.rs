//! Keeps 0.1.0 out, through the version of the cluster area, while the volume has directory quotas.

use std::sync::Weak;
use std::time::Duration;

use cluster::area::AreaError;
use fs_core::error::{FsError, one_line};
use futures_util::future::BoxFuture;

use super::member::WeakMember;
use super::{ClusterHandle, Core, rotation};

/// How long to wait for the lock on the cluster area's header.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// A weak [`ClusterHandle`], through which a lock service reaches the node that owns it.
pub(super) struct WeakClusterHandle {
    pub(super) member: WeakMember,
    pub(super) core: Weak<Core>,
}

impl std::fmt::Debug for WeakClusterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Format").finish_non_exhaustive()
    }
}

pub(super) fn require_directory_quotas(
    handle: Option<&WeakClusterHandle>,
    is_required: bool,
) -> BoxFuture<'static, Result<(), FsError>> {
    let nodes = handle.and_then(|it| Some(ClusterHandle { member: it.member.upgrade()?, core: it.core.upgrade()? }));
    Box::pin(async move { nodes.ok_or(FsError::Withdrawn)?.require_directory_quotas(is_required).await })
}

impl ClusterHandle {
    async fn require_directory_quotas(&self, is_required: bool) -> Result<(), FsError> {
        let area = self.area();
        let copies = area.requires_directory_quotas().await;
        if copies.contains(&Some(!is_required)) || is_required && copies.contains(&None) {
            let lock = self.core.services.locks_of(&self.member);
            let lock = self.core.clock.timeout(WAIT_MAX, lock.hold(rotation::LOCK)).await;
            let _lock = lock.flatten().ok_or(FsError::Unanswered)?;
            area.require_directory_quotas(is_required).await.map_err(|error| match error {
                AreaError::Device(error) => error.into(),
                error => FsError::NotMountable(one_line(&error)),
            })?;
        }
        Ok(())
    }
}

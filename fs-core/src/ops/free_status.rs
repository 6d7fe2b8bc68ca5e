//! Asks the nodes whether they are freeing orphans, so that an operation does not fail with ENOSPC meanwhile.
//!
//! The question is a glimpse of each peer's [`Name::node`], and the status follows the device size in the reply.
//! The glimpse also makes a peer retry its orphans (`fs/orphans.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::error::{FsError, unless_unreadable};
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::Name;
use crate::mount::jindex;
use crate::volume::Volume;

/// A peer that takes longer to reply has probably failed.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two polls of a [`FreeWatch`].
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long an orphan that a peer has not released counts as about to be freed. The kernel does not say whether it will
/// evict an inode, and before Linux 6.18 the daemon asks it at most once a second.
const EVICTION_MAX: Duration = Duration::from_secs(2);
/// A node that has freed nothing for this long is blocked.
const STALL_MAX: Duration = Duration::from_secs(10);

/// The state of one node.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct FreeStatus {
    /// 1 if it has orphans queued or is freeing one.
    is_freeing: u8,
    /// 1 if it has just found an orphan in use, which may only be cached.
    awaits_eviction: u8,
    /// See [`Freeing`](crate::inode::freeing::Freeing).
    passes: U32,
    steps: U32,
    /// The blocks that it has freed and not yet added to the statfs file.
    unpublished_blocks: U64,
}

impl FreeStatus {
    /// The status of this node.
    pub(crate) fn of(volume: &Volume) -> Self {
        let Volume { refs, env, .. } = volume;
        let may_free = !volume.is_read_only() && !volume.is_frozen();
        let delayed_at = *refs.freeing.delayed_at.lock();
        let is_recent = delayed_at.is_some_and(|at| env.monotonic().saturating_sub(at) < EVICTION_MAX);
        // In the order in which an orphan passes through these states.
        let awaits_eviction = may_free && is_recent && refs.has_in_use_by_peers();
        let is_freeing = may_free && (refs.orphans() > 0 || volume.deleting.try_lock().is_err());
        Self {
            is_freeing: is_freeing.into(),
            awaits_eviction: awaits_eviction.into(),
            passes: refs.freeing.passes().into(),
            steps: refs.freeing.steps().into(),
            unpublished_blocks: u64::try_from(volume.journal.local().free).unwrap_or(0).into(),
        }
    }
}

/// Whether the peer that holds journal `jid` has mounted read-only, and so never writes that journal's change files.
/// It says so in a byte after its status, which 0.5.0 omits.
pub(crate) async fn is_read_only_peer(volume: &Volume, jid: u32) -> bool {
    let reply = with_lock_timeout(&volume.env, REPLY_TIMEOUT, volume.glocks.glimpse(Name::node(jid))).await;
    matches!(reply, Ok(Some(Some(reply))) if reply.get(size_of::<u64>() + size_of::<FreeStatus>()) == Some(&1))
}

/// The status of each peer that reports one, with its journal.
pub(crate) async fn ask_peers(volume: &Volume) -> Result<Vec<(u32, FreeStatus)>, FsError> {
    if volume.glocks.service.journal_writers().is_none_or(|membership| membership.others.is_empty()) {
        return Ok(Vec::new());
    }
    let journals = unless_unreadable(with_lock_timeout(&volume.env, REPLY_TIMEOUT, jindex::count(volume)).await)?;
    let ask = async |jid| {
        let reply = with_lock_timeout(&volume.env, REPLY_TIMEOUT, volume.glocks.glimpse(Name::node(jid))).await;
        let reply = reply.ok()???;
        Some((jid, FreeStatus::read_from_prefix(reply.get(size_of::<u64>()..)?).ok()?.0))
    };
    let others = (0..journals.flatten().unwrap_or(0)).filter(|jid| *jid != volume.journal.jid());
    Ok(join_all(others.map(ask)).await.into_iter().flatten().collect())
}

/// Follows all nodes on behalf of an operation that lacks space, until each has processed the orphans that it had when
/// it was first seen freeing. A node that keeps removing files therefore does not prolong the wait.
#[derive(Debug, Default)]
pub(super) struct FreeWatch {
    /// By journal.
    nodes: BTreeMap<u32, NodeProgress>,
    /// The time since the first poll, including the attempts in between. On a full volume each of those takes all
    /// resource groups from the peers, which lasts much longer than a poll.
    pub(super) waited: Duration,
    /// When the last poll has ended.
    polled_at: Option<Duration>,
    /// The blocks that the peers have freed, but that the statfs file lacked at the last poll.
    pub(super) unpublished_blocks: u64,
}

#[derive(Debug)]
struct NodeProgress {
    first_pass: u32,
    steps: u32,
    /// The value of [`FreeWatch::waited`] when `steps` last changed.
    advanced_at: Duration,
}

impl FreeWatch {
    /// Whether space is still to be expected. The caller pauses for [`POLL_INTERVAL`] between two calls.
    pub(super) async fn poll(&mut self, volume: &Volume) -> Result<bool, FsError> {
        let began = self.polled_at.unwrap_or_else(|| volume.env.monotonic());
        let peers = ask_peers(volume).await?;
        self.unpublished_blocks = peers.iter().map(|(_, it)| it.unpublished_blocks.get()).fold(0, u64::saturating_add);
        volume.refs.freeing.retry_requested.notify_one();
        let mut is_expected = self.expects_space(volume.journal.jid(), FreeStatus::of(volume));
        for (jid, status) in peers {
            is_expected |= self.expects_space(jid, status);
        }
        let now = *self.polled_at.insert(volume.env.monotonic());
        self.waited += now.saturating_sub(began).max(POLL_INTERVAL);
        Ok(is_expected)
    }

    fn expects_space(&mut self, jid: u32, status: FreeStatus) -> bool {
        let waited = self.waited;
        tracing::debug!(journal = jid, ?status, ?waited, "operation lacks space");
        if status.awaits_eviction != 0 && waited < EVICTION_MAX {
            self.nodes.remove(&jid);
            return true;
        }
        if status.is_freeing == 0 {
            return false;
        }
        let steps = status.steps.get();
        let first = NodeProgress { first_pass: status.passes.get(), steps, advanced_at: waited };
        let node = self.nodes.entry(jid).or_insert(first);
        if std::mem::replace(&mut node.steps, steps) != steps {
            node.advanced_at = waited;
        }
        // The first pass to end may have begun before the orphans were queued.
        status.passes.get().wrapping_sub(node.first_pass) < 2 && waited.saturating_sub(node.advanced_at) < STALL_MAX
    }
}

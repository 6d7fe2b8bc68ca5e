//! Checks, before the volume grows, that every peer sees the larger device. A peer that does not would withdraw.
//!
//! Each node holds [`Name::node`] of its journal exclusively, and answers a glimpse of that lock with its device size.

use std::time::Duration;

use futures_util::future::join_all;

use crate::error::FsError;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::Name;
use crate::volume::Volume;

/// How long a peer may take to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// A glimpse also returns nothing while a glock moves between nodes or a node is being recovered.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How to treat a peer that does not report its device size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreported {
    /// It prevents the grow.
    Refuse,
    /// The operator has verified its device size.
    AssumeRescanned,
}

/// This node's glimpse reply: its device size in bytes, little-endian. `free_status.rs` appends to it.
pub(crate) fn report(volume: &Volume) -> Vec<u8> {
    volume.disk.device().geometry().size_bytes.to_le_bytes().to_vec()
}

/// Verifies that the device of every peer has `needed_bytes`. The caller holds [`Name::MOUNT`], so no node mounts
/// meanwhile.
///
/// # Errors
/// `NotMountable` names the peers that could not use the grown volume; errors of the lock service.
pub(crate) async fn check_size(
    volume: &Volume,
    journals: u32,
    needed_bytes: u64,
    unreported: Unreported,
) -> Result<(), FsError> {
    if volume.glocks.service.journal_writers().is_none_or(|membership| membership.others.is_empty()) {
        return Ok(());
    }
    let others = (0..journals).filter(|jid| *jid != volume.journal.jid());
    let answers = join_all(others.map(async |jid| (jid, query_size(volume, jid).await))).await;
    let mut problems = Vec::new();
    for (jid, answer) in answers {
        let problem = match answer? {
            SizeReply::Size(size_bytes) if size_bytes < needed_bytes => format!(
                "sees a device of {size_bytes} bytes, but {needed_bytes} are needed; rescan the device on that node"
            ),
            SizeReply::Missing if unreported == Unreported::Refuse => format!(
                "did not report its device size (not responding); check that \
                 'blockdev --getsize64' shows at least {needed_bytes} on that node, then use --assume-rescanned"
            ),
            SizeReply::Unused | SizeReply::Size(_) | SizeReply::Missing => continue,
        };
        let names = volume.glocks.service.holder_names(Name::journal(jid)).await;
        let node = names.first().map_or_else(|| format!("the node using journal {jid}"), |name| format!("node {name}"));
        problems.push(format!("{node} {problem}"));
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(FsError::NotMountable(format!("volume not grown: {}", problems.join("; "))))
}

enum SizeReply {
    /// No node uses the journal.
    Unused,
    Size(u64),
    Missing,
}

async fn query_size(volume: &Volume, jid: u32) -> Result<SizeReply, FsError> {
    for attempt in 0..ATTEMPTS_MAX {
        if attempt > 0 {
            volume.env.sleep(RETRY_INTERVAL).await;
        }
        let ask_once = async {
            if volume.glocks.is_journal_free(jid).await? {
                return Ok(SizeReply::Unused);
            }
            let report = volume.glocks.glimpse(Name::node(jid)).await?;
            let size = report.and_then(|report| report.first_chunk().copied());
            Ok(size.map_or(SizeReply::Missing, |size| SizeReply::Size(u64::from_le_bytes(size))))
        };
        match with_lock_timeout(&volume.env, REPLY_TIMEOUT, ask_once).await? {
            Some(SizeReply::Missing) => {}
            Some(answer) => return Ok(answer),
            None => break,
        }
    }
    Ok(SizeReply::Missing)
}

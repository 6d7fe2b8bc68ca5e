//! Reads ahead of sequential readers and of directory scans. It only try-locks glocks, so it takes none from a peer.
//!
//! Three mechanisms request glocks early, and do wait for peers: `tree`, statahead in `ops`, and the prefetch for
//! creates in `peers/demote.rs`.

pub(crate) mod data;
pub(crate) mod scan;
pub(crate) mod tree;
pub(crate) mod xattrs;

use futures_util::{FutureExt, StreamExt, stream};
use tokio::sync::mpsc;

use crate::error::FsError;
use crate::glock::service::{Mode, Name};
use crate::patterns::{PrefetchJob, PrefetchTarget};
use crate::types::InodeNo;
use crate::types::grant_seq::GrantSeq;
use crate::volume::Volume;

/// The most jobs that run at once, and the most that wait. Further ones are dropped.
const JOBS_MAX: usize = 64;

/// Runs the jobs until `stop` is ready and the running ones have ended.
pub(crate) async fn serve(volume: &Volume, stop: impl Future<Output = ()>) {
    let (sender, mut jobs) = mpsc::channel(JOBS_MAX);
    volume.patterns.jobs.set(sender).ok();
    let stop = stop.shared();
    let jobs = stream::poll_fn(|context| jobs.poll_recv(context)).take_until(stop.clone());
    jobs.for_each_concurrent(JOBS_MAX, |job| run(volume, job, stop.clone())).await;
}

fn submit(volume: &Volume, ino: InodeNo, target: PrefetchTarget) {
    volume.patterns.submit(PrefetchJob::Read { ino, grant: volume.glocks.grant_seq(Name::inode(ino)), target });
}

async fn run(volume: &Volume, job: PrefetchJob, stop: impl Future<Output = ()>) {
    match job {
        PrefetchJob::Read { ino, grant: grant_seq, target } => drop(read(volume, ino, grant_seq, target).await),
        PrefetchJob::Tree { walk, _prefetching } => Box::pin(tree::run(volume, &walk, stop)).await,
    }
}

async fn read(volume: &Volume, ino: InodeNo, grant_seq: GrantSeq, target: PrefetchTarget) -> Result<(), FsError> {
    let Some(guard) = volume.glocks.lock_if_granted(Name::inode(ino), Mode::Shared).await? else { return Ok(()) };
    // Otherwise a peer or this node may have freed the inode.
    if !volume.glocks.has_held_since(guard.name(), grant_seq) || !volume.refs.is_referenced(ino) {
        return Ok(());
    }
    let dinode = volume.blocks(ino).dinode(ino).await?;
    match target {
        PrefetchTarget::Data(bytes) => data::read_ahead(volume, guard, &dinode, bytes).await,
        PrefetchTarget::Entries => scan::fetch_first_entries(volume, guard, &dinode).await,
    }
}

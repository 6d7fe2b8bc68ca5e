//! Reads ahead of sequential readers and of directory scans. It only try-locks glocks, so it takes none from a peer.
//!
//! Two other mechanisms request glocks early, and do wait for peers: statahead in `ops`, and the prefetch for creates
//! in `peers/demote.rs`.

pub(crate) mod data;
pub(crate) mod inodes;

use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;

use crate::age::Age;
use crate::error::FsError;
use crate::glock::service::{Mode, Name};
use crate::patterns::{Job, Target};
use crate::types::InodeNo;
use crate::volume::Volume;

/// The most jobs that run at once, and the most that wait. Further ones are dropped.
const JOBS_MAX: usize = 64;

/// Runs the jobs until `stop` is ready and the running ones have ended.
pub(crate) async fn serve(volume: &Volume, stop: impl Future<Output = ()>) {
    let (sender, mut jobs) = mpsc::channel(JOBS_MAX);
    volume.disk.patterns.jobs.set(sender).ok();
    let jobs = stream::poll_fn(|context| jobs.poll_recv(context)).take_until(stop);
    jobs.for_each_concurrent(JOBS_MAX, |job| run(volume, job)).await;
}

fn submit(volume: &Volume, ino: InodeNo, target: Target) {
    volume.disk.patterns.submit(Job::Read { ino, grant: volume.glocks.since(Name::inode(ino)), target });
}

async fn run(volume: &Volume, job: Job) {
    match job {
        Job::Read { ino, grant, target } => drop(read(volume, ino, grant, target).await),
        Job::Upgrade(inodes) => inodes::upgrade(volume, inodes).await,
    }
}

async fn read(volume: &Volume, ino: InodeNo, grant: Age, target: Target) -> Result<(), FsError> {
    let Some(guard) = volume.glocks.lock_if_granted(Name::inode(ino), Mode::Shared).await? else { return Ok(()) };
    // Otherwise a peer or this node may have freed the inode.
    if !volume.glocks.has_kept(guard.name(), grant) || !volume.refs.are_there(ino) {
        return Ok(());
    }
    let dinode = volume.blocks(ino).dinode(ino).await?;
    match target {
        Target::Data(bytes) => data::read_ahead(volume, guard, &dinode, bytes).await,
        Target::Entries => inodes::of_directory(volume, guard, &dinode).await,
    }
}

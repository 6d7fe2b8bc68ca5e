//! Copies a directory tree while programs on any node change it.
//!
//! The copy runs in *rounds*. The first copies everything, and each later one the parts that a *watch* on all members
//! has recorded meanwhile. Once the rounds are short, the members pause the writers of the tree.
//!
//! Invariants
//! * An inode is watched before it is read.
//! * The copy is complete when no member has a change to report, counting running operations and dirty mappings. It
//!   then equals the source at the time of that request.
//! * Without a complete record, a *scan* compares the change time of each inode with that of its last full copy. A scan
//!   without a difference also completes the copy.
//! * The host cannot look into the *scratch directory*, which contains the copy, so its caches stay valid.
//!
//! This cannot run through the kernel, where a paused operation keeps its directory locked.

mod calls;
mod content;
mod entries;
mod inodes;
mod rounds;
mod scratch;
mod wire;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::calls::ClusterWatch;
use self::inodes::Copied;
use self::rounds::Rounds;
use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::glock::interrupt::interruptible_by;
use crate::types::InodeNo;
use crate::watch::changes::Changes;
pub use crate::watch::{INODES_MAX, Mappings, PAUSE_MAX};

/// The name of the copy in the scratch directory.
pub const NAME: &str = "copy";
/// A step takes no further work after this time. One that pauses the writers takes up to five seconds more.
const STEP: Duration = Duration::from_secs(1);

/// The state of a copy after a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It needs further steps.
    Unfinished,
    /// It is complete, but not durable yet.
    Complete {
        /// How long the last pause has taken.
        paused: Duration,
    },
    /// The source changes too fast. Further steps try again.
    Busy {
        /// The file or directory whose changes took longest, from the top of the source.
        path: Vec<u8>,
        /// False if a member cannot pause writers.
        was_paused: bool,
    },
}

/// The work of a copy so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress {
    /// The inodes of the copy.
    pub inodes: u64,
    /// The space that they take.
    pub used_bytes: u64,
    /// The data that all rounds have read.
    pub read_bytes: u64,
}

/// A copy in progress. It must be [ended](TreeCopy::end), also after an error.
pub struct TreeCopy {
    fs: Arc<Fs>,
    scratch: InodeNo,
    source: InodeNo,
    is_point_in_time: bool,
    watch: ClusterWatch,
    rounds: Rounds,
    /// The end of the present step or pause.
    deadline: Duration,
    /// By the inode of the source.
    copies: Mutex<BTreeMap<InodeNo, Copied>>,
    /// The work of this round, and that which has to wait for the next.
    pending: Mutex<Changes>,
    postponed: Mutex<Changes>,
    progress: Mutex<Progress>,
    /// The inode whose update has taken longest.
    slowest: Mutex<Option<(Duration, InodeNo)>>,
    /// Held while an entry of the copy changes, because several entries may lead to one inode.
    linking: tokio::sync::Mutex<()>,
    /// Limits the batches of data in memory.
    batches: Semaphore,
}

impl TreeCopy {
    /// Begins to copy the directory `source` into `scratch`, an empty directory outside it. Unless `is_point_in_time`,
    /// the copy has a single round, and no writer waits.
    ///
    /// # Errors
    /// `Exists` if `scratch` has been used before, `Unsupported` in single-node mode, `Stale`; those of operations.
    pub fn begin(fs: Arc<Fs>, source: InodeNo, scratch: InodeNo, is_point_in_time: bool) -> OpFuture<'static, Self> {
        Box::pin(async move {
            if !fs.is_shared() {
                return Err(FsError::Unsupported("a copy needs a shared mount"));
            }
            fs.check_not_scratch(scratch)?;
            let _running = fs.copying.read().await;
            let mut copy = Self {
                fs: Arc::clone(&fs),
                scratch,
                source,
                is_point_in_time,
                watch: ClusterWatch::new(scratch),
                rounds: Rounds::default(),
                deadline: Duration::ZERO,
                copies: Mutex::default(),
                pending: Mutex::default(),
                postponed: Mutex::default(),
                progress: Mutex::default(),
                slowest: Mutex::default(),
                linking: tokio::sync::Mutex::default(),
                batches: Semaphore::new(content::BATCHES_MAX),
            };
            copy.open(scratch).await?.reference.keep();
            fs.scratch_directories.lock().push(scratch);
            if let Err(error) = copy.begin_first_round().await {
                copy.release().await;
                return Err(error);
            }
            Ok(copy)
        })
    }

    /// Works for about a second.
    ///
    /// # Errors
    /// `NoSpace` before the volume is full, `TooLarge` for too many inodes, `Unmounting`; those of operations. The copy
    /// cannot continue.
    pub fn step(&mut self) -> OpFuture<'_, Outcome> {
        Box::pin(async move {
            let fs = Arc::clone(&self.fs);
            let _running = fs.copying.read().await;
            // This updates the free space that peers have taken.
            self.run(fs.statfs()).await?;
            self.watch.add(&fs, &[]).await;
            self.deadline = self.now() + STEP;
            let outcome = self.run_rounds().await;
            self.run(fs.checked(outcome)).await
        })
    }

    /// The work so far.
    pub fn progress(&self) -> Progress {
        *self.progress.lock()
    }

    /// Ends the watch, and opens the scratch directory to the host.
    pub fn end(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _running = self.fs.copying.read().await;
            self.release().await;
        })
    }

    async fn release(&self) {
        let fs = &self.fs;
        self.watch.end(fs).await;
        fs.unless_unmounting(fs.outdate_kernel_cache(self.scratch)).await;
        fs.scratch_directories.lock().retain(|other| *other != self.scratch);
        fs.forget(self.scratch, 1);
    }

    fn now(&self) -> Duration {
        self.fs.volume.env.monotonic()
    }

    fn has_time(&self) -> bool {
        self.now() < self.deadline
    }

    /// Runs one operation, which an unmount interrupts. Concurrent operations cannot share their interruption.
    fn run<'a, T>(&'a self, operation: impl Future<Output = Result<T, FsError>> + Send + 'a) -> OpFuture<'a, T> {
        let operation = interruptible_by(self.fs.stopped.subscribe(), Box::pin(operation));
        Box::pin(async move {
            if *self.fs.stopped.borrow() {
                return Err(FsError::Unmounting);
            }
            operation.await
        })
    }
}

impl Fs {
    /// Lets copies see and pause the host's mappings. Only the first call has an effect.
    pub fn set_mappings(&self, mappings: Box<dyn Mappings>) {
        self.volume.glocks.watches.mappings.set(mappings).ok();
    }

    /// Refuses the host's access to the entries of a scratch directory.
    pub(super) fn check_not_scratch(&self, dir: InodeNo) -> Result<(), FsError> {
        if self.scratch_directories.lock().contains(&dir) {
            return Err(FsError::NotPermitted("a copy is being made in this directory"));
        }
        Ok(())
    }

    async fn unless_unmounting<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        match select(self.until_unmounting(), pin!(future)).await {
            Either::Left(_) => None,
            Either::Right((value, _)) => Some(value),
        }
    }
}

//! Decides when a copy pauses the writers, when it is complete, and when it gives up.

use std::ops::Bound;
use std::time::Duration;

use futures_util::future::join_all;

use super::inodes::{Copied, change_time};
use super::wire::Request;
use super::{Outcome, TreeCopy};
use crate::error::FsError;
use crate::types::InodeNo;
use crate::watch::PAUSE_MAX;
use crate::watch::changes::{Change, Part};

/// After a round that is shorter, the next ones probably fit into a pause.
const SHORT_ROUND: Duration = Duration::from_millis(300);
/// After a round that is longer, one failed pause ends the attempt.
const LONG_ROUND: Duration = Duration::from_secs(6);
const PAUSES_MAX: u32 = 3;
/// How long the writers run after a failed pause.
const REST: Duration = Duration::from_secs(3);
/// How long a pause waits for the running operations before it asks again.
const POLL: Duration = Duration::from_millis(2);
/// The inodes that a scan reads concurrently.
const SCAN_BATCH: usize = 64;

#[derive(Default)]
pub(super) struct Rounds {
    /// The start of the present round. `None` between two rounds.
    began: Option<Duration>,
    /// The duration of the previous round.
    previous: Option<Duration>,
    failed_pauses: u32,
    /// The position of a scan in progress.
    scan: Option<Bound<InodeNo>>,
    /// Set once the copy equals its source: how long the last pause has taken.
    completion: Option<Duration>,
}

impl TreeCopy {
    pub(super) async fn begin_first_round(&mut self) -> Result<(), FsError> {
        self.rounds.began = Some(self.now());
        if self.is_point_in_time {
            self.watch.begin(&self.fs).await;
            self.watch.add(&self.fs, &[self.source]).await;
        }
        self.create_top().await
    }

    pub(super) async fn run_rounds(&mut self) -> Result<Outcome, FsError> {
        loop {
            if let Some(paused) = self.rounds.completion {
                self.watch.end(&self.fs).await;
                return Ok(if self.empty_scratch().await? {
                    Outcome::Complete { paused }
                } else {
                    Outcome::Unfinished
                });
            }
            let Some(began) = self.rounds.began else {
                self.begin_round().await;
                continue;
            };
            if self.rounds.scan.is_some() {
                if !self.scan().await? {
                    return Ok(Outcome::Unfinished);
                }
                if self.pending.lock().0.is_empty() {
                    self.rounds.completion = Some(Duration::ZERO);
                    continue;
                }
            }
            if !self.update_pending().await? {
                return Ok(Outcome::Unfinished);
            }
            if !self.is_point_in_time {
                self.rounds.completion = Some(Duration::ZERO);
                continue;
            }
            // A postponed rename may need a directory from there.
            if self.postponed.get_mut().0.is_empty() && !self.empty_scratch().await? {
                return Ok(Outcome::Unfinished);
            }
            // Otherwise the writes of a pause could wait for those of this round.
            self.run(self.fs.volume.journal.sync()).await?;
            self.rounds.began = None;
            if let Some(outcome) = self.end_round(self.now().saturating_sub(began)).await? {
                return Ok(outcome);
            }
        }
    }

    async fn begin_round(&mut self) {
        self.rounds.began = Some(self.now());
        *self.slowest.get_mut() = None;
        self.collect(&Request::Resume).await;
        if !self.watch.is_lost() {
            return;
        }
        self.watch.begin(&self.fs).await;
        // A peer writes back its mappings when the scan takes the glock.
        if let Some(mappings) = self.fs.volume.glocks.watches.mappings.get() {
            let is_copied = |ino| self.copies.lock().contains_key(&ino);
            self.fs.unless_unmounting(mappings.write_back(&is_copied, Box::pin(async {}))).await;
        }
        self.rounds.scan = Some(Bound::Unbounded);
    }

    /// Returns the outcome if the source is too busy.
    async fn end_round(&mut self, took: Duration) -> Result<Option<Outcome>, FsError> {
        tracing::debug!(took_ms = took.as_millis(), read_bytes = self.progress().read_bytes, "a round has ended");
        let is_shrinking = self.rounds.previous.replace(took).is_none_or(|previous| took < previous * 3 / 4);
        if took > SHORT_ROUND && is_shrinking {
            return Ok(None);
        }
        let was_paused = !self.watch.is_lost();
        if was_paused && let Some(paused) = self.pause().await? {
            self.rounds.completion = Some(paused);
            return Ok(None);
        }
        self.collect(&Request::Resume).await;
        self.rounds.previous = None;
        self.rounds.failed_pauses += 1;
        if self.rounds.failed_pauses == PAUSES_MAX || took > LONG_ROUND {
            self.rounds.failed_pauses = 0;
            let slowest = self.slowest.get_mut().map_or(self.source, |(_, ino)| ino);
            return Ok(Some(Outcome::Busy { path: self.path_of(slowest).await?, was_paused }));
        }
        if was_paused {
            self.fs.unless_unmounting(self.fs.volume.env.sleep(REST)).await;
        }
        Ok(None)
    }

    /// Pauses the writers until no change is left, and returns how long that took. `None`: the pause has failed.
    async fn pause(&mut self) -> Result<Option<Duration>, FsError> {
        let began = self.now();
        self.deadline = began + PAUSE_MAX;
        *self.slowest.get_mut() = None;
        loop {
            self.collect(&Request::Pause).await;
            if self.watch.is_lost() {
                return Ok(None);
            }
            if self.pending.get_mut().0.is_empty() {
                return Ok(Some(self.now().saturating_sub(began)));
            }
            if !self.update_pending().await? {
                return Ok(None);
            }
            self.fs.volume.env.sleep(POLL).await;
        }
    }

    /// Makes the recorded and the postponed changes pending.
    async fn collect(&self, request: &Request) {
        let note = |ino, part: &Part<Vec<u8>>| {
            if self.copies.lock().contains_key(&ino) {
                self.pending.lock().add(ino, part);
            }
        };
        self.watch.collect(&self.fs, request, &note).await;
        let mut postponed = std::mem::take(&mut *self.postponed.lock());
        while let Some((ino, part)) = postponed.pop() {
            note(ino, &part);
        }
    }

    /// Watches the inodes again, and makes those pending that have changed since their last full copy. Returns whether
    /// it has seen them all.
    async fn scan(&mut self) -> Result<bool, FsError> {
        while let Some(position) = self.rounds.scan {
            if !self.has_time() {
                return Ok(false);
            }
            let copies = self.copies.get_mut().range((position, Bound::Unbounded));
            let batch = Vec::from_iter(copies.take(SCAN_BATCH).map(|(ino, copied)| (*ino, *copied)));
            self.scan_batch(&batch).await?;
            self.rounds.scan = batch.last().map(|(ino, _)| Bound::Excluded(*ino));
        }
        Ok(true)
    }

    async fn scan_batch(&self, batch: &[(InodeNo, Copied)]) -> Result<(), FsError> {
        let opened = join_all(batch.iter().map(|(ino, copied)| self.reopen(*ino, copied.formal))).await;
        let opened = opened.into_iter().collect::<Result<Vec<_>, _>>()?;
        // The number of a removed inode may be in another tree by now, whose writers must not wait.
        self.watch.add(&self.fs, &Vec::from_iter(opened.iter().flatten().map(|it| it.dinode.ino))).await;
        for ((ino, copied), source) in batch.iter().zip(&opened) {
            if source.is_none() || Some(change_time(&self.dinode(*ino).await?)) != copied.change_time {
                self.pending.lock().0.insert(*ino, Change::all());
            }
        }
        Ok(())
    }
}

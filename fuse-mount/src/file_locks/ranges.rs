//! Implements fcntl(2) byte-range locks, both of processes and of open file descriptions.
//!
//! An owner's [`OwnerRecord`] has the locks that were acknowledged to it. The lock manager holds at least those, and
//! more only while a request is in flight. A failed request is undone by reducing its range to the record, which needs
//! no reply. A downgrade could not be undone, so it comes last: a shared request first acquires only the bytes that its
//! owner lacks.

use std::collections::BTreeMap;
use std::future::pending;

use dlm::{ByteRange, Input, RangeAnswer, RangeFlags, RangeInput, Refusal};
use fuse::{AdvisoryLock, Errno, FuseNodeId, LockKind};

use super::range_set::RangeSet;
use super::{FileLocks, LockedFile, RANGES, SetLockRequest, UNLOCK_WAIT_MAX, refusal_errno, resource};

/// How many nodes one refused request for a range asks to finish their releases.
const HOLDERS_MAX: usize = 16;

/// The locks and requests of one owner in one file.
#[derive(Default)]
pub(super) struct OwnerRecord {
    acknowledged: RangeSet,
    /// There can be several, because the threads of a process are one owner.
    in_flight: BTreeMap<u64, InFlightRange>,
}

struct InFlightRange {
    handle: u64,
    lock: AdvisoryLock,
    /// Another thread has reduced the owner's locks in this range, possibly after the grant. The request must then
    /// acquire the range again.
    needs_retry: bool,
}

impl OwnerRecord {
    fn mark_for_retry(&mut self, start: u64, end: u64) {
        for request in self.in_flight.values_mut() {
            request.needs_retry |= request.lock.start <= end && start <= request.lock.end;
        }
    }

    fn holds_exclusive(&self, lock: AdvisoryLock) -> bool {
        self.acknowledged.parts(lock.start, lock.end).iter().any(|(.., kind)| *kind == LockKind::Exclusive)
    }
}

/// A request that is listed in its owner's record. Dropping it undoes the grants that were not committed.
struct RangeAttempt<'a> {
    locks: &'a FileLocks,
    request: &'a SetLockRequest<'a>,
    number: u64,
    /// The lock manager may hold more than the record.
    is_dirty: bool,
}

impl<'a> RangeAttempt<'a> {
    fn begin(locks: &'a FileLocks, request: &'a SetLockRequest<'a>) -> Self {
        let &SetLockRequest { handle, lock, .. } = request;
        let mut owners = request.entry.owners.lock();
        owners.ranges.entry(lock.owner).or_default().insert(handle);
        owners.by_handle.insert((handle, lock.owner));
        let in_flight = &mut owners.records.entry(lock.owner).or_default().in_flight;
        let number = in_flight.last_key_value().map_or(0, |(last, _)| last + 1);
        in_flight.insert(number, InFlightRange { handle, lock, needs_retry: false });
        Self { locks, request, number, is_dirty: false }
    }

    fn with_record<T>(&self, change: impl FnOnce(&mut OwnerRecord) -> T) -> Option<T> {
        self.request.entry.owners.lock().records.get_mut(&self.request.lock.owner).map(change)
    }

    /// Starts a round, and returns the locks to acquire in it.
    fn missing(&self) -> Vec<AdvisoryLock> {
        let lock = self.request.lock;
        let missing = self.with_record(|record| {
            record.in_flight.entry(self.number).and_modify(|request| request.needs_retry = false);
            if lock.kind == LockKind::Exclusive || !record.holds_exclusive(lock) {
                return vec![lock];
            }
            let gaps = record.acknowledged.parts(lock.start, lock.end).into_iter();
            gaps.filter(|(.., kind)| *kind == LockKind::Unlock)
                .map(|(start, end, _)| AdvisoryLock { start, end, ..lock })
                .collect()
        });
        missing.unwrap_or_default()
    }

    /// Acquires all of `missing`. It holds none of them while it waits for one.
    async fn acquire(&mut self, missing: &[AdvisoryLock]) -> Result<(), Errno> {
        let locks = self.locks;
        let request = self.request;
        let mut first = missing.first().copied();
        while let Some(lock) = first.take() {
            let was_dirty = std::mem::replace(&mut self.is_dirty, true);
            if let Err(errno) = locks.acquire_range(request, lock, request.limits.is_blocking()).await {
                self.is_dirty = was_dirty;
                return Err(errno);
            }
            for other in missing.iter().filter(|other| **other != lock) {
                match locks.acquire_range(request, *other, false).await {
                    Err(Errno::AGAIN) if request.limits.is_blocking() => {
                        self.undo();
                        first = Some(*other);
                        break;
                    }
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Whether another thread has taken an exclusive lock in `granted`, which that grant may have downgraded.
    fn may_have_downgraded(&self, granted: &[AdvisoryLock]) -> bool {
        let is_shared = self.request.lock.kind == LockKind::Shared;
        is_shared && self.with_record(|record| granted.iter().any(|lock| record.holds_exclusive(*lock))) == Some(true)
    }

    /// Records the lock. `false`: it has to be acquired again.
    fn commit(&mut self) -> Result<bool, Errno> {
        let &SetLockRequest { file, lock, .. } = self.request;
        let committed = self.with_record(|record| {
            if record.in_flight.get(&self.number).is_none_or(|request| request.needs_retry) {
                return Ok(false);
            }
            if lock.kind == LockKind::Shared {
                if record.holds_exclusive(lock) {
                    self.locks.downgrade(file, lock)?;
                }
                // The grant itself downgrades what another thread has just been granted.
                let is_exclusive = |other: &&mut InFlightRange| other.lock.kind == LockKind::Exclusive;
                for other in record.in_flight.values_mut().filter(is_exclusive) {
                    other.needs_retry |= other.lock.start <= lock.end && lock.start <= other.lock.end;
                }
            }
            record.acknowledged.set(lock.start, lock.end, lock.kind);
            Ok(true)
        });
        let committed = committed.unwrap_or(Err(Errno::IO));
        self.is_dirty &= committed != Ok(true);
        committed
    }

    /// Reduces the owner's locks in the range to the record.
    fn undo(&mut self) {
        if !std::mem::take(&mut self.is_dirty) {
            return;
        }
        let &SetLockRequest { file, lock, .. } = self.request;
        self.with_record(|record| {
            let own = record.in_flight.remove(&self.number);
            record.mark_for_retry(lock.start, lock.end);
            record.in_flight.extend(own.map(|own| (self.number, own)));
            for (start, end, kind) in record.acknowledged.parts(lock.start, lock.end) {
                let part = AdvisoryLock { start, end, kind, ..lock };
                // An error means that the node has left, or has too many ranges. The surplus then stays until the file
                // is closed.
                match kind {
                    LockKind::Unlock => _ = self.locks.send_range_unlock(file, part),
                    LockKind::Shared => _ = self.locks.downgrade(file, part),
                    LockKind::Exclusive => {}
                }
            }
        });
    }
}

impl Drop for RangeAttempt<'_> {
    fn drop(&mut self) {
        self.undo();
        self.with_record(|record| record.in_flight.remove(&self.number));
    }
}

impl FileLocks {
    pub(super) async fn lock_range<F: Future<Output = Result<(), Errno>>>(
        &self,
        request: &SetLockRequest<'_>,
        confirm: impl Fn() -> F,
    ) -> Result<(), Errno> {
        let &SetLockRequest { file, entry, lock, limits, .. } = request;
        ByteRange::new(lock.start, lock.end).ok_or(Errno::INVAL)?;
        limits.enforce(self.finish_stale_releases(request)).await?;
        limits.enforce(self.hold_null_lock(&entry.range_null_lock, resource(RANGES, file), false)).await?;
        let _first = if limits.is_blocking() { Some(request.queue().await?) } else { None };
        let mut attempt = RangeAttempt::begin(self, request);
        loop {
            let missing = attempt.missing();
            limits.enforce(attempt.acquire(&missing)).await?;
            let confirmed = confirm().await;
            if (confirmed.is_ok() || attempt.may_have_downgraded(&missing)) && attempt.commit()? {
                return Ok(());
            }
            if confirmed.is_err() {
                drop(attempt);
                self.await_range_unlocks(file, lock.owner).await;
                return confirmed;
            }
        }
    }

    /// Finishes the queued releases if the owner is known only through other handles. A new open file description can
    /// get the lock owner of a closed one whose RELEASE is still queued, and must not inherit that one's locks.
    async fn finish_stale_releases(&self, request: &SetLockRequest<'_>) -> Result<(), Errno> {
        let is_known_by_other_handle = {
            let owners = request.entry.owners.lock();
            owners.ranges.get(&request.lock.owner).is_some_and(|handles| !handles.contains(&request.handle))
        };
        if is_known_by_other_handle && request.limits.is_of_process() {
            self.releases.finish(vec![request.file]).await;
        }
        Ok(())
    }

    /// Acquires one range from the lock manager. An error leaves the lock manager's ranges unchanged.
    async fn acquire_range(&self, request: &SetLockRequest<'_>, lock: AdvisoryLock, waits: bool) -> Result<(), Errno> {
        let &SetLockRequest { file, entry, limits, .. } = request;
        let mut yields = lock.kind == LockKind::Shared && limits.is_of_process();
        let mut has_finished_releases = false;
        loop {
            let answer = if waits {
                self.outside_grace(|| limits.is_signalled(), || self.wait_for_range(request, lock, yields)).await?
            } else {
                self.request_without_waiting(file, lock, RangeFlags::Try, yields).await?
            };
            match answer {
                RangeAnswer::Granted => return Ok(()),
                // No holder conflicts, but a writer is waiting.
                RangeAnswer::Conflict(_) if yields => {
                    self.clock.sleep(limits.yield_time()).await;
                    yields = false;
                }
                RangeAnswer::Refused(Refusal::Cancelled) if yields => yields = false,
                RangeAnswer::Refused(Refusal::WouldWait) if !has_finished_releases => {
                    if matches!(self.test_after_releases(file, entry, lock).await?, RangeAnswer::Conflict(_)) {
                        return Err(Errno::AGAIN);
                    }
                    has_finished_releases = true;
                }
                RangeAnswer::Refused(reason) => return Err(refusal_errno(reason)),
                RangeAnswer::Conflict(_) | RangeAnswer::Free => return Err(Errno::IO),
            }
        }
    }

    /// Sends a blocking request and waits for its reply. `Cancelled`: the request has yielded long enough. The caller
    /// must hold a permit from `Grace::permit`.
    async fn wait_for_range(
        &self,
        request: &SetLockRequest<'_>,
        lock: AdvisoryLock,
        yields: bool,
    ) -> Result<RangeAnswer, Errno> {
        let mut sent = self.request_range(request.file, lock, RangeFlags::Wait, yields)?;
        let yielded =
            async { if yields { self.clock.sleep(request.limits.yield_time()).await } else { pending().await } };
        let is_interrupted = tokio::select! {
            biased;
            answer = sent.answer() => return answer,
            () = request.limits.signal() => true,
            () = self.grace.revoked() => true,
            () = yielded => false,
        };
        sent.cancel();
        match sent.answer().await? {
            RangeAnswer::Refused(Refusal::Cancelled) if is_interrupted => Err(Errno::INTR),
            answer => Ok(answer),
        }
    }

    /// Sends a test or a try-lock, and waits for its reply.
    async fn request_without_waiting(
        &self,
        file: FuseNodeId,
        lock: AdvisoryLock,
        flags: RangeFlags,
        yields: bool,
    ) -> Result<RangeAnswer, Errno> {
        self.outside_grace(|| false, || async move { self.request_range(file, lock, flags, yields)?.answer().await })
            .await
    }

    /// Tests a range, disregarding locks whose open file description is already closed.
    pub(super) async fn test_after_releases(
        &self,
        file: FuseNodeId,
        entry: &LockedFile,
        lock: AdvisoryLock,
    ) -> Result<RangeAnswer, Errno> {
        self.hold_null_lock(&entry.range_null_lock, resource(RANGES, file), false).await?;
        let mut finished = Vec::new();
        loop {
            match self.request_without_waiting(file, lock, RangeFlags::Test, false).await? {
                RangeAnswer::Conflict(conflict)
                    if !finished.contains(&conflict.owner.node) && finished.len() < HOLDERS_MAX =>
                {
                    self.finish_releases(conflict.owner.node, file).await;
                    finished.push(conflict.owner.node);
                }
                // The late RELEASE of a closed description cancels the requests of a new one with the same lock owner.
                RangeAnswer::Refused(Refusal::Cancelled) => {}
                answer => return Ok(answer),
            }
        }
    }

    /// Downgrades a range that its owner holds completely to shared. The lock manager does that within the call.
    fn downgrade(&self, file: FuseNodeId, shared: AdvisoryLock) -> Result<(), Errno> {
        self.request_range(file, shared, RangeFlags::Try, false).map(drop)
    }

    fn send_range_unlock(&self, file: FuseNodeId, lock: AdvisoryLock) -> Result<(), Errno> {
        let range = ByteRange::new(lock.start, lock.end).ok_or(Errno::INVAL)?;
        let unlock = RangeInput::Unlock { name: resource(RANGES, file), owner: lock.owner, range };
        self.member.lock(Input::Range(unlock)).map_err(|_| Errno::NOLCK)
    }

    pub(super) async fn unlock_range(
        &self,
        file: FuseNodeId,
        entry: &LockedFile,
        lock: AdvisoryLock,
    ) -> Result<(), Errno> {
        {
            let mut owners = entry.owners.lock();
            let Some(record) = owners.records.get_mut(&lock.owner) else { return Ok(()) };
            self.send_range_unlock(file, lock)?;
            record.acknowledged.set(lock.start, lock.end, LockKind::Unlock);
            record.mark_for_retry(lock.start, lock.end);
        }
        self.await_range_unlocks(file, lock.owner).await;
        Ok(())
    }

    /// Releases all ranges of `owner`, and returns whether it had requested any. As on Linux, its other threads
    /// continue to wait.
    pub(super) fn close_ranges(&self, file: FuseNodeId, entry: &LockedFile, owner: u64) -> bool {
        let owners = &mut *entry.owners.lock();
        let Some(record) = owners.records.get_mut(&owner) else { return false };
        let all = AdvisoryLock { owner, start: 0, end: u64::MAX, kind: LockKind::Unlock, pid: 0, flock: false };
        self.send_range_unlock(file, all).ok();
        for handle in owners.ranges.remove(&owner).into_iter().flatten() {
            owners.by_handle.remove(&(handle, owner));
        }
        if record.in_flight.is_empty() {
            owners.records.remove(&owner);
        } else {
            record.acknowledged = RangeSet::default();
            record.mark_for_retry(all.start, all.end);
            owners.ranges.insert(owner, record.in_flight.values().map(|request| request.handle).collect());
            owners.by_handle.extend(record.in_flight.values().map(|request| (request.handle, owner)));
        }
        true
    }

    /// Releases the ranges of the owners that have made requests only through `handle`, and returns one of those
    /// owners.
    pub(super) fn release_ranges(&self, file: FuseNodeId, entry: &LockedFile, handle: u64) -> Option<u64> {
        let owners = &mut *entry.owners.lock();
        let mut ended: Vec<u64> =
            owners.by_handle.range((handle, 0)..=(handle, u64::MAX)).map(|(_, owner)| *owner).collect();
        ended.retain(|owner| {
            owners.by_handle.remove(&(handle, *owner));
            owners.ranges.get_mut(owner).is_some_and(|handles| handles.remove(&handle) && handles.is_empty())
        });
        for &owner in &ended {
            owners.ranges.remove(&owner);
            owners.records.remove(&owner);
            self.member.lock(Input::Range(RangeInput::Release { name: resource(RANGES, file), owner })).ok();
        }
        ended.last().copied()
    }

    /// Waits until the master has seen this node's earlier unlocks, by sending a test after them. The master replies in
    /// order.
    pub(super) async fn await_range_unlocks(&self, file: FuseNodeId, owner: u64) {
        let last = AdvisoryLock { owner, start: u64::MAX, end: u64::MAX, kind: LockKind::Shared, pid: 0, flock: false };
        if let Ok(mut test) = self.request_range(file, last, RangeFlags::Test, false) {
            self.clock.timeout(UNLOCK_WAIT_MAX, test.answer()).await;
        }
    }
}

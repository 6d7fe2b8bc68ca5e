//! Records whether a write of this process is in flight or has failed, so that same-host peers can check that after its
//! exit.
//!
//! The record is a *note*: a one-byte memfd, which a peer opens through `/proc` while the process lives. A process does
//! not exit before its writes have completed, but the status of the last ones is lost, and a failed write may still
//! reach the disk later. An exit is therefore an immediate fencing confirmation only if the note is clear.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::device::{BlockDevice, DeviceError, Durability, Geometry, IoBuf, IoFuture, Operation};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use support::proc;

/// The memfd name of a process's notes. It contains the PID, because the process may also have the notes of same-host
/// peers open.
pub fn name(pid: u32) -> String {
    format!("lunfs-under-way-{pid}")
}

/// Wraps a device, and keeps a note set while a write to it is in flight or has failed. All writes of this process to
/// the volume must go through it.
pub(crate) struct NotedDevice {
    below: Arc<dyn BlockDevice>,
    /// The number of writes that are in flight or have failed.
    count: Mutex<u64>,
    /// A one-byte memfd: 0 if `count` is 0, otherwise 1.
    note: File,
}

impl NotedDevice {
    /// Wraps `below` and creates its note.
    ///
    /// # Errors
    /// There is no memory for the note.
    pub(crate) fn over(below: Arc<dyn BlockDevice>) -> io::Result<Arc<Self>> {
        let note = File::from(memfd_create(name(std::process::id()), MemfdFlags::CLOEXEC)?);
        note.write_all_at(&[0], 0)?;
        Ok(Arc::new(Self { below, count: Mutex::new(0), note }))
    }

    /// Counts a write before it is submitted.
    fn begin(&self) -> io::Result<()> {
        let mut count = self.count.lock();
        if *count == 0 {
            self.note.write_all_at(&[1], 0)?;
        }
        *count += 1;
        Ok(())
    }

    /// Uncounts a write that has succeeded. A failed one stays counted.
    fn end(&self) {
        let mut count = self.count.lock();
        // If the note cannot be cleared, peers only wait longer than necessary.
        if *count > 1 || self.note.write_all_at(&[0], 0).is_ok() {
            *count -= 1;
        }
    }

    async fn noted<'a, T>(
        &'a self,
        operation: Operation,
        range: (u64, u64),
        work: impl FnOnce() -> IoFuture<'a, T> + Send,
    ) -> Result<T, DeviceError> {
        let (offset_bytes, len_bytes) = range;
        self.begin().map_err(|source| DeviceError::Io { operation, offset_bytes, len_bytes, source })?;
        let done = work().await?;
        self.end();
        Ok(done)
    }
}

impl BlockDevice for NotedDevice {
    fn geometry(&self) -> Geometry {
        self.below.geometry()
    }

    fn read(&self, offset_bytes: u64, buf: IoBuf) -> IoFuture<'_, IoBuf> {
        self.below.read(offset_bytes, buf)
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        let range = (offset_bytes, data.len() as u64);
        Box::pin(self.noted(Operation::Write, range, move || self.below.write(offset_bytes, data, durability)))
    }

    fn write_zeroes(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let range = (offset_bytes, len_bytes);
        Box::pin(self.noted(Operation::Write, range, move || self.below.write_zeroes(offset_bytes, len_bytes)))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.below.flush()
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let range = (offset_bytes, len_bytes);
        Box::pin(self.noted(Operation::Discard, range, move || self.below.discard(offset_bytes, len_bytes)))
    }
}

/// How long a peer waits for the guardian of a daemon that has exited.
const GUARDIAN_MAX: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(2);

/// The open notes of another process. They stay readable after its exit.
#[derive(Debug)]
pub struct Notes(Vec<File>);

impl Notes {
    /// Opens the notes of the process `pid`, which must still be alive.
    pub fn of(pid: u32) -> Self {
        let target = format!("/memfd:{} (deleted)", name(pid));
        let is_note = |path: &Path| std::fs::read_link(path).is_ok_and(|found| found == Path::new(&target));
        let files = proc::open_files(pid).into_iter().flatten();
        let notes = files.filter(|path| is_note(path)).filter_map(|path| File::open(path).ok());
        // The process may have a note open more than once.
        let by_inode: BTreeMap<u64, File> =
            notes.filter_map(|note| Some((note.metadata().ok()?.ino(), note))).collect();
        Self(by_inode.into_values().collect())
    }

    /// Locks the notes. The daemon's guardian calls this, so that same-host peers wait until it drops them before they
    /// count the daemon as fenced.
    ///
    /// # Errors
    /// flock(2) failed.
    pub fn guard(&self) -> io::Result<()> {
        self.0.iter().try_for_each(File::lock)
    }

    /// Waits until the guardian of the exited process has unlocked the notes, or `GUARDIAN_MAX` has passed. Blocks.
    pub(crate) fn wait_for_guardian(&self) {
        let started = Instant::now();
        let is_guarded = |note: &File| match note.try_lock_shared() {
            Err(error) => matches!(error, TryLockError::WouldBlock),
            Ok(()) => note.unlock().is_err(),
        };
        while self.0.iter().any(is_guarded) {
            if started.elapsed() > GUARDIAN_MAX {
                tracing::warn!(
                    "timed out waiting for the guardian process of a failed node; programs on that mount may still \
                     see stale mapped pages"
                );
                return;
            }
            std::thread::sleep(POLL);
        }
    }

    /// Whether no write of the exited process can reach the disk any more. False if no note was found.
    pub(crate) fn are_clear(&self) -> bool {
        let is_clear = |note: &File| {
            let mut byte = [1];
            note.read_exact_at(&mut byte, 0).is_ok() && byte == [0]
        };
        !self.0.is_empty() && self.0.iter().all(is_clear)
    }
}

#[cfg(test)]
mod tests {
    use block::faulty::FaultyDevice;
    use block::mem::MemDevice;

    use super::*;

    #[test]
    fn wait_for_guardian_returns_when_the_guardian_unlocks() {
        let _device = NotedDevice::over(Arc::new(MemDevice::new(1 << 20))).unwrap();
        let (notes, guardian) = (Notes::of(std::process::id()), Notes::of(std::process::id()));
        notes.wait_for_guardian();
        guardian.guard().unwrap();
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| notes.wait_for_guardian());
            assert!(!waiting.is_finished());
            drop(guardian);
            waiting.join().unwrap();
        });
    }

    #[tokio::test]
    async fn note_is_set_while_a_write_is_in_flight_or_has_failed() {
        let faulty = Arc::new(FaultyDevice::new(Arc::new(MemDevice::new(1 << 20))));
        let device = NotedDevice::over(Arc::<FaultyDevice>::clone(&faulty)).unwrap();
        let notes = Notes::of(std::process::id());
        assert!(notes.are_clear());
        let write = |offset| device.write(offset, IoBuf::zeroed(4096), Durability::Durable);
        let slow = write(0);
        device.begin().unwrap();
        assert!(!notes.are_clear());
        slow.await.unwrap();
        assert!(!notes.are_clear(), "another one is on its way");
        device.end();
        assert!(notes.are_clear());
        device.discard(0, 4096).await.unwrap();
        assert!(notes.are_clear());
        faulty.fail_nth(Operation::Write, 0);
        assert!(write(4096).await.is_err());
        write(8192).await.unwrap();
        assert!(!notes.are_clear(), "what has failed may land late");
        drop(device);
        assert!(!notes.are_clear(), "it outlives the device");
    }
}

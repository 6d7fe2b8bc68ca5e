//! Whether a write of this process is on its way, or has failed: noted where other processes of this machine can still read it when this
//! one is gone.
//!
//! A process does not exit before its writes were answered. But how the last ones were answered, nobody hears any more, and what was
//! answered with an error may land late. Only of a process that had nothing on its way the exit is a proof at once.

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

/// The name of a process's note, by which others find it among its open files: it may have notes of its neighbours open as well.
pub fn name(pid: u32) -> String {
    format!("lunfs-under-way-{pid}")
}

/// A disk of which all processes of this machine can see whether this one writes to it. Everything that the process writes to the volume
/// has to go through it.
pub struct NotedDevice {
    below: Arc<dyn BlockDevice>,
    /// Writes without an answer, and those that have failed.
    count: Mutex<u64>,
    /// One byte in memory: 0 if there are none.
    note: File,
}

impl NotedDevice {
    /// # Errors
    /// There is no memory for the note.
    pub fn over(below: Arc<dyn BlockDevice>) -> io::Result<Arc<Self>> {
        let note = File::from(memfd_create(name(std::process::id()), MemfdFlags::CLOEXEC)?);
        note.write_all_at(&[0], 0)?;
        Ok(Arc::new(Self { below, count: Mutex::new(0), note }))
    }

    /// Before a write is submitted.
    fn begin(&self) -> io::Result<()> {
        let mut count = self.count.lock();
        if *count == 0 {
            self.note.write_all_at(&[1], 0)?;
        }
        *count += 1;
        Ok(())
    }

    /// After it has landed. One that failed never ends.
    fn end(&self) {
        let mut count = self.count.lock();
        // If the note stays as it is, others wait without need.
        if *count > 1 || self.note.write_all_at(&[0], 0).is_ok() {
            *count -= 1;
        }
    }

    async fn noted<'a, T>(
        &'a self,
        operation: Operation,
        place: (u64, u64),
        work: impl FnOnce() -> IoFuture<'a, T> + Send,
    ) -> Result<T, DeviceError> {
        let (offset_bytes, len_bytes) = place;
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
        let place = (offset_bytes, data.len() as u64);
        Box::pin(self.noted(Operation::Write, place, move || self.below.write(offset_bytes, data, durability)))
    }

    fn write_zeroes(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let place = (offset_bytes, len_bytes);
        Box::pin(self.noted(Operation::Write, place, move || self.below.write_zeroes(offset_bytes, len_bytes)))
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.below.flush()
    }

    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        let place = (offset_bytes, len_bytes);
        Box::pin(self.noted(Operation::Discard, place, move || self.below.discard(offset_bytes, len_bytes)))
    }
}

/// How long the guardian of a process may take after its end.
const GUARDIAN_MAX: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(2);

/// The notes of another process. They last as long as this, also without the process.
#[derive(Debug)]
pub struct Notes(Vec<File>);

impl Notes {
    /// Finds them while the process lives.
    pub fn of(pid: u32) -> Self {
        let target = format!("/memfd:{} (deleted)", name(pid));
        let is_note = |path: &Path| std::fs::read_link(path).is_ok_and(|found| found == Path::new(&target));
        let files = proc::open_files(pid).into_iter().flatten();
        let notes = files.filter(|path| is_note(path)).filter_map(|path| File::open(path).ok());
        // One may be open more than once.
        let by_inode: BTreeMap<u64, File> =
            notes.filter_map(|note| Some((note.metadata().ok()?.ino(), note))).collect();
        Self(by_inode.into_values().collect())
    }

    /// For the guardian of the process: others do not take it for dead before this is dropped.
    ///
    /// # Errors
    /// What the operating system reports.
    pub fn guard(&self) -> io::Result<()> {
        self.0.iter().try_for_each(File::lock)
    }

    /// Returns when the process, which has exited, has no guardian any more either. Blocks.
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
            std::thread::sleep(LOOK_AGAIN);
        }
    }

    /// Whether nothing that the process has written may land any more, now that it has exited.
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
    fn who_is_guarded_is_dead_when_the_guardian_says_so() {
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
    async fn others_see_whether_a_write_is_on_its_way_or_has_failed() {
        let faulty = Arc::new(FaultyDevice::new(Arc::new(MemDevice::new(1 << 20))));
        let device = NotedDevice::over(Arc::<FaultyDevice>::clone(&faulty)).unwrap();
        let notes = Notes::of(std::process::id());
        assert!(notes.are_clear());
        let write = |place| device.write(place, IoBuf::zeroed(4096), Durability::Durable);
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

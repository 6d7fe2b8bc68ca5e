//! Registers and finds daemons through their records: one small file in /run/lunfs for each mounted filesystem.
//!
//! A daemon holds an exclusive lock on its record until it exits. An unlocked record is therefore stale, whatever it
//! contains, and a process that obtains the lock knows that the daemon is gone. Any user may read a record, but only
//! root can lock it exclusively.
//!
//! At the end, the daemon writes its final state into the record and unlinks it. A process that has the file open can
//! still read that state. If the volume is to be remounted automatically, the record stays: the next daemon reads the
//! volume's UUID from it and unlinks it.

use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use block::ofd::{self, LockType};
use serde::{Deserialize, Serialize};
use support::proc;
use support::process::ProcessHandle;
use support::runtime_files;

use crate::mountinfo::FsId;

/// The maximum length of a record, in bytes. Paths are limited, so a valid record is shorter.
const RECORD_MAX_BYTES: u64 = 64 << 10;
const RECORD: &str = "json";
const STANDBY: &str = "standby";
/// The extension of the file that [`obstacle`] reads.
const OBSTACLE: &str = "obstacle";

/// The information that a daemon publishes about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The PID of the daemon.
    pub pid: u32,
    /// The device it serves.
    #[serde(with = "control::path")]
    pub device: PathBuf,
    /// The path on which the volume was mounted.
    #[serde(with = "control::path")]
    pub mounted_on: PathBuf,
    /// Other nodes may have the device mounted as well, also on this machine.
    #[serde(default)]
    pub shared: bool,
    /// The UUID of the volume.
    #[serde(default)]
    pub volume: Option<[u8; 16]>,
    /// The state of the daemon.
    pub state: State,
}

/// The lifecycle state of a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It serves requests.
    Serving,
    /// The volume is unmounted, and the daemon is writing back dirty data.
    Stopping,
    /// The daemon has finished, and all data is on disk.
    Clean,
    /// It ended with this error.
    Failed(String),
}

impl Record {
    /// The record of the daemon of `fs`, whether that daemon is alive or dead.
    #[must_use]
    pub fn left_by(fs: FsId) -> Option<Self> {
        files_of(fs, RECORD).find_map(|path| read(&mut File::open(path).ok()?).ok())
    }

    /// Removes the record that a dead daemon of `fs` has left.
    pub fn forget(fs: FsId) {
        for path in files_of(fs, RECORD) {
            _ = std::fs::remove_file(path);
        }
    }
}

/// The paths that a file about `fs` can have.
fn files_of(fs: FsId, extension: &str) -> impl Iterator<Item = PathBuf> {
    runtime_files::named(format!("{fs}.{extension}"))
}

/// A marker file which shows that a guardian holds the connection of a mount for the next daemon. It is valid only
/// while it is locked.
#[derive(Debug)]
pub struct StandbyMarker {
    file: File,
    path: PathBuf,
}

impl StandbyMarker {
    /// Creates and locks the marker file. Returns `None` if no runtime directory is writable.
    pub fn create(fs: FsId) -> Option<Self> {
        files_of(fs, STANDBY).find_map(|path| {
            std::fs::remove_file(&path).ok();
            std::fs::remove_file(path.with_extension(OBSTACLE)).ok();
            let file = File::create_new(&path).ok()?;
            ofd::wait_for(&file, LockType::Exclusive).ok().map(|()| Self { file, path })
        })
    }

    /// Records that the previous daemon had changes which may not be on the disk.
    pub fn note_loss(&self) {
        (&self.file).write_all(b"lost").ok();
    }

    /// Records why a new daemon could not take over. The guardian removes that file together with its marker.
    pub fn note_obstacle(fs: FsId, reason: &str) {
        for marker in files_of(fs, STANDBY).filter(|marker| marker.exists()) {
            _ = std::fs::write(marker.with_extension(OBSTACLE), reason);
        }
    }

    fn find(fs: FsId) -> Option<File> {
        files_of(fs, STANDBY).find_map(|path| open_if_locked(&path))
    }

    /// For how long `fs` has had no daemon.
    pub fn age(fs: FsId) -> Option<Duration> {
        Self::find(fs)?.metadata().ok()?.modified().ok()?.elapsed().ok()
    }

    /// Whether `fs` has no daemon, and the previous one may have lost changes.
    pub fn shows_loss(fs: FsId) -> bool {
        Self::find(fs).is_some_and(|marker| marker.metadata().is_ok_and(|metadata| metadata.len() > 0))
    }
}

impl Drop for StandbyMarker {
    fn drop(&mut self) {
        std::fs::remove_file(&self.path).ok();
        std::fs::remove_file(self.path.with_extension(OBSTACLE)).ok();
    }
}

/// Why the last attempt to replace the daemon of `fs` has failed.
#[must_use]
pub fn obstacle(fs: FsId) -> Option<Vec<u8>> {
    files_of(fs, OBSTACLE).find_map(|path| std::fs::read(path).ok())
}

/// Whether programs that use `fs` wait for a new daemon.
#[must_use]
pub fn awaits_daemon(fs: FsId) -> bool {
    StandbyMarker::find(fs).is_some()
}

/// The locked record of this daemon.
#[derive(Debug)]
pub struct Registration {
    file: File,
    path: PathBuf,
    record: Record,
}

/// The record of another daemon, which was alive when the file was opened.
#[derive(Debug)]
pub struct Registered {
    file: File,
    path: PathBuf,
    /// The daemon's process. It is opened at once, because the executable of an exiting process can no longer be
    /// identified.
    process: Option<ProcessHandle>,
    /// The content of the record when it was last read.
    pub record: Record,
}

pub(crate) fn open_if_locked(path: &Path) -> Option<File> {
    File::open(path).ok().filter(|file| ofd::is_locked(file).unwrap_or(false))
}

/// The control socket that belongs to a record.
fn socket_of(record: &Path) -> PathBuf {
    record.with_extension("sock")
}

impl Registration {
    /// Registers this process as the daemon of `fs`.
    ///
    /// # Errors
    /// No runtime directory is writable.
    pub fn new(fs: FsId, record: &Record) -> io::Result<Self> {
        let mut error = io::Error::from(io::ErrorKind::NotFound);
        for folder in runtime_files::folders() {
            match Self::new_in(&folder, fs, record.clone()) {
                Ok(registration) => return Ok(registration),
                Err(failed) => error = failed,
            }
        }
        Err(error)
    }

    fn new_in(folder: &Path, fs: FsId, record: Record) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let path = folder.join(format!("{fs}.{RECORD}"));
        // The device number belongs to this daemon's live mount, so an existing record is obsolete. It is stale, or its
        // daemon is still writing back after an unmount and no longer needs the path. If /run is full, a new file would
        // get no space, so a stale record is reused.
        let is_full = rustix::fs::statvfs(folder).is_ok_and(|space| space.f_blocks > 0 && space.f_bfree == 0);
        let reuses =
            is_full && File::open(&path).and_then(|old| ofd::is_locked(&old)).is_ok_and(|is_locked| !is_locked);
        if !reuses {
            std::fs::remove_file(&path).ok();
        }
        // Mode 0600 keeps other users from opening a new record before it is locked.
        let file = File::options().read(true).write(true).create_new(!reuses).mode(0o600).open(&path)?;
        ofd::wait_for(&file, LockType::Exclusive)?;
        let mut registration = Self { file, path, record };
        registration.write()?;
        registration.file.set_permissions(Permissions::from_mode(0o644))?;
        Ok(registration)
    }

    /// The path of the control socket on which the daemon must listen.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        socket_of(&self.path)
    }

    /// Publishes the state of the daemon.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn set_state(&mut self, state: State) -> io::Result<()> {
        self.record.state = state;
        self.write()
    }

    /// Unlinks the record. The daemon must have closed the device, because a mount that finds no record expects the
    /// device to be free. The lock and the final state remain until the process exits.
    pub fn unlink(self) {
        // A later mount may have received the same device number, and its record then has this path.
        if self.owns_path() {
            std::fs::remove_file(&self.path).ok();
        }
        // The file stays open, because closing it would release the lock, which signals that the process is gone.
        std::mem::forget(self.file);
    }

    fn owns_path(&self) -> bool {
        use std::os::unix::fs::MetadataExt;
        match (self.file.metadata(), self.path.metadata()) {
            (Ok(own), Ok(named)) => (own.dev(), own.ino()) == (named.dev(), named.ino()),
            _ => false,
        }
    }

    fn write(&mut self) -> io::Result<()> {
        let text = serde_json::to_vec(&self.record)?;
        self.file.seek(SeekFrom::Start(0))?;
        self.file.write_all(&text)?;
        self.file.set_len(text.len() as u64)
    }
}

impl Registered {
    /// The living daemon of `fs`, if one is registered.
    #[must_use]
    pub fn of(fs: FsId) -> Option<Self> {
        files_of(fs, RECORD).find_map(|path| Self::open(&path))
    }

    /// The living daemon that serves `device`, if one is registered.
    #[must_use]
    pub fn serving(device: &Path) -> Option<Self> {
        Self::all().into_iter().find(|found| found.record.device == device)
    }

    /// Whether the daemon served requests when its record was last read.
    pub fn is_serving(&self) -> bool {
        self.record.state == State::Serving
    }

    /// A live daemon that prevents a new mount of `device`. If the new mount is shared (`shares`), other shared mounts
    /// do not conflict.
    #[must_use]
    pub fn conflicting(device: &Path, shares: bool) -> Option<Self> {
        Self::all().into_iter().find(|found| found.record.device == device && !(shares && found.record.shared))
    }

    /// All living daemons that are registered.
    #[must_use]
    pub fn all() -> Vec<Self> {
        runtime_files::with_extension(RECORD).filter_map(|path| Self::open(&path)).collect()
    }

    /// The filesystem that the daemon serves.
    pub(crate) fn fs(&self) -> Option<FsId> {
        FsId::parse(self.path.file_stem()?.to_str()?)
    }

    /// The path of the daemon's control socket.
    #[must_use]
    pub(crate) fn socket(&self) -> PathBuf {
        socket_of(&self.path)
    }

    /// Returns `None` if the file is not locked, which means that the record is stale.
    fn open(path: &Path) -> Option<Self> {
        let mut file = open_if_locked(path)?;
        let record = read(&mut file).ok()?;
        Some(Self { file, path: path.to_owned(), process: process_of(&record), record })
    }

    /// Reads the record again.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn refresh(&mut self) -> io::Result<&Record> {
        self.record = read(&mut self.file)?;
        Ok(&self.record)
    }

    /// Waits until the daemon's process is gone, and returns its final record.
    ///
    /// # Errors
    /// Waiting or reading has failed.
    pub fn wait(mut self) -> io::Result<Record> {
        // The lock is shared, so that concurrent readers do not mistake this process for the daemon.
        ofd::wait_for(&self.file, LockType::Shared)?;
        if let Some(process) = &self.process {
            process.wait(None)?;
        }
        Ok(self.refresh()?.clone())
    }
}

/// The process of a record, if it is visible to this one. The record's lock shows only that the daemon has closed its
/// files; the process shows when it has exited completely.
fn process_of(record: &Record) -> Option<ProcessHandle> {
    let process = ProcessHandle::open(record.pid).ok()??;
    // In this process's PID namespace, the PID may belong to an unrelated process.
    let same = proc::link(record.pid, "exe").ok()?;
    let ours = std::env::current_exe().ok()?;
    (same.file_name()? == ours.file_name()?).then_some(process)
}

fn read(file: &mut File) -> io::Result<Record> {
    file.seek(SeekFrom::Start(0))?;
    let mut text = Vec::new();
    file.take(RECORD_MAX_BYTES).read_to_end(&mut text)?;
    // The daemon may be overwriting a longer record with a shorter one, so trailing bytes are ignored.
    let mut records = serde_json::Deserializer::from_slice(&text).into_iter();
    Ok(records.next().ok_or(io::ErrorKind::UnexpectedEof)??)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FS: FsId = FsId { major: 0, minor: 7 };

    fn record(device: &str) -> Record {
        Record {
            pid: std::process::id(),
            device: device.into(),
            mounted_on: "/mnt".into(),
            shared: false,
            volume: Some([1; 16]),
            state: State::Serving,
        }
    }

    fn folder(name: &str) -> PathBuf {
        let folder = std::env::temp_dir().join(format!("lunfs-registry-{name}-{}", std::process::id()));
        std::fs::remove_dir_all(&folder).ok();
        folder
    }

    #[test]
    fn a_registered_daemon_is_found_as_long_as_it_holds_its_file() {
        let folder = folder("found");
        let path = folder.join("0:7.json");
        let registration = Registration::new_in(&folder, FS, record("/dev/x")).unwrap();
        let found = Registered::open(&path).unwrap();
        assert_eq!(found.record.device, Path::new("/dev/x"));
        assert_eq!(found.record.state, State::Serving);
        drop(registration);
        assert!(Registered::open(&path).is_none(), "without a lock it is left over");
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn stale_record_does_not_block_the_next_daemon() {
        let folder = folder("left");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("0:7.json"), "{ a torn rec").unwrap();
        assert!(Registered::open(&folder.join("0:7.json")).is_none());
        let registration = Registration::new_in(&folder, FS, record("/dev/x")).unwrap();
        drop(registration);
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn old_daemon_does_not_unlink_the_record_of_a_new_mount_with_its_number() {
        let folder = folder("number");
        let path = folder.join("0:7.json");
        let old = Registration::new_in(&folder, FS, record("/dev/old")).unwrap();
        let new = Registration::new_in(&folder, FS, record("/dev/new")).unwrap();
        old.unlink();
        assert_eq!(Registered::open(&path).unwrap().record.device, Path::new("/dev/new"));
        new.unlink();
        assert!(!path.exists());
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn concurrent_readers_do_not_make_registration_fail() {
        let folder = folder("look");
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("0:7.json");
        let stop = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    Registered::open(&path);
                }
            });
            for _ in 0..2000 {
                let made = Registration::new_in(&folder, FS, record("/dev/x"));
                if made.is_err() {
                    stop.store(true, std::sync::atomic::Ordering::Relaxed);
                }
                drop(made.unwrap());
            }
            stop.store(true, std::sync::atomic::Ordering::Relaxed);
        });
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_record_is_read_while_a_shorter_one_replaces_it() {
        let folder = folder("torn");
        let path = folder.join("0:7.json");
        let mut registration = Registration::new_in(&folder, FS, record("/dev/x")).unwrap();
        registration.set_state(State::Clean).unwrap();
        registration.file.write_all(b"ping\"}").unwrap();
        assert_eq!(Registered::open(&path).unwrap().record.state, State::Clean);
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn final_state_is_readable_after_the_record_is_unlinked() {
        let folder = folder("last");
        let path = folder.join("0:7.json");
        let mut registration = Registration::new_in(&folder, FS, record("/dev/x")).unwrap();
        let mut found = Registered::open(&path).unwrap();
        registration.set_state(State::Failed("a longer state than before".to_owned())).unwrap();
        registration.unlink();
        assert!(!path.exists());
        assert_eq!(found.refresh().unwrap().state, State::Failed("a longer state than before".to_owned()));
        std::fs::remove_dir_all(folder).unwrap();
    }
}

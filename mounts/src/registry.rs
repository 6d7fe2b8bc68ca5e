//! Where a daemon can be found: one small file in /run/lunfs for each mounted filesystem.
//!
//! The daemon holds a lock on its file as long as it lives. So a file without a lock is left over from a dead daemon,
//! whatever it says, and whoever gets the lock knows that the daemon is gone. Everybody may read it, and only root can lock others out.
//! The daemon writes how it ended into the file and removes its name; who has it open can still read it. If the volume is to be mounted again
//! by itself, the next daemon removes the name, and reads there which volume it was.

use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use block::ofd::{self, Lock};
use cluster::fence::process::Process;
use node::linux::folders;
use serde::{Deserialize, Serialize};
use support::proc;

use crate::mountinfo::FsId;

/// Longest record that is read, in bytes: paths are limited, so nothing sensible is longer.
const RECORD_MAX_BYTES: u64 = 64 << 10;
/// The extension of the file that [`obstacle`] reads.
const OBSTACLE: &str = "obstacle";

/// What a daemon says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its process.
    pub pid: u32,
    /// The device it serves.
    pub device: PathBuf,
    /// Where it was mounted.
    pub mounted_on: PathBuf,
    /// Other nodes may have the device mounted as well, also on this machine.
    #[serde(default)]
    pub shared: bool,
    /// The UUID of the volume.
    #[serde(default)]
    pub volume: Option<[u8; 16]>,
    /// How far it is.
    pub state: State,
}

/// How far a daemon is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It serves requests.
    Serving,
    /// Nothing is mounted any more; what is dirty is being written.
    Stopping,
    /// All is on disk.
    Clean,
    /// It ended with this error.
    Failed(String),
}

impl Record {
    /// What this process says when it begins to serve.
    #[must_use]
    pub fn of_this(device: &Path, mounted_on: &Path, shared: bool, volume: [u8; 16]) -> Self {
        Self {
            pid: std::process::id(),
            device: device.to_owned(),
            mounted_on: mounted_on.to_owned(),
            shared,
            volume: Some(volume),
            state: State::Serving,
        }
    }

    /// What the daemon of `fs` has left, dead or not.
    #[must_use]
    pub fn left_by(fs: FsId) -> Option<Self> {
        folders().iter().find_map(|folder| read(&mut File::open(file_of(folder, fs)).ok()?).ok())
    }

    /// Takes away what a dead daemon of `fs` has left.
    pub fn forget(fs: FsId) {
        folders().iter().for_each(|folder| _ = std::fs::remove_file(file_of(folder, fs)));
    }
}

fn file_of(folder: &Path, fs: FsId) -> PathBuf {
    folder.join(format!("{fs}.json"))
}

/// The sign that a guardian holds the connection of a mount for the next daemon. It counts while it is locked.
#[derive(Debug)]
#[doc(hidden)]
pub struct StandbySign {
    file: File,
    path: PathBuf,
}

impl StandbySign {
    /// `None`: no folder can be written to.
    pub fn put_up(fs: FsId) -> Option<Self> {
        folders().iter().find_map(|folder| {
            let path = file_of(folder, fs).with_extension("standby");
            std::fs::remove_file(&path).ok();
            std::fs::remove_file(path.with_extension(OBSTACLE)).ok();
            let file = File::create_new(&path).ok()?;
            ofd::wait_for(&file, Lock::Exclusive).ok().map(|()| Self { file, path })
        })
    }

    /// Records that the previous daemon had changes which may not be on the disk.
    pub fn note_loss(&self) {
        (&self.file).write_all(b"lost").ok();
    }

    /// Records why a new daemon could not take over. The guardian removes that with its sign.
    pub fn note_obstacle(fs: FsId, reason: &str) {
        let signs = folders().into_iter().map(|folder| file_of(&folder, fs).with_extension("standby"));
        signs.filter(|sign| sign.exists()).for_each(|sign| _ = std::fs::write(sign.with_extension(OBSTACLE), reason));
    }

    fn find(fs: FsId) -> Option<File> {
        let mut signs =
            folders().into_iter().filter_map(|it| File::open(file_of(&it, fs).with_extension("standby")).ok());
        signs.find(|sign| ofd::is_locked(sign).is_ok_and(|is_locked| is_locked))
    }

    /// Whether `fs` has no daemon, and the previous one may have lost changes.
    pub fn shows_loss(fs: FsId) -> bool {
        Self::find(fs).is_some_and(|sign| sign.metadata().is_ok_and(|metadata| metadata.len() > 0))
    }
}

impl Drop for StandbySign {
    fn drop(&mut self) {
        std::fs::remove_file(&self.path).ok();
        std::fs::remove_file(self.path.with_extension(OBSTACLE)).ok();
    }
}

/// Why the last attempt to replace the daemon of `fs` has failed.
#[doc(hidden)]
#[must_use]
pub fn obstacle(fs: FsId) -> Option<Vec<u8>> {
    folders().iter().find_map(|folder| std::fs::read(file_of(folder, fs).with_extension(OBSTACLE)).ok())
}

/// Whether programs that use `fs` wait for a new daemon.
#[must_use]
pub fn awaits_daemon(fs: FsId) -> bool {
    StandbySign::find(fs).is_some()
}

/// The file of this daemon.
#[derive(Debug)]
pub struct Registration {
    file: File,
    path: PathBuf,
    record: Record,
}

/// The file of another daemon, which lived when it was opened.
#[derive(Debug)]
pub struct Registered {
    file: File,
    path: PathBuf,
    /// Its process. Looked for while it lives: of one that is ending it can no longer be told which program it runs.
    process: Option<Process>,
    /// What it said then.
    pub record: Record,
}

/// The control socket that belongs to a record.
fn socket_of(record: &Path) -> PathBuf {
    record.with_extension("sock")
}

impl Registration {
    /// Registers this process as the daemon of `fs`.
    ///
    /// # Errors
    /// When no folder can be written to.
    pub fn new(fs: FsId, record: &Record) -> io::Result<Self> {
        let mut error = io::Error::from(io::ErrorKind::NotFound);
        for folder in folders() {
            match Self::new_in(&folder, fs, record.clone()) {
                Ok(registration) => return Ok(registration),
                Err(failed) => error = failed,
            }
        }
        Err(error)
    }

    fn new_in(folder: &Path, fs: FsId, record: Record) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let path = file_of(folder, fs);
        // The number is that of a live mount of ours. Whoever stands there has lost it: left over, or a daemon that is
        // still writing after its mount has gone, and that does not need the name any more.
        // In a full /run, only the record of the previous daemon has room.
        let is_full = rustix::fs::statvfs(folder).is_ok_and(|space| space.f_blocks > 0 && space.f_bfree == 0);
        let reuses =
            is_full && File::open(&path).and_then(|old| ofd::is_locked(&old)).is_ok_and(|is_locked| !is_locked);
        if !reuses {
            std::fs::remove_file(&path).ok();
        }
        // Nobody else opens a new one before it is locked.
        let file = File::options().read(true).write(true).create_new(!reuses).mode(0o600).open(&path)?;
        ofd::wait_for(&file, Lock::Exclusive)?;
        let mut registration = Self { file, path, record };
        registration.write()?;
        registration.file.set_permissions(Permissions::from_mode(0o644))?;
        Ok(registration)
    }

    /// Where the daemon is to listen to commands.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        socket_of(&self.path)
    }

    /// Tells how far the daemon is.
    ///
    /// # Errors
    /// What writing the file reports.
    pub fn set_state(&mut self, state: State) -> io::Result<()> {
        self.record.state = state;
        self.write()
    }

    /// Takes the file away, when nothing of the device is in use any more: a mount that finds no file expects a free
    /// device. The lock, and what the daemon said last, stay until the process is gone.
    pub fn take_away(self) {
        // A later mount may have got the number, and the name with it.
        if self.has_its_name() {
            std::fs::remove_file(&self.path).ok();
        }
        // Not closed: closing gives the lock back, which says that the process is gone.
        std::mem::forget(self.file);
    }

    fn has_its_name(&self) -> bool {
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
        folders().iter().find_map(|folder| Self::open(&file_of(folder, fs)))
    }

    /// The living daemon that serves `device`, if one is registered.
    #[must_use]
    pub fn serving(device: &Path) -> Option<Self> {
        Self::all().into_iter().find(|found| found.record.device == device)
    }

    /// The same, but none that shares it with others, as who `shares` it does not mind.
    #[must_use]
    pub fn in_the_way(device: &Path, shares: bool) -> Option<Self> {
        Self::all().into_iter().find(|found| found.record.device == device && !(shares && found.record.shared))
    }

    /// All living daemons that are registered.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let files = folders().into_iter().filter_map(|folder| std::fs::read_dir(folder).ok()).flatten().flatten();
        let records = files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|kind| kind == "json"));
        records.filter_map(|path| Self::open(&path)).collect()
    }

    /// The filesystem that the daemon serves.
    pub(crate) fn fs(&self) -> Option<FsId> {
        let (major, minor) = self.path.file_stem()?.to_str()?.split_once(':')?;
        Some(FsId { major: major.parse().ok()?, minor: minor.parse().ok()? })
    }

    /// Where the daemon can be talked to.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        socket_of(&self.path)
    }

    /// `None` if nobody holds the file's lock: then it is left over.
    fn open(path: &Path) -> Option<Self> {
        let mut file = File::open(path).ok()?;
        if !ofd::is_locked(&file).is_ok_and(|is_locked| is_locked) {
            return None;
        }
        let record = read(&mut file).ok()?;
        Some(Self { file, path: path.to_owned(), process: process_of(&record), record })
    }

    /// What the daemon says of itself now.
    ///
    /// # Errors
    /// What reading the file reports.
    pub fn refresh(&mut self) -> io::Result<&Record> {
        self.record = read(&mut self.file)?;
        Ok(&self.record)
    }

    /// Waits until the daemon's process is gone, and returns the last thing it said.
    ///
    /// # Errors
    /// What waiting or reading reports.
    pub fn wait(mut self) -> io::Result<Record> {
        // Shared, so that others who look meanwhile do not take this process for the daemon.
        ofd::wait_for(&self.file, Lock::Shared)?;
        if let Some(process) = &self.process {
            process.wait(None)?;
        }
        Ok(self.refresh()?.clone())
    }
}

/// The process behind a file, if it is one that can be seen from here. The file's lock alone tells that the process has
/// closed its files; the process tells when it is gone as a whole.
fn process_of(record: &Record) -> Option<Process> {
    let process = Process::open(record.pid).ok()??;
    // The number could belong to somebody else in this process's view of the system.
    let same = proc::link(record.pid, "exe").ok()?;
    let ours = std::env::current_exe().ok()?;
    (same.file_name()? == ours.file_name()?).then_some(process)
}

fn read(file: &mut File) -> io::Result<Record> {
    file.seek(SeekFrom::Start(0))?;
    let mut text = Vec::new();
    file.take(RECORD_MAX_BYTES).read_to_end(&mut text)?;
    // A shorter record may just be written over a longer one, of which the end is still there.
    let mut records = serde_json::Deserializer::from_slice(&text).into_iter();
    Ok(records.next().ok_or(io::ErrorKind::UnexpectedEof)??)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FS: FsId = FsId { major: 0, minor: 7 };

    fn record(device: &str) -> Record {
        Record::of_this(Path::new(device), Path::new("/mnt"), false, [1; 16])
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
    fn a_left_over_file_does_not_stop_the_next_daemon() {
        let folder = folder("left");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("0:7.json"), "{ a torn rec").unwrap();
        assert!(Registered::open(&folder.join("0:7.json")).is_none());
        let registration = Registration::new_in(&folder, FS, record("/dev/x")).unwrap();
        drop(registration);
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_daemon_that_still_writes_does_not_take_the_name_from_the_mount_that_got_its_number() {
        let folder = folder("number");
        let path = folder.join("0:7.json");
        let old = Registration::new_in(&folder, FS, record("/dev/old")).unwrap();
        let new = Registration::new_in(&folder, FS, record("/dev/new")).unwrap();
        old.take_away();
        assert_eq!(Registered::open(&path).unwrap().record.device, Path::new("/dev/new"));
        new.take_away();
        assert!(!path.exists());
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn those_who_only_look_are_in_nobodys_way() {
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
    fn the_last_words_can_be_read_after_the_name_is_gone() {
        let folder = folder("last");
        let path = folder.join("0:7.json");
        let mut registration = Registration::new_in(&folder, FS, record("/dev/x")).unwrap();
        let mut found = Registered::open(&path).unwrap();
        registration.set_state(State::Failed("a longer state than before".to_owned())).unwrap();
        registration.take_away();
        assert!(!path.exists());
        assert_eq!(found.refresh().unwrap().state, State::Failed("a longer state than before".to_owned()));
        std::fs::remove_dir_all(folder).unwrap();
    }
}

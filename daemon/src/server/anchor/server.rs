//! Implements the process that serves an anchor.
//!
//! The main thread holds the loop device and dirties its page. A second one serves the backing file, and has a
//! descriptor table of its own: closing a block device takes a mutex that sync(2) holds while it waits for a write, so
//! a killed thread with both descriptors would wait for itself. The process does not log, because the log's descriptor
//! would exist in only one of the tables.

#![allow(unsafe_code)] // No library wraps sync_file_range(2).

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use block::ofd::{self, LockType};
use fuse::native::backing;
use fuse::proxy::{self, worker};
use mounts::connection;
use mounts::mountinfo::FsId;
use parking_lot::Mutex;

use super::{Progress, server_byte, signature};
use crate::error::status;
use crate::system::anchor;

/// The first command-line argument of a server. An optional second one is the UUID that the anchor shows.
pub const ARGUMENT: &str = "--anchor";

/// How long a write waits for the main thread. Memory compaction can lock the page until the write has ended.
const JOB_MAX: Duration = Duration::from_secs(5);
/// How long the kernel may take to destroy the superblock after the last daemon has exited, and how often that is
/// checked.
const UNMOUNT_MAX: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No write has arrived yet.
    Untested,
    Tested,
    Mounted(FsId),
}

/// A job for the main thread.
enum Job {
    /// Dirties the page, and confirms that on this channel.
    Dirty(Sender<()>),
    /// Clears the error of an earlier write, and confirms that likewise. The kernel keeps it for the next syncfs(2),
    /// which would fail although the cause is gone.
    ClearError(Sender<()>),
    /// No daemon or guardian holds the mount's connection any longer.
    End,
}

/// Serves an anchor for the daemon that has started this process. `arguments` follow [`ARGUMENT`]. To be called before
/// anything else in the process. Returns the exit status.
#[must_use]
pub fn run_as_server(arguments: &[OsString]) -> u8 {
    crate::server::proxy::prepare_helper(c"lunfs-anchor");
    let uuid = arguments.first().and_then(|uuid| uuid::Uuid::try_parse(uuid.to_str()?).ok());
    let Ok(daemon) = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from) else { return status::SYSTEM };
    let Err(error) = run(&daemon, &signature::page(uuid.map(uuid::Uuid::into_bytes))) else { return status::OK };
    report(&daemon, &Err(error.to_string())).ok();
    status::SYSTEM
}

fn report(mut daemon: &UnixStream, progress: &Progress) -> io::Result<()> {
    writeln!(daemon, "{}", serde_json::to_string(progress)?)
}

fn run(mut daemon: &UnixStream, page: &[u8]) -> io::Result<()> {
    let phase = Arc::new(Mutex::new(Phase::Untested));
    let (jobs, queue) = mpsc::channel();
    let fuse = support::features::open_fuse()?;
    let mount = backing::mount(&fuse)?;
    start_serving(fuse, page.to_vec(), Arc::clone(&phase), jobs.clone())?;
    let backing = File::options().read(true).write(true).open(format!("/proc/self/fd/{}", mount.as_raw_fd()))?;
    // The loop driver takes the size that the kernel has cached.
    backing.metadata()?;
    let (device, fs) = anchor::attach(backing.as_fd())?;
    let device = File::from(device);
    drop((backing, mount));
    // A security module may forbid the loop driver to write the file.
    device.write_all_at(page, 0).and_then(|()| device.sync_data())?;
    if *phase.lock() != Phase::Tested {
        return Err(io::Error::other("writes to the loop device do not arrive"));
    }
    report(daemon, &Ok((fs.major, fs.minor)))?;
    daemon.read_exact(&mut [0])?;
    connection::make_visible(fs).ok();
    *phase.lock() = Phase::Mounted(fs);
    // After mount(2), which sets the block size and may drop the page.
    device.write_all_at(page, 0)?;
    let locks = support::features::open_fuse()?;
    ofd::try_lock(&locks, LockType::Exclusive, server_byte(fs))?;
    std::thread::Builder::new().spawn(move || {
        ofd::wait_for_part(&locks, LockType::Exclusive, proxy::holder_byte(connection::number(fs))).ok();
        jobs.send(Job::End).ok();
    })?;
    report(daemon, &Ok((fs.major, fs.minor)))?;
    keep_dirty(&device, page, &queue)?;
    // The page of a dead mount stays dirty, so that its write fails and the next syncfs(2) with it.
    let began = Instant::now();
    while began.elapsed() < UNMOUNT_MAX {
        if connection::is_alive(fs) == Some(false) {
            return device.sync_data();
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

fn keep_dirty(device: &File, page: &[u8], queue: &Receiver<Job>) -> io::Result<()> {
    loop {
        let confirmation = match queue.recv() {
            Ok(Job::Dirty(confirmation)) => device.write_all_at(page, 0).map(|()| confirmation)?,
            Ok(Job::ClearError(confirmation)) => {
                // A wait for a range beyond the page returns at once, and consumes the error.
                // SAFETY: the call takes only numbers.
                unsafe { libc::sync_file_range(device.as_raw_fd(), 1 << 20, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE) };
                confirmation
            }
            Ok(Job::End) | Err(_) => return Ok(()),
        };
        confirmation.send(()).ok();
    }
}

/// Starts the thread that serves the backing file. The process exits when that connection ends.
fn start_serving(fuse: OwnedFd, page: Vec<u8>, phase: Arc<Mutex<Phase>>, jobs: Sender<Job>) -> io::Result<()> {
    let (isolated, is_isolated) = mpsc::channel::<()>();
    let number = fuse.as_raw_fd();
    std::thread::Builder::new().spawn(move || {
        let fuse = worker::isolate(number);
        drop(isolated);
        std::mem::forget(worker::pin_namespace());
        let mut has_failed = false;
        // With small blocks, the page can arrive in parts. Its writeback ends only with the last reply.
        let on_write = |offset| offset != 0 || write(&phase, &jobs, &mut has_failed);
        fuse.and_then(|fuse| backing::serve(fuse, &page, on_write)).ok();
        // Before that, the main thread reports the cause.
        if matches!(*phase.lock(), Phase::Mounted(_)) {
            std::process::exit(status::SYSTEM.into());
        }
    })?;
    is_isolated.recv().ok();
    Ok(())
}

/// Handles a write of the page, and returns whether it succeeds. `has_failed` keeps the outcome for the next one.
fn write(phase: &Mutex<Phase>, jobs: &Sender<Job>, has_failed: &mut bool) -> bool {
    let fs = match &mut *phase.lock() {
        Phase::Mounted(fs) => *fs,
        earlier => {
            *earlier = Phase::Tested;
            return true;
        }
    };
    // The kernel also writes the page after DESTROY, whose reply has waited for the commit.
    if connection::is_alive(fs) == Some(false) {
        return true;
    }
    let run = |job: fn(Sender<()>) -> Job| {
        let (confirmation, confirmed) = mpsc::channel();
        jobs.send(job(confirmation)).is_ok() && confirmed.recv_timeout(JOB_MAX).is_ok()
    };
    let is_dirty = run(Job::Dirty);
    let succeeds = mounts::sync::commit_mount(fs, true).is_ok() && is_dirty;
    if std::mem::replace(has_failed, !succeeds) && succeeds {
        run(Job::ClearError);
    }
    succeeds
}

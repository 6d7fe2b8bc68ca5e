//! Manages the daemon's [guardian](crate::guardian): starts it, sends it heartbeats, and replaces it if it fails.

use std::io::{self, PipeReader, PipeWriter, Read};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuse::Notifier;
use fuse_mount::takeover::Ledger;
use mounts::connection;
use mounts::mountinfo::FsId;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Runtime;

use crate::guardian::claim::{ClaimStore, STORE_VARIABLE};
use crate::guardian::link::{CacheNote, DESCRIPTORS, GUARD, Message, WORKING_DIR};
use crate::guardian::machine::Ending;

/// The delay before another attempt to start a guardian.
const RESPAWN_DELAY: Duration = Duration::from_secs(10);
/// How long a guardian may take to start. It usually takes milliseconds.
const START_MAX: Duration = Duration::from_secs(60);

/// The daemon's handle of its guardian process.
pub(super) struct GuardianHandle {
    pub(super) link: Mutex<GuardianLink>,
    pub(super) cache_note: Arc<CacheNote>,
    /// Present if the guardian starts a new daemon.
    pub(super) claim: Option<ClaimStore>,
    pub(super) ledger: Arc<Ledger>,
    /// Returns the heartbeat message, and the time until the next one.
    pub(super) heartbeat: Box<dyn Fn() -> (Message, Duration) + Send + Sync>,
    pub(super) kernel: Notifier,
    pub(super) fs: FsId,
    /// The directory against which relative paths in this program's arguments are resolved.
    pub(super) working_dir: PathBuf,
}

#[derive(Default)]
pub(super) struct GuardianLink {
    /// If this is closed without a last message, the guardian concludes that the daemon has died.
    pipe: Option<PipeWriter>,
    /// The daemon's last message, once it is exiting. A guardian that is being started gets it too.
    ending: Option<Ending>,
    /// The guardian has ended, and no other could be started.
    is_missing: bool,
}

impl GuardianLink {
    fn end_if_dismissed(&mut self) {
        if let Some(ending) = self.ending
            && let Some(pipe) = self.pipe.take()
        {
            Message::Ends(ending).send(&pipe);
        }
    }
}

impl GuardianHandle {
    /// Starts the guardian. If `awaits_start`, blocks until it is ready, and fails if it exits instead.
    pub(super) fn start(self, runtime: &Runtime, awaits_start: bool) -> io::Result<Arc<Self>> {
        self.claim.iter().for_each(ClaimStore::fill);
        let (child, ready) = self.spawn()?;
        let child = if awaits_start { self.await_start(child, ready)? } else { child };
        let guardian = Arc::new(self);
        runtime.spawn(Arc::clone(&guardian).supervise(child));
        Ok(guardian)
    }

    /// Tells the guardian how the daemon ends. Only the first call has an effect. If a new daemon is to follow, the
    /// guardian reads the connection from now on.
    pub(super) fn dismiss(&self, ending: Ending) {
        let mut link = self.link.lock();
        link.ending.get_or_insert(ending);
        link.end_if_dismissed();
    }

    pub(super) fn is_running(&self) -> bool {
        !self.link.lock().is_missing
    }

    /// Returns the process, and the pipe to which it writes a byte when it is ready.
    fn spawn(&self) -> io::Result<(Child, PipeReader)> {
        let name = std::env::args_os().next().unwrap_or_else(|| "lunfs".into());
        let (messages, pipe) = io::pipe()?;
        // Non-blocking: the daemon replaces a guardian that does not read, and never waits for it.
        rustix::io::ioctl_fionbio(&pipe, true)?;
        Message::Mount(connection::number(self.fs), std::process::id()).send(&pipe);
        (self.heartbeat)().0.send(&pipe);
        let _inherited = super::superblock::pin_namespace_for_child();
        let cache_note = rustix::io::dup(&self.cache_note.0)?;
        let [ledger, spill] = self.ledger.for_child()?;
        let (ready, readiness) = io::pipe()?;
        let readiness = rustix::io::dup(readiness)?;
        let claim = self.claim.as_ref().map(ClaimStore::for_child).transpose()?;
        // This path runs the same executable, even if its file has been replaced since.
        let guardian = Command::new("/proc/self/exe")
            .arg0(name)
            .args(super::detach::arguments_with(GUARD))
            .env(WORKING_DIR, &self.working_dir)
            .env(DESCRIPTORS, [&cache_note, &ledger, &spill, &readiness].map(|fd| fd.as_raw_fd().to_string()).join(" "))
            .env(STORE_VARIABLE, claim.as_ref().map(|fd| fd.as_raw_fd().to_string()).unwrap_or_default())
            .stdin(messages)
            .stdout(self.kernel.descriptor()?)
            // Terminal signals that end the daemon must not reach the guardian.
            .process_group(0)
            .spawn()?;
        let mut link = self.link.lock();
        link.pipe = Some(pipe);
        link.end_if_dismissed();
        Ok((guardian, ready))
    }

    /// Waits until `guardian` is ready, or kills it. Blocks.
    fn await_start(&self, mut guardian: Child, mut ready: PipeReader) -> io::Result<Child> {
        let began = Instant::now();
        while began.elapsed() < START_MAX {
            // A guardian that starts slowly would otherwise find the lease expired, and kill this daemon.
            let (heartbeat, interval) = (self.heartbeat)();
            if let Some(pipe) = &self.link.lock().pipe {
                heartbeat.send(pipe);
            }
            let interval = Timespec::try_from(interval).unwrap_or_default();
            if poll(&mut [PollFd::new(&ready, PollFlags::IN)], Some(&interval)) == Ok(1) {
                if ready.read_exact(&mut [0]).is_ok() {
                    return Ok(guardian);
                }
                break;
            }
        }
        let status = guardian.kill().and_then(|()| guardian.wait())?;
        Err(io::Error::other(format!("it has ended with {status}")))
    }

    /// Sends heartbeats, and replaces a guardian that does not read them.
    async fn supervise(self: Arc<Self>, guardian: Child) {
        let mut guardian = Some(guardian);
        while self.link.lock().ending.is_none() {
            // A stopped guardian would leave the mount without a reader.
            if let Some(child) = &guardian {
                kill_process(Pid::from_child(child), Signal::CONT).ok();
            }
            self.claim.iter().for_each(ClaimStore::fill);
            let (heartbeat, interval) = (self.heartbeat)();
            // Without a pipe, the guardian has just been dismissed.
            if guardian.is_some() && self.link.lock().pipe.as_ref().is_none_or(|pipe| heartbeat.send(pipe)) {
                tokio::time::sleep(interval).await;
                continue;
            }
            let next = Arc::clone(&self);
            let old = guardian.take();
            let respawn = tokio::task::spawn_blocking(move || {
                // Kill the old guardian before its pipe is closed, or it would conclude that this daemon has died.
                if let Some(mut old) = old {
                    _ = old.kill().and_then(|()| old.wait());
                }
                next.spawn().and_then(|(child, ready)| next.await_start(child, ready))
            });
            let respawned = respawn.await;
            self.link.lock().is_missing = !matches!(respawned, Ok(Ok(_)));
            match respawned {
                Ok(Ok(next)) => {
                    tracing::warn!("guardian process exited or stopped responding; started a new one");
                    guardian = Some(next);
                }
                Ok(Err(error)) => {
                    tracing::error!(%error, "cannot restart the guardian process, will retry; until then the mount does not outlive its daemon");
                    tokio::time::sleep(RESPAWN_DELAY).await;
                }
                Err(_) => return,
            }
        }
    }
}

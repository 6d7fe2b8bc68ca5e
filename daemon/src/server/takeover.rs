//! Takes over the FUSE connection of an earlier daemon from its guardian. [`crate::guardian::successor`] is the
//! guardian's side, and describes the exchange.

#![allow(unsafe_code)] // Inherited descriptors are known only by their numbers.

pub(super) mod paths;
pub(crate) mod reclaim;

use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::os::fd::{AsFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use cluster::id::Tick;
use control::loss::Loss;
use fs_core::fs::Fs;
use fuse_mount::frontend::FuseFrontend;
use fuse_mount::handlers::{Handlers, IsSuperseded};
use fuse_mount::takeover::{HeaderField, Ledger, Tracker};
use mounts::mountinfo::FsId;
use mounts::registry::StandbyMarker;
use mounts::restart::Takeover as Report;
use node::linux::clock::now;
use node::linux::waiting;
use parking_lot::Mutex;
use reclaim::{Reclaimed, Reclaimer};
use rustix::fs::FileType;
use rustix::io::FdFlags;
use serde::{Deserialize, Serialize};
use support::progress;
use tokio::runtime::Runtime;

use super::directory_locks::Revocation;
use super::restart::RestartNote;
use super::volume::MountedVolume;
use crate::guardian::successor::{GO, READY, STOPPED};

/// The identity of a mount, which its first daemon records in the ledger for all later ones. Its JSON belongs to the
/// ledger's version.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct MountDescription {
    pub(super) fs: (u32, u32),
    pub(super) mount_id: u32,
    pub(super) is_fuseblk: bool,
    pub(super) volume: [u8; 16],
}

impl MountDescription {
    pub(super) const fn fs(&self) -> FsId {
        FsId { major: self.fs.0, minor: self.fs.1 }
    }
}

/// The connection that this process is to take over.
pub(super) struct InheritedConnection {
    guardian: UnixStream,
    fuse: OwnedFd,
    /// See [`crate::guardian::claim`].
    pub(super) claim: Mutex<Option<OwnedFd>>,
    pub(super) ledger: Arc<Ledger>,
    pub(super) description: MountDescription,
}

/// Reads from standard input the numbers of the descriptors that a guardian has passed to this process, if it has
/// passed any.
pub(super) fn descriptors() -> Option<[RawFd; 3]> {
    let stdin = rustix::fs::fstat(io::stdin()).ok()?;
    let mut line = String::new();
    if FileType::from_raw_mode(stdin.st_mode) == FileType::Socket {
        io::stdin().lock().take(64).read_line(&mut line).ok()?;
    }
    line.split_whitespace().map(|number| number.parse().ok()).collect::<Option<Vec<RawFd>>>()?.try_into().ok()
}

impl InheritedConnection {
    /// Takes ownership of the descriptors and opens the ledger. Must be called only once, with the results of
    /// [`descriptors`] and [`crate::guardian::claim::inherited`].
    ///
    /// # Errors
    /// The ledger is unusable.
    pub(super) fn receive(descriptors: [RawFd; 3], claim: Option<RawFd>) -> io::Result<Self> {
        // SAFETY: the guardian has left these descriptors open for this call, and nothing else uses them.
        let own = |fd| unsafe { OwnedFd::from_raw_fd(fd) };
        let ([fuse, ledger, spill], claim) = (descriptors.map(own), claim.map(own));
        [&fuse, &ledger, &spill]
            .into_iter()
            .chain(&claim)
            .try_for_each(|fd| rustix::io::fcntl_setfd(fd, FdFlags::CLOEXEC))?;
        let guardian = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        let ledger = Arc::new(Ledger::open([ledger, spill].map(File::from))?);
        Ok(Self {
            guardian,
            fuse,
            claim: Mutex::new(claim),
            description: serde_json::from_slice(&ledger.description()?)?,
            ledger,
        })
    }

    /// Passes on what the mount waits for, to `lunfs status` and to the guardian.
    pub(super) fn report_waits(&self) {
        let fs = self.description.fs();
        let ledger = Arc::clone(&self.ledger);
        progress::observe(move |reason| {
            StandbyMarker::note_obstacle(fs, &format!("It is waiting {reason}"));
            let pid = if waiting::is_for_replay_by_peer(reason) { std::process::id() } else { 0 };
            ledger.set(HeaderField::AwaitsReplay, pid.into());
        });
    }

    /// Tells the guardian to start no further daemon.
    pub(super) fn stop(&self) {
        (&self.guardian).write_all(&[STOPPED]).ok();
    }

    /// Makes the guardian stop reading the connection, and loads the connection's state from the ledger. Until
    /// [`InheritedConnection::commit`], the guardian resumes if this process exits.
    ///
    /// # Errors
    /// The guardian has given up.
    pub(super) fn take_over(
        &self,
        runtime: &Runtime,
        volume: &MountedVolume,
        handlers: &Arc<Handlers>,
    ) -> io::Result<(OwnedFd, Arc<Tracker>, Inheritance)> {
        let go = async { self.await_go() };
        let inherited = inherit(&self.ledger, &volume.fs, &volume.frontend, handlers, volume.is_superseded(), go);
        let (tracker, inheritance) = runtime.block_on(inherited)?;
        Ok((self.fuse.try_clone()?, tracker, inheritance))
    }

    fn await_go(&self) -> io::Result<()> {
        let mut guardian = &self.guardian;
        let mut reply = [0];
        guardian.write_all(&[READY]).and_then(|()| guardian.read_exact(&mut reply))?;
        if reply == [GO] { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    /// Makes this process the ledger's owner, so that the old guardian can exit. Called once this process has a
    /// guardian of its own.
    pub(super) fn commit(&self) {
        self.ledger.set(HeaderField::Owner, std::process::id().into());
        self.guardian.shutdown(std::net::Shutdown::Both).ok();
    }
}

/// Reclaims the file locks of `ledger`, and loads it once `go` has made the guardian stop reading the connection.
pub(crate) async fn inherit(
    ledger: &Arc<Ledger>,
    fs: &Arc<Fs>,
    frontend: &FuseFrontend,
    handlers: &Arc<Handlers>,
    is_superseded: IsSuperseded,
    go: impl Future<Output = io::Result<()>>,
) -> io::Result<(Arc<Tracker>, Inheritance)> {
    let note = RestartNote::of(ledger);
    ledger.map_new_chunks()?;
    let clock = &*frontend.platform.clock;
    let locks = &frontend.locks().ok_or(io::ErrorKind::Unsupported)?;
    let reclaim = Reclaimer { fs, locks, clock };
    tracing::debug!(is_restart = note.is_some(), "takeover: reclaiming file locks");
    let mut reclaimed = reclaim.run(ledger, note.as_ref()).await;
    let revocation = Revocation::find(ledger, fs, locks, &mut reclaimed).await;
    let Reclaimed { locks: kept, pinned, protection } = reclaimed;
    tracing::debug!(
        file_locks = kept.len(),
        in_grace_period = protection.is_some(),
        "takeover: waiting for cached dentries to expire"
    );
    clock.sleep(frontend.cache.time_until_expiry(ledger)).await;
    if let Err(error) = go.await {
        // Peers would otherwise keep their file lock requests waiting for the rest of the grace period.
        locks.grace.end().await;
        return Err(error);
    }
    tracing::debug!("takeover: the guardian has stopped reading; loading the ledger");
    ledger.reload()?;
    if let Some(revocation) = revocation.as_ref() {
        revocation.apply(ledger);
    }
    frontend.record_in(ledger);
    ledger.begin_incarnation();
    let orphans_until = protection.map_or(Tick(0), |protection| protection.until());
    let service = handlers.tracked_service(ledger, is_superseded, orphans_until, pinned);
    let tracker = Arc::new(Tracker::inherit(Arc::clone(ledger), service, frontend.platform.clone(), note.is_some()));
    let restored: Vec<_> = kept.iter().map(|granted| granted.handle).collect();
    let has_all_locks = tracker.settle_locks(&restored) == 0 && revocation.is_none();
    let mut report =
        Report { version: env!("CARGO_PKG_VERSION").to_owned(), pid: std::process::id(), ..Report::default() };
    (report.open_files, report.revoked_files) = tracker.count_handles();
    report.is_restart = note.is_some();
    report.pause_ms = note.as_ref().map(|note| now().since(Tick(note.paused_at)).as_ms());
    report.file_locks = kept.len();
    report.is_intact = note.as_ref().is_some_and(|note| has_all_locks && (protection.is_some() || !note.has_orphans));
    Ok((tracker, Inheritance { orphans_until, loss: None, report }))
}

/// The outcome of a takeover.
pub(crate) struct Inheritance {
    /// Until when a grace period keeps peers from deallocating unlinked open files; `Tick(0)` without one.
    pub(super) orphans_until: Tick,
    /// Present if this daemon has found a loss.
    pub(super) loss: Option<Loss>,
    pub(super) report: Report,
}

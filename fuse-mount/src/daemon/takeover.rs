//! A daemon that continues the connection of an earlier one. [`super::standby`] is the other side.

#![allow(unsafe_code)] // Inherited descriptors are known only by their numbers.

pub(super) mod reclaim;

use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::os::fd::{AsFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use cluster::id::Tick;
use fs_core::fs::Fs;
use node::linux::clock::now;
use rustix::fs::FileType;
use rustix::io::FdFlags;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use super::restart::Note;
use super::standby::{GO, READY, STOPPED};
use crate::coherence::until_expiry;
use crate::control::loss::Loss;
use crate::control::restart::Takeover as Report;
use crate::handlers::{Handlers, IsSuperseded};
use crate::host::FileLocks;
use crate::kernel::{Field, Ledger, Tracker};
use crate::system::mountinfo::FsId;
use reclaim::{Reclaim, Reclaimed};

/// What the first daemon of a mount records for all later ones. Part of the ledger's version.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) fs: (u32, u32),
    pub(super) mount_id: u32,
    pub(super) is_fuseblk: bool,
    pub(super) volume: [u8; 16],
}

impl Description {
    pub(super) const fn fs(&self) -> FsId {
        FsId { major: self.fs.0, minor: self.fs.1 }
    }
}

/// The connection that this process is to take over.
pub(super) struct Takeover {
    guardian: UnixStream,
    fuse: OwnedFd,
    ledger: Arc<Ledger>,
    pub(super) description: Description,
}

/// The numbers of the descriptors that a guardian has passed to this process, if one has.
pub(super) fn descriptors() -> Option<[RawFd; 3]> {
    let stdin = rustix::fs::fstat(io::stdin()).ok()?;
    let mut line = String::new();
    if FileType::from_raw_mode(stdin.st_mode) == FileType::Socket {
        io::stdin().lock().take(64).read_line(&mut line).ok()?;
    }
    line.split_whitespace().map(|number| number.parse().ok()).collect::<Option<Vec<RawFd>>>()?.try_into().ok()
}

impl Takeover {
    /// To be called once, with the result of [`descriptors`].
    ///
    /// # Errors
    /// The ledger is unusable.
    pub(super) fn receive(descriptors: [RawFd; 3]) -> io::Result<Self> {
        // SAFETY: the guardian has left these descriptors open for this call, and nothing else uses them.
        let [fuse, ledger, spill] = descriptors.map(|fd| unsafe { OwnedFd::from_raw_fd(fd) });
        [&fuse, &ledger, &spill].into_iter().try_for_each(|fd| rustix::io::fcntl_setfd(fd, FdFlags::CLOEXEC))?;
        let guardian = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        let ledger = Arc::new(Ledger::open([ledger, spill].map(File::from))?);
        Ok(Self { guardian, fuse, description: serde_json::from_slice(&ledger.description()?)?, ledger })
    }

    /// Tells the guardian to give up.
    pub(super) fn stop(&self) {
        (&self.guardian).write_all(&[STOPPED]).ok();
    }

    /// Makes the guardian stop reading the connection, and loads its state. Until [`Takeover::commit`], the guardian
    /// resumes if this process exits.
    ///
    /// # Errors
    /// The guardian has given up.
    pub(super) fn claim(
        &self,
        runtime: &Runtime,
        (fs, handlers, locks): (&Arc<Fs>, &Arc<Handlers>, &FileLocks),
        is_superseded: IsSuperseded,
    ) -> io::Result<(OwnedFd, Arc<Tracker>, Inheritance)> {
        let ledger = &self.ledger;
        let note = Note::of(ledger);
        ledger.map_new_chunks()?;
        let reclaim = Reclaim { fs, locks };
        let Reclaimed { locks: kept, pinned, protection } = runtime.block_on(reclaim.run(ledger, note.as_ref()));
        std::thread::sleep(until_expiry(ledger));
        if let Err(error) = self.await_go() {
            // Peers would otherwise keep their file locks waiting for the rest of the period.
            runtime.block_on(locks.grace.end());
            return Err(error);
        }
        ledger.reload()?;
        let is_recorded = ledger.is_extended();
        ledger.begin_incarnation();
        let orphans_until = protection.map_or(Tick(0), |protection| protection.until());
        let service = handlers.successor(ledger, is_superseded, orphans_until, pinned);
        let tracker = Arc::new(Tracker::inherit(Arc::clone(ledger), service, note.is_some()));
        let restored: Vec<_> = kept.iter().map(|granted| (granted.handle, granted.lock)).collect();
        let lost_locks = tracker.settle_locks(&restored, is_recorded);
        let (open_files, revoked_files) = tracker.count_handles();
        let report = Report {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            is_restart: note.is_some(),
            pause_ms: note.as_ref().map(|note| now().since(Tick(note.paused_at)).as_ms()),
            open_files,
            revoked_files,
            file_locks: kept.len(),
            is_intact: note.as_ref().is_some_and(|note| lost_locks == 0 && (protection.is_some() || !note.has_orphans)),
        };
        Ok((self.fuse.try_clone()?, tracker, Inheritance { orphans_until, loss: None, report }))
    }

    fn await_go(&self) -> io::Result<()> {
        let (mut guardian, mut reply) = (&self.guardian, [0]);
        guardian.write_all(&[READY]).and_then(|()| guardian.read_exact(&mut reply))?;
        if reply == [GO] { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    /// This process has a guardian of its own, and the old one can exit.
    pub(super) fn commit(&self) {
        self.ledger.set(Field::Owner, std::process::id().into());
        self.guardian.shutdown(std::net::Shutdown::Both).ok();
    }
}

/// What a takeover has found.
pub(super) struct Inheritance {
    orphans_until: Tick,
    /// Present if this daemon has found a loss.
    pub(super) loss: Option<Loss>,
    pub(super) report: Report,
}

impl Inheritance {
    /// Adopts the open files, and then ends the grace period. Drops `protected` once this node deallocates nothing.
    pub(super) fn complete(
        &self,
        (fs, tracker, locks): (Arc<Fs>, Arc<Tracker>, Arc<FileLocks>),
        protected: oneshot::Sender<()>,
    ) -> impl Future<Output = ()> + use<> {
        let orphans_until = self.orphans_until;
        async move {
            let suspended = fs.suspend_deallocation().await;
            drop(protected);
            let mut adopted = tokio::spawn(async move { tracker.adopt_open_files().await });
            tokio::time::timeout(time_until(orphans_until), &mut adopted).await.ok();
            drop(suspended);
            // Also after a crash, which may have interrupted a restart.
            locks.grace.end().await;
        }
    }
}

fn time_until(deadline: Tick) -> Duration {
    Duration::from_micros(deadline.since(now()).0)
}

//! The guardian: a second process beside each cluster member's mount, which acts when the daemon has died or hangs.
//!
//! The kernel keeps answering from its caches without a daemon. So the guardian has a descriptor of the daemon's
//! connection and its table of cached inodes. When the daemon is gone, or is silent at the end of its lease, the
//! guardian invalidates those inodes before another node may change them. It kills a hung daemon, and holds the
//! connection for a new one ([`super::standby`]). It does neither for a daemon that runs in the foreground, which an
//! operator may be debugging, or with `-o single`.
//!
//! It does not open the disk, and exits with the daemon, or when a new one has taken over.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, Instant};

use cluster::fence::process::Process;
use cluster::id::Tick;
use cluster::times::{DeadAfter, Lease};
use node::linux::clock::now;
use node::linux::under_way::Notes;
use tokio::signal::unix::{SignalKind, signal};

use super::MountRequest;
use super::again::Attempt;
use super::standby::{Vacancy, is_dead};
use crate::coherence::guarded::Word;
use crate::coherence::{InheritedTable, Mutant};
use crate::error::status;
use crate::kernel::{Field, Ledger, NodeId, Notifier, listed};
use crate::system::connection;
use crate::system::mountinfo::FsId;
use crate::system::registry::StandbySign;

/// What makes this program a guardian, added to the arguments of its daemon.
pub const GUARD: &str = "--guard";
/// Tells it where the paths of these arguments begin.
pub(super) const FOLDER: &str = "LUNFS_MOUNT_FOLDER";
/// The number of its descriptor of the guard table.
pub(super) const TABLE: &str = "LUNFS_GUARD_TABLE";
/// The numbers of its descriptors of the ledger; empty if there is none.
pub(super) const LEDGER: &str = "LUNFS_LEDGER";

/// The kernel forgets the pages of a file sooner than that, unless it waits for an answer that nobody gives.
const ANSWERED_WITHIN: Duration = Duration::from_millis(500);
/// The time that a process gets to apply a reply that the daemon sent just before it failed.
const LAST_REPLY: Duration = Duration::from_millis(200);

/// Guards the daemon that has started this process, until that is gone. `request` is the daemon's. Returns the exit status.
#[must_use]
pub fn run_as_guardian(request: &MountRequest) -> u8 {
    let (started, remounts) = (Instant::now(), !request.options.foreground && !request.options.single);
    crate::log::start(request.options.foreground);
    super::memory::stay();
    let mut watch = match Watch::begin(remounts) {
        Ok(watch) => watch,
        Err(error) => {
            tracing::error!(%error, "guardian process failed to initialise; the mount will not outlive its daemon");
            return status::SYSTEM;
        }
    };
    let ending = watch.until_it_ends();
    // A daemon that has not completed its takeover leaves the connection to the previous guardian.
    if ending == Ending::Unmounted
        || watch.ledger.as_ref().is_some_and(|it| it.get(Field::Owner) != u64::from(watch.pid))
    {
        watch.table.confirm();
        return status::OK;
    }
    let (device, mount_point) = (request.spec.display(), request.target.display());
    if ending.is_abrupt() {
        let next =
            if remounts { "starting a new one" } else { "open files fail. Unmount the volume and mount it again" };
        tracing::error!(%device, %mount_point, "daemon died, and any uncommitted changes are lost; {next}");
    }
    let attempt = || {
        let (folder, lived) = (std::env::var_os(FOLDER).unwrap_or_else(|| "/".into()), started.elapsed());
        let arguments: Vec<OsString> = std::env::args_os().skip(1).filter(|word| word != GUARD).collect();
        Attempt::after(if ending == Ending::Restarts { Duration::MAX } else { lived }, Path::new(&folder), arguments)
    };
    if let Some(ledger) = watch.ledger.clone().filter(|_| remounts && !watch.kernel.is_over()) {
        let Err(error) = watch.stand_by(&ledger, &request.target, attempt()) else { return status::OK };
        tracing::error!(%error, %mount_point, "cannot keep the mount for a new daemon; remounting, so open files and bind mounts fail");
    }
    watch.end_connection();
    if remounts {
        watch.daemon.iter().for_each(|daemon| _ = daemon.wait(None));
        attempt().remount();
    }
    status::OK
}

/// How a daemon has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Died,
    /// The guardian has killed it.
    Hung,
    Unmounted,
    /// The others have gone on without it.
    Expelled,
    Restarts,
}

impl Ending {
    /// Whether the daemon has ended without notice.
    pub(super) const fn is_abrupt(self) -> bool {
        matches!(self, Self::Died | Self::Hung)
    }
}

/// What a guardian hears.
enum Event {
    Word(Word),
    /// The daemon has closed its end: it is gone, or ends.
    Gone,
}

/// What was done about a daemon that says nothing.
#[derive(Debug)]
enum Step {
    Nothing,
    /// Its lease is over, and the kernel is made to forget its pages,
    TakingBack(Receiver<()>),
    /// which it has.
    TakenBack,
    /// Its mount was ended.
    Ended,
}

struct Watch {
    events: Receiver<Event>,
    kernel: Notifier,
    pid: u32,
    /// `None`: it has exited.
    daemon: Option<Process>,
    /// Locked until the kernel has no pages any more.
    notes: Option<Notes>,
    fs: FsId,
    table: InheritedTable,
    ledger: Option<Arc<Ledger>>,
    until: Tick,
    lease: Lease,
    dead_after: DeadAfter,
    step: Step,
    ending: Ending,
    remounts: bool,
}

impl Watch {
    fn begin(remounts: bool) -> io::Result<Self> {
        outlive_signals()?;
        let kernel = io::stdout().as_fd().try_clone_to_owned()?;
        rustix::stdio::dup2_stdout(File::options().write(true).open("/dev/null")?)?;
        let (sender, events) = mpsc::channel();
        std::thread::spawn(move || {
            let lines = BufReader::new(io::stdin()).lines().map_while(Result::ok);
            let words = lines.filter_map(|line| line.parse().ok()).map(Event::Word);
            words.chain([Event::Gone]).try_for_each(|event| sender.send(event)).ok();
        });
        let Ok(Event::Word(Word::Of(fs, pid))) = events.recv() else { return Err(io::ErrorKind::InvalidData.into()) };
        let table = std::env::var(TABLE).ok().and_then(|number| number.parse().ok());
        let table = InheritedTable::open(table.ok_or(io::ErrorKind::InvalidInput)?)?;
        let open = |number| File::options().read(true).write(true).open(format!("/proc/self/fd/{number}"));
        let ledger = match std::env::var(LEDGER).unwrap_or_default().split_once(' ') {
            Some((ledger, spill)) => Some(Arc::new(Ledger::open([open(ledger)?, open(spill)?])?)),
            None => None,
        };
        let notes = Notes::of(pid);
        notes.guard()?;
        Ok(Self {
            events,
            kernel: Notifier::over(kernel),
            pid,
            daemon: Process::open(pid)?,
            notes: Some(notes),
            fs,
            table,
            ledger,
            until: Tick(0),
            lease: Lease::MAX,
            dead_after: DeadAfter::MAX,
            step: Step::Nothing,
            ending: Ending::Died,
            remounts,
        })
    }

    /// Returns how the daemon has ended.
    fn until_it_ends(&mut self) -> Ending {
        // It says something at each beat, five times in a lease.
        let mut wait = Some(self.lease());
        while let Some(time) = wait {
            match self.events.recv_timeout(time) {
                Ok(Event::Word(word)) => {
                    self.hear(word);
                    // Whatever was wrong, it looks after its pages itself.
                    self.step = Step::Nothing;
                    wait = (self.ending == Ending::Died).then(|| self.lease() / 2);
                }
                Ok(Event::Gone) => break,
                Err(_) => wait = self.hears_nothing(),
            }
        }
        self.ending
    }

    /// Holds the connection until a new daemon has taken it over, or the volume is unmounted.
    fn stand_by(&mut self, ledger: &Arc<Ledger>, mount_point: &Path, attempt: Attempt) -> io::Result<()> {
        let is_restart = self.ending == Ending::Restarts;
        let sign = StandbySign::put_up(self.fs);
        let mut vacancy =
            Vacancy::begin((&self.kernel, ledger), self.pid, (self.ending, self.dead_after), mount_point)?;
        if !is_restart {
            let note_loss = || sign.iter().filter(|_| vacancy.has_lost_changes()).for_each(StandbySign::note_loss);
            note_loss();
            self.invalidate_attributes(listed(ledger).0);
            if !vacancy.invalidate_pages() {
                return Err(io::Error::other("the kernel does not drop its cached pages"));
            }
            note_loss();
        }
        // Newer kernels accept no notification once the connection has ended.
        if !self.kernel.is_over() || !self.ending.is_abrupt() {
            self.table.confirm();
        }
        self.notes = None;
        self.daemon.iter().for_each(|daemon| vacancy.wait_for_exit(daemon));
        vacancy.fill(attempt)
    }

    /// Invalidates the kernel's caches, and makes every access fail.
    fn end_connection(&mut self) {
        // Newer kernels accept no notification once the connection has ended. A daemon that exits by itself has waited
        // for the timeouts in that case.
        let is_connected = !self.ending.is_abrupt() || !self.kernel.is_over();
        let taken_back = self.take_back();
        while taken_back.recv_timeout(ANSWERED_WITHIN).is_ok() {}
        // Nobody answers any more, and nobody is to wait for that. Only now, because newer kernels (Linux 7.3, not 6.18) take no notification afterwards.
        self.abort();
        taken_back.iter().for_each(drop);
        if is_connected && self.ledger.as_ref().is_none_or(|ledger| ledger.is_complete()) {
            self.table.confirm();
        }
        self.notes = None;
    }

    fn lease(&self) -> Duration {
        Duration::from_millis(self.lease.as_ms().into())
    }

    /// From the end of the lease.
    fn until_eviction(&self) -> Duration {
        Duration::from_millis(self.dead_after.as_ms().into()).saturating_sub(self.lease())
    }

    /// How long after the end of the lease an invalidation may wait for the daemon. Peers need more than a quarter of
    /// a lease to agree on an eviction.
    fn invalidation_allowance(&self) -> Duration {
        self.until_eviction().saturating_sub(self.lease() / 2).max(self.lease() / 4)
    }

    fn hear(&mut self, word: Word) {
        match word {
            Word::Of(..) => {}
            Word::Well(until, lease, dead_after) => {
                (self.until, self.lease, self.dead_after) = (until, lease, dead_after)
            }
            Word::Restarts => self.ending = Ending::Restarts,
            Word::Ends { again } => self.ending = if again { Ending::Expelled } else { Ending::Unmounted },
        }
    }

    /// The daemon says nothing. Returns after which time to look at it again. `None`: it has been killed.
    fn hears_nothing(&mut self) -> Option<Duration> {
        let rest = self.until.since(now());
        match &self.step {
            // One of its threads waits for the disk, and keeps the pipe open.
            _ if is_dead(self.pid) => return None,
            Step::Nothing if rest.0 > 0 => return Some(Duration::from_micros(rest.0)),
            Step::Nothing => {
                tracing::warn!(fs = %self.fs, pid = self.pid, "daemon is not responding and its lease is over; invalidating the page cache");
                self.step = Step::TakingBack(self.take_back());
                return Some(self.invalidation_allowance());
            }
            Step::TakingBack(taken_back) if is_over(taken_back) => {
                self.step = Step::TakenBack;
                // A daemon that resumes before its eviction keeps its open files.
                return Some(self.until_eviction().max(self.lease()).saturating_sub(self.invalidation_allowance()));
            }
            // Pages that were changed are written first, which it does not do.
            Step::TakingBack(_) | Step::TakenBack if self.remounts => {
                tracing::error!(
                    fs = %self.fs, pid = self.pid, "daemon is still not responding; killing it and starting a new one"
                );
                self.ending = Ending::Hung;
                if let Some(Err(error)) = self.daemon.as_ref().map(Process::kill) {
                    tracing::error!(pid = self.pid, %error, "cannot kill the daemon; no new one starts until it has exited");
                }
                return None;
            }
            // Somebody may be looking into it.
            Step::TakingBack(_) => {
                tracing::error!(
                    fs = %self.fs, pid = self.pid, "daemon is not responding and dirty mmap pages cannot be written back; aborting the mount. Unmount the volume and mount it again"
                );
                self.abort();
                self.step = Step::Ended;
            }
            Step::TakenBack | Step::Ended => {}
        }
        Some(self.lease())
    }

    /// The inodes that may have cached attributes, and those among them that may have pages in use.
    fn cached(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let cached = match &self.ledger {
            Some(ledger) => ledger.map_new_chunks().map(|()| listed(ledger)),
            None => self.table.read().map(|nodes| (nodes.clone(), nodes)),
        };
        cached.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the table of cached inodes; programs on this mount may see stale data");
            Default::default()
        })
    }

    /// Invalidates all attributes, and begins to invalidate pages. The result ends when that is done.
    fn take_back(&self) -> Receiver<()> {
        let (attributes, pages) = self.cached();
        self.invalidate_attributes(attributes);
        self.kernel.forget(pages)
    }

    fn invalidate_attributes(&self, mut pending: Vec<NodeId>) {
        let began = Instant::now();
        while !Mutant::GuardianKeepsAttributes.is_enabled() {
            // The kernel does not know an inode while the reply that names it is being applied.
            pending.retain(|node| self.kernel.invalidate_attributes(*node).is_err());
            if pending.is_empty() || began.elapsed() > LAST_REPLY || self.kernel.is_over() {
                break;
            }
            std::thread::sleep(LAST_REPLY / 20);
        }
    }

    fn abort(&self) {
        // The number of a mount that is gone may be another one's by now.
        if !self.kernel.is_over()
            && let Err(error) = connection::abort(self.fs)
        {
            tracing::debug!(%error, "no FUSE connection to abort");
        }
    }
}

/// Nothing more will arrive.
fn is_over(taken_back: &Receiver<()>) -> bool {
    loop {
        match taken_back.try_recv() {
            Ok(()) => {}
            Err(error) => return error == TryRecvError::Disconnected,
        }
    }
}

/// Whoever stops a service tells all its processes to end, and the daemon still has work then.
fn outlive_signals() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _entered = runtime.enter();
    for kind in [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()] {
        // Once somebody has listened for it, it does nothing by itself any more.
        drop(signal(kind)?);
    }
    Ok(())
}

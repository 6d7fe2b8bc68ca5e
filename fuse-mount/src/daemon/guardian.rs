//! The guardian: a second process beside each cluster member's mount, which acts when the daemon has died or hangs.
//!
//! The kernel keeps answering from its caches without a daemon. So the guardian has a descriptor of the daemon's
//! connection and its table of cached inodes. When the daemon is gone, or is silent at the end of its lease, the
//! guardian invalidates those inodes before another node may change them. It then restarts a dead daemon, and kills a
//! hung one first. It does neither to a daemon that runs in the foreground, which an operator may be debugging, or
//! with `-o single`.
//!
//! It does not open the disk, and exits with the daemon.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, Instant};

use cluster::id::Tick;
use cluster::times::{DeadAfter, Lease};
use node::linux::clock::now;
use node::linux::under_way::Notes;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

use super::{MountRequest, again};
use crate::coherence::guarded::{Line, Word};
use crate::coherence::{GuardTable, InheritedTable, Mutant};
use crate::error::status;
use crate::kernel::{Notifier, state_of};
use crate::system::connection;
use crate::system::mountinfo::FsId;

/// What makes this program a guardian, after the arguments of its daemon.
pub const GUARD: &str = "--guard";
/// Tells it where the paths of these arguments begin.
const FOLDER: &str = "LUNFS_MOUNT_FOLDER";
/// The number of its descriptor of the guard table.
const TABLE: &str = "LUNFS_GUARD_TABLE";

/// The kernel forgets the pages of a file sooner than that, unless it waits for an answer that nobody gives.
const ANSWERED_WITHIN: Duration = Duration::from_millis(500);
/// The time that a process gets to apply a reply that the daemon sent just before it failed.
const LAST_REPLY: Duration = Duration::from_millis(200);
/// Until a guardian is started again that could not be.
const PAUSE: Duration = Duration::from_secs(10);

/// What the daemon says of itself.
pub(super) type Well = Box<dyn Fn() -> Word + Send + Sync>;

/// The guardian, as its daemon sees it.
pub(super) struct Guardian {
    link: Arc<Mutex<Link>>,
    keeper: JoinHandle<()>,
}

/// The daemon's connection to its guardian.
#[derive(Default)]
struct Link {
    line: Option<Line>,
    /// The daemon's last message, once it is exiting. A guardian that is being started gets it too.
    ending: Option<Word>,
}

impl Link {
    fn end_if_dismissed(&mut self) {
        if let Some(ending) = self.ending
            && let Some(mut line) = self.line.take()
        {
            line.tell(ending);
        }
    }
}

/// How a guardian is started.
struct Post {
    link: Arc<Mutex<Link>>,
    table: Arc<GuardTable>,
    well: Well,
    kernel: Notifier,
    fs: FsId,
    folder: PathBuf,
    is_in_front: bool,
}

impl Post {
    fn fill(&self) -> io::Result<Child> {
        let mut all = std::env::args_os();
        let name = all.next().unwrap_or_else(|| "lunfs".into());
        let (words, line) = io::pipe()?;
        let mut line = Line::new(line)?;
        line.tell(Word::Of(self.fs, std::process::id()));
        line.tell((self.well)());
        let _inherited = super::superblock::pin_namespace_for_child();
        let table = self.table.for_child()?;
        // The file of this program, even if it has been replaced since.
        let guardian = Command::new("/proc/self/exe")
            .arg0(name)
            .args(all)
            .arg(GUARD)
            .env(FOLDER, &self.folder)
            .env(TABLE, table.as_raw_fd().to_string())
            .stdin(words)
            .stdout(self.kernel.descriptor()?)
            // Who has called mount waits for the end of what is written there.
            .stderr(if self.is_in_front { Stdio::inherit() } else { Stdio::null() })
            // What ends the daemon from a terminal is not meant for it.
            .process_group(0)
            .spawn()?;
        let mut link = self.link.lock();
        link.line = Some(line);
        link.end_if_dismissed();
        Ok(guardian)
    }

    /// Tells it that all is well, and replaces it when it does not hear that.
    async fn keep(self, guardian: Child) {
        let (post, mut guardian) = (Arc::new(self), Some(guardian));
        loop {
            let word = (post.well)();
            if guardian.is_some() && post.link.lock().line.as_mut().is_some_and(|line| line.tell(word)) {
                if let Word::Well(_, lease, _) = word {
                    tokio::time::sleep(Duration::from_micros(lease.times().beat().0)).await;
                }
                continue;
            }
            let (next, old) = (Arc::clone(&post), guardian.take());
            let filled = tokio::task::spawn_blocking(move || {
                // Not to be left alone with the old line: it would take this process for dead.
                old.into_iter().for_each(|mut old| _ = old.kill().and_then(|()| old.wait()));
                next.fill()
            });
            match filled.await {
                Ok(Ok(next)) => {
                    tracing::warn!("guardian process exited or stopped responding; started a new one");
                    guardian = Some(next);
                }
                Ok(Err(error)) => {
                    tracing::error!(%error, "cannot restart the guardian process, will retry; until then no automatic remount if the daemon dies");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(_) => return,
            }
        }
    }
}

impl Guardian {
    /// Starts it. `kernel` is the connection of the filesystem `fs`; paths of this program's arguments begin at `folder`.
    ///
    /// # Errors
    /// What the operating system reports.
    pub(super) fn start(
        runtime: &Runtime,
        (table, well): (Arc<GuardTable>, Well),
        (kernel, fs): (Notifier, FsId),
        (folder, is_in_front): (&Path, bool),
    ) -> io::Result<Self> {
        let link = Arc::<Mutex<Link>>::default();
        let post = Post { link: Arc::clone(&link), table, well, kernel, fs, folder: folder.to_owned(), is_in_front };
        let guardian = post.fill()?;
        Ok(Self { link, keeper: runtime.spawn(post.keep(guardian)) })
    }

    /// This process ends by itself.
    pub(super) fn dismiss(self, runtime: &Runtime, again: bool) {
        self.keeper.abort();
        runtime.block_on(self.keeper).ok();
        let mut link = self.link.lock();
        link.ending = Some(Word::Ends { again });
        link.end_if_dismissed();
    }
}

/// Guards the daemon that has started this process, until that is gone. `request` is the daemon's. Returns the exit status.
#[must_use]
pub fn run_as_guardian(request: &MountRequest) -> u8 {
    let (started, remounts) = (Instant::now(), !request.options.foreground && !request.options.single);
    crate::log::start(request.options.foreground);
    super::memory::stay();
    let (ending, daemon) = match Watch::begin(remounts) {
        Ok(watch) => watch.until_it_ends(),
        Err(error) => {
            tracing::error!(%error, "guardian process failed to initialise; no automatic remount if the daemon dies");
            return status::SYSTEM;
        }
    };
    if ending == Ending::Died {
        let next = if remounts { "remounting" } else { "unmount the volume and mount it again" };
        let (device, mount_point) = (request.spec.display(), request.target.display());
        tracing::error!(%device, %mount_point, "daemon died; open files on the mount fail and uncommitted changes are lost; {next}");
    }
    if remounts && ending != Ending::Unmounted {
        daemon.iter().for_each(wait_for_exit);
        let folder = std::env::var_os(FOLDER).unwrap_or_else(|| "/".into());
        let arguments: Vec<OsString> = std::env::args_os().skip(1).filter(|word| word != GUARD).collect();
        again::start(Path::new(&folder), arguments, started.elapsed());
    }
    status::OK
}

fn wait_for_exit(daemon: &OwnedFd) {
    let mut fds = [PollFd::new(daemon, PollFlags::IN)];
    while rustix::event::poll(&mut fds, None) == Err(rustix::io::Errno::INTR) {}
}

/// How a daemon has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Died,
    Unmounted,
    /// The others have gone on without it.
    Expelled,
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
    /// Its mount was ended, or it was killed.
    Ended,
}

struct Watch {
    events: Receiver<Event>,
    kernel: Notifier,
    pid: u32,
    /// `None`: it has exited.
    daemon: Option<OwnedFd>,
    /// Locked until the kernel has no pages any more.
    notes: Notes,
    fs: FsId,
    table: InheritedTable,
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
        rustix::stdio::dup2_stdout(std::fs::File::options().write(true).open("/dev/null")?)?;
        let (sender, events) = mpsc::channel();
        std::thread::spawn(move || {
            let lines = BufReader::new(io::stdin()).lines().map_while(Result::ok);
            let words = lines.filter_map(|line| line.parse().ok()).map(Event::Word);
            words.chain([Event::Gone]).try_for_each(|event| sender.send(event)).ok();
        });
        let Ok(Event::Word(Word::Of(fs, pid))) = events.recv() else { return Err(io::ErrorKind::InvalidData.into()) };
        let table = std::env::var(TABLE).ok().and_then(|number| number.parse().ok());
        let table = InheritedTable::open(table.ok_or(io::ErrorKind::InvalidInput)?)?;
        let notes = Notes::of(pid);
        notes.guard()?;
        let process = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self {
            events,
            kernel: Notifier::over(kernel),
            pid,
            daemon: pidfd_open(process, PidfdFlags::empty()).ok(),
            notes,
            fs,
            table,
            until: Tick(0),
            lease: Lease::MAX,
            dead_after: DeadAfter::MAX,
            step: Step::Nothing,
            ending: Ending::Died,
            remounts,
        })
    }

    /// Returns how the daemon has ended, and its process.
    fn until_it_ends(mut self) -> (Ending, Option<OwnedFd>) {
        // It says something at each beat, five times in a lease.
        let mut wait = self.lease();
        loop {
            match self.events.recv_timeout(wait) {
                Ok(Event::Word(word)) => {
                    self.hear(word);
                    // Whatever was wrong, it looks after its pages itself.
                    self.step = Step::Nothing;
                    wait = self.lease() / 2;
                }
                Ok(Event::Gone) => break,
                Err(_) => wait = self.hears_nothing(),
            }
        }
        // Newer kernels accept no notification once the connection has ended. A daemon that exits by itself has waited
        // for the timeouts in that case.
        let is_connected = self.ending != Ending::Died || !self.kernel.is_over();
        if self.ending != Ending::Unmounted {
            let taken_back = self.take_back();
            while taken_back.recv_timeout(ANSWERED_WITHIN).is_ok() {}
            // Nobody answers any more, and nobody is to wait for that. Only now, because newer kernels (Linux 7.3, not 6.18) take no notification afterwards.
            self.abort();
            taken_back.iter().for_each(drop);
        }
        if is_connected {
            self.table.confirm();
        }
        drop(self.notes);
        (self.ending, self.daemon)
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
            Word::Ends { again } => self.ending = if again { Ending::Expelled } else { Ending::Unmounted },
        }
    }

    /// The daemon says nothing. Returns after which time to look at it again.
    fn hears_nothing(&mut self) -> Duration {
        let rest = self.until.since(now());
        match &self.step {
            Step::Nothing if rest.0 > 0 => return Duration::from_micros(rest.0),
            Step::Nothing => {
                tracing::warn!(fs = %self.fs, pid = self.pid, "daemon is not responding and its lease is over; invalidating the page cache");
                self.step = Step::TakingBack(self.take_back());
                return self.invalidation_allowance();
            }
            Step::TakingBack(taken_back) if is_over(taken_back) => {
                self.step = Step::TakenBack;
                // A daemon that resumes before its eviction keeps its open files.
                return self.until_eviction().max(self.lease()).saturating_sub(self.invalidation_allowance());
            }
            // Pages that were changed are written first, which it does not do.
            Step::TakingBack(_) | Step::TakenBack if self.remounts => {
                tracing::error!(
                    fs = %self.fs, pid = self.pid, "daemon is still not responding; killing it and remounting"
                );
                self.daemon.iter().for_each(|daemon| _ = pidfd_send_signal(daemon, Signal::KILL));
                // One of its threads may be telling the kernel something that waits for an answer of another one: it cannot exit.
                self.abort();
                self.step = Step::Ended;
            }
            // Somebody may be looking into it.
            Step::TakingBack(_) => {
                tracing::error!(
                    fs = %self.fs, pid = self.pid, "daemon is not responding and dirty mmap pages cannot be written back; aborting the mount. Unmount the volume and mount it again"
                );
                self.abort();
                self.step = Step::Ended;
            }
            // It has been killed, and cannot exit as long as somebody is to answer it.
            Step::TakenBack if self.is_dead() => {
                self.abort();
                self.step = Step::Ended;
            }
            Step::TakenBack | Step::Ended => {}
        }
        self.lease()
    }

    /// Its main thread has ended.
    fn is_dead(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        state_of(&stat) == Some('Z')
    }

    /// Invalidates all attributes, and begins to invalidate pages. The result ends when that is done.
    fn take_back(&self) -> Receiver<()> {
        let (attributes, pages) = self.table.read().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the table of cached inodes; programs on this mount may see stale data");
            Default::default()
        });
        if !Mutant::GuardianKeepsAttributes.is_enabled() {
            // The kernel does not know an inode while the reply that names it is being applied.
            let (mut pending, began) = ([&attributes[..], &pages].concat(), Instant::now());
            loop {
                pending.retain(|node| self.kernel.invalidate_attributes(*node).is_err());
                if pending.is_empty() || began.elapsed() > LAST_REPLY || self.kernel.is_over() {
                    break;
                }
                std::thread::sleep(LAST_REPLY / 20);
            }
        }
        self.kernel.forget(pages)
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

//! Executes the actions of the guardian's [state machine](super::machine), and feeds it with events from the daemon,
//! the kernel and the clock.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, TryRecvError};
use std::time::{Duration, Instant};

use cluster::id::{Span, Tick};
use fuse::{FuseNodeId, Notifier, READER_NAME};
use fuse_mount::coherence::TIMEOUT_MAX;
use fuse_mount::takeover::{ConnectionStandby, HeaderField, Ledger, listed_inodes};
use mounts::connection;
use mounts::mountinfo::FsId;
use mounts::registry::StandbyMarker;
use node::linux::clock::now;
use node::linux::in_flight::Notes;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, Signal};
use support::proc::{self, Stat};
use support::process::ProcessHandle;

use super::link::{CacheNote, DESCRIPTORS, Message, WORKING_DIR};
use super::loss_record::LossRecorder;
use super::machine::{Action, Backoff, Ending, Guardian, GuardianEvent};
use super::successor::{self, GO, READY, STOPPED};
use super::unmount::UnmountWatch;
use crate::system::options::Options;

/// How often the connection is checked once the daemon has ended. `DAEMON_POLL` is the interval at which a daemon that
/// sends no message is checked.
const POLL: Duration = Duration::from_millis(20);
const DAEMON_POLL: Duration = Duration::from_secs(1);
/// A killed thread leaves read(2) or write(2) at once, unless it does not get to run.
const READERS_EXIT_MAX: Duration = Duration::from_secs(1);

/// The source of the next event, besides the daemon's messages.
enum Awaited {
    Nothing,
    Pages(Receiver<()>),
    OldDaemon,
    /// A new daemon and its socket. Without the socket the daemon has failed, but its exit can still wait for the disk.
    Successor(Child, Option<UnixStream>),
}

pub(crate) struct GuardianDriver<'a> {
    device: &'a Path,
    mount_point: &'a Path,
    replaces_daemon: bool,
    is_single: bool,
    node_name: String,
    /// The daemon has died, hung or been evicted.
    has_failed: bool,
    recorder: Option<LossRecorder>,
    working_dir: PathBuf,
    fs: FsId,
    kernel: Notifier,
    unmount: UnmountWatch,
    cache_note: CacheNote,
    ledger: Arc<Ledger>,
    pid: u32,
    /// `None`: the daemon had already exited when the guardian started.
    daemon: Option<ProcessHandle>,
    /// The daemon's messages, until it has ended.
    messages: Option<Receiver<Message>>,
    /// The daemon's notes (see `CacheNote`). While the guardian keeps them locked, peers on this host wait, for at most
    /// 2 s, before they treat the daemon's exit as its fencing.
    notes: Option<Notes>,
    /// The inodes whose attributes the kernel has not invalidated.
    pending: Vec<FuseNodeId>,
    /// See [`super::claim`]. It is closed before the marker is removed, for which umount(8) waits.
    _claim: Option<OwnedFd>,
    standby: Option<ConnectionStandby>,
    standby_marker: Option<StandbyMarker>,
    awaited: Awaited,
    events: VecDeque<GuardianEvent>,
}

impl<'a> GuardianDriver<'a> {
    /// Takes the descriptors and variables that the daemon has passed to this process: see [`super::link`].
    pub(crate) fn inherit(device: &'a Path, mount_point: &'a Path, options: &Options) -> io::Result<Self> {
        let kernel = Notifier::from_fd(io::stdout().as_fd().try_clone_to_owned()?);
        rustix::stdio::dup2_stdout(File::options().write(true).open("/dev/null")?)?;
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || {
            let lines = io::stdin().lines().map_while(Result::ok);
            lines.filter_map(|line| serde_json::from_str(&line).ok()).try_for_each(|message| sender.send(message))
        });
        let Ok(Message::Mount(number, pid)) = messages.recv() else { return Err(io::ErrorKind::InvalidData.into()) };
        let numbers = std::env::var(DESCRIPTORS).unwrap_or_default();
        let mut paths = numbers.split(' ').map(|number| format!("/proc/self/fd/{number}"));
        let mut open = || File::options().read(true).write(true).open(paths.next().unwrap_or_default());
        let cache_note = CacheNote(open()?);
        let ledger = Arc::new(Ledger::open([open()?, open()?])?);
        let notes = Notes::of(pid);
        let fs = connection::with_number(number);
        notes.guard()?;
        let driver = Self {
            device,
            mount_point,
            replaces_daemon: !options.foreground && !options.single,
            is_single: options.single,
            node_name: options.identity.node_name(),
            has_failed: false,
            recorder: None,
            working_dir: std::env::var_os(WORKING_DIR).unwrap_or_else(|| "/".into()).into(),
            fs,
            unmount: UnmountWatch::start(kernel.clone(), fs)?,
            kernel,
            cache_note,
            ledger,
            pid,
            daemon: ProcessHandle::open(pid)?,
            messages: Some(messages),
            notes: Some(notes),
            pending: Vec::new(),
            _claim: None,
            standby: None,
            standby_marker: None,
            awaited: Awaited::Nothing,
            events: VecDeque::new(),
        };
        open()?.write_all(b"\n").map(|()| driver)
    }

    /// Returns when the volume is unmounted, or a new daemon has a guardian of its own.
    pub(crate) fn run(mut self) {
        let mut machine =
            Guardian::new(self.replaces_daemon, successor::inherited_backoff().unwrap_or_default(), now());
        while !machine.is_done() {
            let limit = machine.deadline().map_or(Duration::MAX, |at| Duration::from_micros(at.since(now()).0));
            let event = self.events.pop_front().unwrap_or_else(|| self.wait(limit));
            if matches!(event, GuardianEvent::PagesInvalidated | GuardianEvent::Exited | GuardianEvent::Ended(_)) {
                self.awaited = Awaited::Nothing;
            }
            let is_disconnected =
                self.kernel.is_disconnected() || self.standby.as_ref().is_some_and(ConnectionStandby::is_disconnected);
            let awaits_replay = matches!(&self.awaited, Awaited::Successor(child, Some(_))
                if self.ledger.get(HeaderField::AwaitsReplay) == u64::from(child.id()));
            let disconnected = is_disconnected.then_some(GuardianEvent::Disconnected);
            let replaying = awaits_replay.then_some(GuardianEvent::Replaying);
            for event in [disconnected, replaying, Some(event)].into_iter().flatten() {
                for action in machine.handle(event, now()) {
                    let result = self.perform(action).unwrap_or_else(|error| {
                        tracing::error!(%error, mount_point = %self.mount_point.display(), "cannot keep the mount for a new daemon; remounting, so open files and bind mounts fail");
                        self.standby = None;
                        self.standby_marker = None;
                        Some(GuardianEvent::Failed)
                    });
                    self.events.extend(result);
                }
            }
        }
        // Without a successor, this is the last chance to use a disk that has returned.
        if let Some(recorder) = &mut self.recorder
            && self.ledger.get(HeaderField::Owner) == u64::from(self.pid)
        {
            recorder.attempt();
        }
    }

    fn wait(&mut self, limit: Duration) -> GuardianEvent {
        if let Some(messages) = &self.messages {
            return match messages.recv_timeout(limit.min(DAEMON_POLL)) {
                Ok(Message::Heartbeat(until, lease, dead_after)) => {
                    GuardianEvent::Heartbeat(Tick(until), Span(lease), Span(dead_after))
                }
                Ok(Message::Ends(ending)) => self.on_daemon_ended(ending),
                Err(RecvTimeoutError::Disconnected) => self.on_daemon_ended(Ending::Died),
                // The daemon is a zombie, but one of its threads waits for the disk and keeps the pipe open.
                _ if Stat::of(self.pid).is_ok_and(|stat| stat.state == 'Z') => self.on_daemon_ended(Ending::Died),
                _ if matches!(&self.awaited, Awaited::Pages(pages) if has_ended(pages)) => {
                    GuardianEvent::PagesInvalidated
                }
                _ => GuardianEvent::Timer,
            };
        }
        let limit = limit.min(POLL);
        match &mut self.awaited {
            Awaited::Pages(pages) => match pages.recv_timeout(limit) {
                Ok(()) => return GuardianEvent::PageProgress,
                Err(RecvTimeoutError::Disconnected) => return GuardianEvent::PagesInvalidated,
                Err(RecvTimeoutError::Timeout) => {}
            },
            Awaited::OldDaemon if self.daemon.iter().all(|it| is_readable(it, limit)) => {
                return GuardianEvent::Exited;
            }
            Awaited::Successor(_, open @ Some(_)) if open.iter().all(|socket| is_readable(socket, limit)) => {
                let mut message = [0];
                match open.as_mut().map(|socket| socket.read_exact(&mut message).map(|()| message)) {
                    Some(Ok([READY])) => return GuardianEvent::Ready,
                    Some(Ok([STOPPED])) => return GuardianEvent::Cancelled,
                    _ => *open = None,
                }
            }
            Awaited::OldDaemon | Awaited::Successor(_, Some(_)) => {}
            Awaited::Successor(child, None) => match child.try_wait() {
                Ok(None) => std::thread::sleep(limit),
                _ => return GuardianEvent::Exited,
            },
            Awaited::Nothing => std::thread::sleep(limit),
        }
        GuardianEvent::Timer
    }

    fn on_daemon_ended(&mut self, ending: Ending) -> GuardianEvent {
        self.messages = None;
        // A daemon that has not completed its takeover is still the responsibility of the previous guardian.
        if self.ledger.get(HeaderField::Owner) != u64::from(self.pid) {
            return GuardianEvent::Ended(Ending::Unmounted);
        }
        self.has_failed = ending.is_abrupt() || ending == Ending::Evicted;
        if ending.is_abrupt() {
            let device = self.device.display();
            let mount_point = self.mount_point.display();
            let dead = "open files fail. Unmount the volume and mount it again";
            let next = if self.replaces_daemon { "starting a new one" } else { dead };
            tracing::error!(%device, %mount_point, "daemon died, and any uncommitted changes are lost; {next}");
        }
        GuardianEvent::Ended(ending)
    }

    /// Executes an action, and returns its immediate result. Fails if the connection cannot be held.
    fn perform(&mut self, action: Action) -> io::Result<Option<GuardianEvent>> {
        let fs = self.fs;
        let pid = self.pid;
        let mount_point = self.mount_point.display();
        match action {
            Action::InvalidateAttributes | Action::RetryAttributes => {
                if action == Action::InvalidateAttributes && !mutant!(GuardianKeepsAttributes) {
                    self.pending = self.cached_inodes().0;
                }
                self.pending.retain(|node| self.unmount.during(|| self.kernel.invalidate_attributes(*node)).is_err());
                if !self.pending.is_empty() && self.standby.is_some() {
                    let forgotten = self.ledger.forgotten();
                    self.pending.retain(|node| !forgotten.contains(node));
                }
                return Ok(Some(GuardianEvent::AttributesPending(self.pending.len())));
            }
            Action::InvalidatePages => {
                if self.messages.is_some() {
                    tracing::warn!(%fs, pid, "daemon is not responding and its lease is over; invalidating the page cache");
                }
                let pages = self.cached_inodes().1;
                self.awaited = Awaited::Pages(self.kernel.start_invalidating(pages));
            }
            Action::DiscardPages => {
                let expiry = Duration::from_micros(now().0) + TIMEOUT_MAX;
                if let Some(standby) = &self.standby {
                    standby.shared.unblock_readdirplus(expiry);
                }
                if !self.standby.as_ref().is_some_and(ConnectionStandby::invalidate_pages) {
                    return Err(io::Error::other("the kernel does not drop its cached pages"));
                }
                self.note_loss();
                return Ok(Some(GuardianEvent::PagesInvalidated));
            }
            Action::Kill => {
                tracing::error!(%fs, pid, "daemon is still not responding; killing it and starting a new one");
                if let Some(Err(error)) = self.daemon.as_ref().map(ProcessHandle::kill) {
                    tracing::error!(pid, %error, "cannot kill the daemon; no new one starts until it has exited");
                }
                return Ok(Some(self.on_daemon_ended(Ending::Hung)));
            }
            Action::Abort => {
                if self.messages.is_some() {
                    tracing::error!(%fs, pid, "daemon is not responding and dirty mmap pages cannot be written back; aborting the mount. Unmount the volume and mount it again");
                }
                // The number of a connection that has ended may belong to another mount by now.
                if let Some(Err(error)) = (!self.kernel.is_disconnected()).then(|| connection::abort(fs)) {
                    tracing::debug!(%error, "no FUSE connection to abort");
                }
            }
            Action::Hold(ending) => return self.hold(ending).map(|()| Some(GuardianEvent::Held)),
            // An error is harmless: if the note stays set, peers only wait longer than needed.
            Action::Confirm => _ = self.cache_note.set(false),
            Action::LeaveUnconfirmed => {
                tracing::warn!(%mount_point, inodes = self.pending.len(), "cannot confirm that the kernel has dropped its caches; peers on this host wait for the cache timeouts. With -o single, programs may see stale data until the volume is unmounted");
            }
            Action::ReleasePeers => {
                self.record_loss();
                self.notes = None;
            }
            Action::AwaitExit => self.awaited = Awaited::OldDaemon,
            Action::Start(backoff) => match self.start_successor(backoff) {
                Ok((child, socket)) => self.awaited = Awaited::Successor(child, Some(socket)),
                Err(error) => {
                    tracing::error!(%error, "cannot start a new daemon, will retry");
                    return Ok(Some(GuardianEvent::Exited));
                }
            },
            Action::TransferConnection => {
                return self.transfer_connection().map(|is_owner| Some(GuardianEvent::Transferred(is_owner)));
            }
            Action::StopSuccessor => {
                if let Awaited::Successor(child, Some(_)) = &self.awaited {
                    tracing::info!(%mount_point, "the volume has been unmounted, or the new daemon stopped; not starting a new daemon");
                    rustix::process::kill_process(Pid::from_child(child), Signal::TERM).ok();
                }
            }
            Action::Remind(waited) => {
                if let Awaited::Successor(child, _) = &self.awaited {
                    rustix::process::kill_process(Pid::from_child(child), Signal::CONT).ok();
                }
                let waited_s = waited.as_ms() / 1000;
                let requests = self.standby.as_ref().map_or(0, ConnectionStandby::waiting);
                tracing::warn!(%mount_point, waited_s, requests, "the mount has no daemon yet, and programs that use it wait. To make them fail instead, run: umount -f");
            }
            Action::FailRequests(waited) => {
                tracing::error!(%mount_point, waited_s = waited.as_ms() / 1000, "no new daemon can serve the mount, so programs get EIO until one does. Earlier messages give the cause; check the disk and the network");
                if let Some(standby) = &self.standby {
                    standby.shared.fail_all();
                }
            }
            Action::Remount(backoff) => successor::remount(&self.working_dir, backoff, self.ledger.durable()),
        }
        Ok(None)
    }

    /// The inodes that may have cached attributes, and those among them that may have pages in use.
    fn cached_inodes(&mut self) -> (Vec<FuseNodeId>, Vec<FuseNodeId>) {
        if self.ledger.map_new_chunks().is_err() || !self.ledger.is_complete() {
            tracing::error!("cannot list all cached inodes; programs on this mount may see stale data");
            self.events.push_back(GuardianEvent::InDoubt);
        }
        let listed = listed_inodes(&self.ledger);
        // A `single` mount keeps the pages of closed files without a check, and records no open files.
        if self.is_single { (listed.all.clone(), listed.all) } else { (listed.all, listed.open) }
    }

    /// Takes over the reading of the connection from the old daemon.
    fn hold(&mut self, ending: Ending) -> io::Result<()> {
        self._claim = super::claim::take();
        self.standby_marker = StandbyMarker::create(self.fs);
        let ledger = Arc::clone(&self.ledger);
        let is_restart = ending == Ending::Restart;
        let began = Instant::now();
        if !ledger.is_complete() {
            return Err(io::Error::other("the daemon was short of memory, or the machine has gone back in time"));
        }
        while may_use_connection(self.pid, ending) {
            if began.elapsed() > READERS_EXIT_MAX {
                // Such a thread may still send a reply.
                self.events.push_back(GuardianEvent::InDoubt);
                break;
            }
            std::thread::sleep(POLL / 20);
        }
        let has_failed = ending != Ending::Died || ledger.get(HeaderField::Crashed) == u64::from(self.pid);
        let standby =
            self.standby.insert(ConnectionStandby::start(self.kernel.descriptor()?, ledger, is_restart, !is_restart)?);
        if !is_restart {
            standby.shared.fail_fatal_requests(has_failed);
            self.note_loss();
        }
        Ok(())
    }

    fn note_loss(&self) {
        if self.standby.as_ref().is_some_and(|it| it.shared.has_lost_changes())
            && let Some(marker) = &self.standby_marker
        {
            marker.note_loss();
        }
    }

    /// A mount without successors is one of a debugger, or has no peers.
    fn record_loss(&mut self) {
        if self.has_failed && self.replaces_daemon {
            self.recorder = LossRecorder::of(&self.ledger, self.fs, &self.node_name);
            self.recorder.iter_mut().for_each(LossRecorder::attempt);
        }
    }

    fn start_successor(&self, backoff: Backoff) -> io::Result<(Child, UnixStream)> {
        // Only the first attempt runs the executable that `lunfs restart` has named. Later ones fall back to the
        // guardian's own.
        let restart_note = self.ledger.note().filter(|_| backoff.failed == 0);
        let restart_note: Option<serde_json::Value> =
            restart_note.and_then(|restart_note| serde_json::from_slice(&restart_note).ok());
        let program =
            restart_note.as_ref().and_then(|restart_note| restart_note.get("program")?.as_str()).map(Path::new);
        successor::start(program, &self.working_dir, backoff, &self.kernel.descriptor()?, &self.ledger)
    }

    /// Passes the connection to the successor, and returns whether that has become the ledger's owner. If not, the
    /// guardian reads the connection again.
    fn transfer_connection(&mut self) -> io::Result<bool> {
        let Awaited::Successor(child, socket) = &mut self.awaited else { return Ok(false) };
        let ledger = Arc::clone(&self.ledger);
        let is_restart = self.ledger.note().is_some();
        self.standby = None;
        if let Some(mut socket) = socket.take() {
            // The read returns when the successor closes the socket, after it has committed or failed.
            socket.write_all(&[GO]).and_then(|()| socket.read(&mut [0])).ok();
        }
        let is_owner = ledger.get(HeaderField::Owner) == u64::from(child.id());
        if !is_owner {
            self.standby = Some(ConnectionStandby::start(self.kernel.descriptor()?, ledger, is_restart, false)?);
        }
        Ok(is_owner)
    }
}

/// Whether a thread of the daemon `pid` may still read a request or send a reply.
fn may_use_connection(pid: u32, ending: Ending) -> bool {
    let mut threads = proc::numbers(pid, "task").into_iter().flatten().flat_map(Stat::of);
    threads.any(|thread| thread.name.starts_with(READER_NAME) || ending.is_abrupt() && thread.state == 'R')
}

fn has_ended(pages: &Receiver<()>) -> bool {
    std::iter::repeat_with(|| pages.try_recv()).find_map(Result::err) == Some(TryRecvError::Disconnected)
}

fn is_readable(fd: &impl AsFd, within: Duration) -> bool {
    rustix::event::poll(&mut [PollFd::new(fd, PollFlags::IN)], Timespec::try_from(within).ok().as_ref()) == Ok(1)
}

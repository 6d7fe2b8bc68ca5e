//! Serves the control socket, through which `lunfs` commands reach the daemon.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fs_core::attr::Capabilities;
use fs_core::error::{FsError, one_line};
use fs_core::fs::Fs;
use fs_core::interrupt::interruptible;
use fs_core::mount::peers::Unreported;
use futures_util::future::{Either, select};
use mounts::restart::Takeover;
use node::runtime::Neighbourhood;
use rustix::io::Errno;
use serde::Serialize;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::bounded::{self, Unmounting};
use crate::control::loss::Affected;
use crate::control::{
    Command, ExtendedCommand, ExtendedRequest, Grown, Journals, LINE_MAX_BYTES, Outcome, Refusal, Request, Response,
    Space, Trimmed, VERSION, Volume, Waiting,
};
use crate::daemon::directory_locks::DirectoryLocks;
use crate::daemon::faults::Keeper;
use crate::daemon::follow::Following;
use crate::daemon::restart::Restart;
use crate::daemon::scrub::Scrubber;
use crate::daemon::services::Services;
use crate::daemon::{activity, roster, symptoms, trees};
use crate::error::NOT_UNDERSTOOD;
use crate::kernel::{NodeId, UnderWay, Wish};
use crate::system::settings::Settings;
use crate::takeover::Tracker;

/// The limit on concurrent connections of unprivileged users.
const CLIENTS_MAX: usize = 32;
/// How long an unprivileged client may take to send a request or to read the reply. It occupies one of the limited
/// connections meanwhile.
const REQUEST_MAX: Duration = Duration::from_secs(10);
/// FUSE requests that have waited less than this are not listed, because a busy mount always has some.
const WORTH_TELLING: Duration = Duration::from_secs(1);
/// The pause after accept(2) has failed. An immediate retry would meet the same lack of resources.
const AFTER_A_FAILURE: Duration = Duration::from_millis(100);

/// The share of a reply's line that one list of faults may take.
const FAULTS_BYTES_MAX: usize = 30 << 10;

/// This many process IDs fit into `FAULTS_BYTES_MAX`.
const PROCESSES_MAX: usize = FAULTS_BYTES_MAX / 8;

/// How often `sync` checks whether page writeback has finished.
const WRITEBACK_POLL: Duration = Duration::from_millis(5);

/// The listening socket. Dropping it removes the socket file.
#[derive(Debug)]
pub(crate) struct Socket {
    listener: Option<UnixListener>,
    path: PathBuf,
}

/// Executes control commands, and holds the parts of the daemon that they need.
pub(crate) struct Served {
    pub(crate) fs: Arc<Fs>,
    pub(crate) cache: Arc<crate::coherence::KernelCache>,
    pub(crate) requests: Arc<UnderWay>,
    pub(crate) following: Arc<Following>,
    pub(crate) settings: Settings,
    pub(crate) services: Arc<Services>,
    pub(crate) device: PathBuf,
    pub(crate) mounted_on: PathBuf,
    /// `None`: this mount is not a cluster member.
    pub(crate) nodes: Option<Neighbourhood>,
    pub(crate) tracker: Option<Arc<Tracker>>,
    pub(crate) directory_locks: Option<DirectoryLocks>,
    /// `None`: the mount cannot outlive this daemon.
    pub(crate) restart: Option<Arc<Restart>>,
    pub(crate) takeover: Option<Takeover>,
    pub(crate) faults: Keeper,
    pub(crate) scrubber: Arc<Scrubber>,
    /// Present if `cluster` is.
    pub(crate) roster: Option<Arc<roster::Keeper>>,
}

/// The state of a client while one of its requests runs.
#[derive(Debug, Default)]
struct Client {
    /// The client has closed the connection, and does not wait for the reply.
    is_gone: AtomicBool,
    has_frozen: AtomicBool,
    /// 0 if it is unknown.
    pid: u32,
}

impl Socket {
    /// Creates the socket. Must be called within the runtime.
    ///
    /// # Errors
    /// The socket cannot be bound, or its permissions cannot be set.
    pub(crate) fn bind(path: &Path) -> io::Result<Self> {
        // The socket is named after this daemon's mount, so an existing file is left over from an earlier daemon.
        std::fs::remove_file(path).ok();
        let listener = Some(UnixListener::bind(path)?);
        let socket = Self { listener, path: path.to_owned() };
        // Any user may connect. Permissions are checked for each request.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666))?;
        Ok(socket)
    }

    /// Accepts and serves connections for as long as the future is polled.
    pub(crate) fn serve(&mut self, served: Served) -> impl Future<Output = ()> + Send + 'static {
        let listener = self.listener.take();
        async move {
            let Some(listener) = listener else { return };
            let (served, room) = (Arc::new(served), Arc::new(Semaphore::new(CLIENTS_MAX)));
            loop {
                let stream = match listener.accept().await {
                    Ok((stream, _)) => stream,
                    Err(error) => {
                        // For example EMFILE. The daemon must keep listening, or a frozen volume could never be thawed.
                        tracing::warn!(%error, "cannot accept a control connection; retrying");
                        tokio::time::sleep(AFTER_A_FAILURE).await;
                        continue;
                    }
                };
                let Ok(is_root) = stream.peer_cred().map(|peer| peer.uid() == 0) else { continue };
                let place = match Arc::clone(&room).try_acquire_owned() {
                    _ if is_root => None,
                    Ok(place) => Some(place),
                    // The connection limit is reached. The client sees its connection closed.
                    Err(_) => continue,
                };
                let served = Arc::clone(&served);
                tokio::spawn(async move {
                    if let Err(error) = served.converse(stream, is_root).await {
                        tracing::debug!(%error, "control client disconnected");
                    }
                    drop(place);
                });
            }
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        std::fs::remove_file(&self.path).ok();
    }
}

impl Served {
    /// Serves the requests of one client until it closes the connection.
    async fn converse(&self, stream: UnixStream, is_root: bool) -> io::Result<()> {
        let pid = stream.peer_cred()?.pid().map_or(0, i32::unsigned_abs);
        let (reader, mut writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        loop {
            let mut line = Vec::new();
            let mut limited = (&mut reader).take(LINE_MAX_BYTES);
            let read = limited.read_until(b'\n', &mut line);
            if is_root {
                read.await?;
            } else {
                timeout(REQUEST_MAX, read).await??;
            }
            if line.is_empty() {
                return Ok(());
            }
            let is_whole = line.ends_with(b"\n");
            let client = Client { pid, ..Client::default() };
            let answer = pin!(self.answer(&line, is_root, &client));
            // End of file means that the client has given up. The request still runs to its end.
            let hung_up = pin!(async {
                let is_over = reader.fill_buf().await.is_ok_and(<[u8]>::is_empty);
                client.is_gone.store(is_over, Ordering::Relaxed);
            });
            let answered = match select(answer, hung_up).await {
                Either::Left((answered, _)) => answered,
                Either::Right(((), answer)) => answer.await,
            };
            let outcome = match answered {
                Ok(value) => Outcome::Result(value),
                Err(refusal) => Outcome::Error(refusal),
            };
            let mut answer = serde_json::to_vec(&Response { version: VERSION, outcome })?;
            answer.push(b'\n');
            // A client that does not read would occupy one of the limited connections indefinitely.
            let tell = writer.write_all(&answer);
            let told =
                if is_root { tell.await } else { timeout(REQUEST_MAX, tell).await.map_err(io::Error::from).flatten() };
            if told.is_err() && client.has_frozen.load(Ordering::Relaxed) {
                // The client has not learnt that its freeze succeeded, so it would never thaw the volume.
                self.fs.thaw();
            }
            told?;
            if !is_whole {
                return Ok(());
            }
        }
    }

    async fn answer(&self, line: &[u8], is_root: bool, client: &Client) -> Result<Value, Refusal> {
        let not_understood = |error| refusal(Errno::INVAL, format!("{NOT_UNDERSTOOD}: {error}"));
        let Request { version, command } = match serde_json::from_slice(line) {
            Ok(request) => request,
            Err(error) if error.to_string().starts_with("unknown variant") => {
                let ExtendedRequest { version, command } = serde_json::from_slice(line).map_err(not_understood)?;
                admit(version, is_root || !command.needs_root())?;
                return self.answer_extended(command, is_root, client).await;
            }
            Err(error) => return Err(not_understood(error)),
        };
        admit(version, is_root || !command.needs_root())?;
        match command {
            Command::Nodes => {
                let nodes = self.nodes()?.report(&self.fs).await;
                serde_json::to_value(nodes).map_err(|error| refusal(Errno::IO, error.to_string()))
            }
            Command::Locks => {
                let locks = self.nodes()?.locks(self.waiting()).await;
                serde_json::to_value(locks).map_err(|error| refusal(Errno::IO, error.to_string()))
            }
            Command::Bury { node } => self.nodes()?.bury(&node).await.map(|()| Value::Null),
            Command::Thaw => self.thaw().await.map(|()| Value::Null),
            command => self
                .until_unmounting(self.carry_out(command, client))
                .await
                .map(|reply| if is_root { reply } else { without_secrets(reply) }),
        }
    }

    async fn answer_extended(
        &self,
        command: ExtendedCommand,
        is_root: bool,
        client: &Client,
    ) -> Result<Value, Refusal> {
        let place = self.mounted_on.to_string_lossy();
        match command {
            ExtendedCommand::Service { request } => self.services.handle(request, is_root).await,
            ExtendedCommand::Services => reply(self.services.overview(is_root).await?),
            ExtendedCommand::EditServices { edit, dry_run } => reply(self.services.edit(&edit, dry_run).await?),
            ExtendedCommand::RotateKey { reset } => reply(self.nodes()?.rotate_key(reset).await?),
            ExtendedCommand::RequestCounts => reply(self.requests.counts()),
            ExtendedCommand::Activity => reply(activity::activity(&self.fs, &self.requests)),
            ExtendedCommand::Contention { inode } => {
                let nodes = self.nodes()?.report(&self.fs).await;
                reply(activity::contention(&self.fs, &nodes, inode, is_root.then_some(&self.mounted_on)).await)
            }
            ExtendedCommand::Roster => reply(self.roster()?.report().await),
            ExtendedCommand::Forget { node } => reply(self.roster()?.forget(&node).await?),
            ExtendedCommand::Readiness => {
                let none = || refusal(Errno::OPNOTSUPP, "this node runs no services".to_owned());
                let manager = self.services.manager().ok_or_else(none)?;
                let unread = || refusal(Errno::AGAIN, "this node has not read the service definitions".to_owned());
                reply(self.nodes()?.service_readiness(manager).ok_or_else(unread)?)
            }
            ExtendedCommand::Scrub { request } => reply(self.scrubber.handle(request, is_root).await?),
            ExtendedCommand::Symptoms => reply(symptoms::collect(&self.fs, &self.requests, self.nodes.as_ref()).await),
            ExtendedCommand::Takeover => reply(&self.takeover),
            ExtendedCommand::LockDirectory { inode, holder, is_sole } => {
                let is_awaited = || !client.is_gone.load(Ordering::Relaxed);
                reply(self.directory_locks()?.lock(NodeId(inode), (holder, is_sole), is_awaited).await?)
            }
            ExtendedCommand::UnlockDirectory { holder } => reply(self.directory_locks()?.unlock(holder).await?),
            ExtendedCommand::Affected { directories } => reply(self.affected(directories).await?),
            ExtendedCommand::Space => {
                let space = self.until_unmounting(self.space()).await?;
                let mut space = reply(space)?;
                if let Some(volume) = space.get_mut("volume").filter(|_| !is_root) {
                    *volume = without_secrets(volume.take());
                }
                Ok(space)
            }
            ExtendedCommand::Faults => {
                let mut faults = self.faults.faults().await;
                if !is_root {
                    faults.hide_names();
                }
                faults.fit(2 * FAULTS_BYTES_MAX);
                reply(faults)
            }
            ExtendedCommand::Clear => {
                let late = "the disk does not respond, or this node has no lease; see 'lunfs status'";
                let mut outcome = self.faults.clear().await.ok_or_else(|| refusal(Errno::TIMEDOUT, late.to_owned()))?;
                outcome.cleared.fit(FAULTS_BYTES_MAX);
                outcome.remaining.fit(FAULTS_BYTES_MAX);
                reply(outcome)
            }
            ExtendedCommand::Restart { program, ledger_versions } => {
                let cannot =
                    "only a shared mount without 'foreground' can be restarted; unmount the volume and mount it again";
                let restart = self.restart.as_ref().ok_or_else(|| refusal(Errno::OPNOTSUPP, cannot.to_owned()))?;
                let stopped = restart.run(program, &ledger_versions).await;
                stopped.map(|()| Value::Null).map_err(|message| refusal(Errno::BUSY, message))
            }
            ExtendedCommand::Failure => {
                let has_ended = self.nodes.as_ref().is_some_and(Neighbourhood::has_ended);
                let cause = self.fs.withdrawn().filter(|cause| !matches!(cause, FsError::Withdrawn));
                let cause = cause.map(|cause| format!("this node has withdrawn: {}", one_line(&cause)));
                reply(cause.or_else(|| has_ended.then(|| "this node is no longer a cluster member".to_owned())))
            }
            ExtendedCommand::Fencing => reply(self.nodes()?.fence_report(&place)),
            ExtendedCommand::SetFencing { methods } => reply(self.nodes()?.set_fencing(&methods, &place).await?),
            ExtendedCommand::TestFencing { node } => reply(self.nodes()?.test_fencing(&node).await?),
            ExtendedCommand::GrowChecked { assume_rescanned } => {
                let unreported = if assume_rescanned { Unreported::AssumeRescanned } else { Unreported::Refuse };
                reply(self.until_unmounting(Grown::with(&self.fs, unreported)).await?)
            }
            ExtendedCommand::Sync => {
                self.cache.collect_all_stores().await;
                self.wait_for_writeback(client).await;
                self.until_unmounting(self.fs.sync()).await?;
                if let Some(tracker) = &self.tracker
                    && (tracker.take_sync_error() || tracker.refuses(client.pid, [None; 2]).await)
                {
                    let lost = "the previous daemon has failed, and changes that it had not committed are lost";
                    return Err(refusal(Errno::IO, lost.to_owned()));
                }
                Ok(Value::Null)
            }
            _ => Err(refusal(Errno::INVAL, format!("{NOT_UNDERSTOOD}: unknown variant"))),
        }
    }

    /// Runs filesystem operations whose lock requests an unmount interrupts.
    async fn until_unmounting<T>(&self, work: impl Future<Output = Result<T, FsError>> + Send) -> Result<T, Refusal> {
        let result = interruptible(Box::new(Unmounting(Arc::clone(&self.fs))), work).await;
        result.map_err(|error| Refusal { errno: error.errno(), message: one_line(&error) })
    }

    /// The FUSE requests that have been waiting for at least `LISTED_WAIT_MIN`.
    fn waiting(&self) -> Vec<Waiting> {
        let waiting = |(wish, waited): (Wish, Duration)| Waiting {
            call: wish.call.to_owned(),
            inode: if wish.node == NodeId::ROOT { self.fs.root().get() } else { wish.node.0 },
            process: wish.pid,
            waits_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
        };
        self.requests.waiting(WORTH_TELLING).into_iter().map(waiting).collect()
    }

    fn nodes(&self) -> Result<&Neighbourhood, Refusal> {
        let none = "this mount is not a cluster member: the volume has no cluster area (see 'lunfs adopt'), or the mount does not write to the device";
        self.nodes.as_ref().ok_or_else(|| refusal(Errno::OPNOTSUPP, none.to_owned()))
    }

    fn directory_locks(&self) -> Result<&DirectoryLocks, Refusal> {
        let none = "only a shared mount with the native transport can lock a directory";
        self.directory_locks.as_ref().ok_or_else(|| refusal(Errno::OPNOTSUPP, none.to_owned()))
    }

    async fn affected(&self, directories: Vec<u64>) -> Result<Option<Affected>, Refusal> {
        let found = self.tracker.as_ref().filter(|it| !it.has_new_loss()).and_then(|tracker| tracker.affected());
        let Some((processes, inodes)) = found.filter(|it| it.0.len() <= PROCESSES_MAX) else { return Ok(None) };
        let above = trees::above(&self.fs, directories.into_iter().map(NodeId).collect(), Vec::from_iter(inodes));
        let above = self.until_unmounting(async { Ok(above.await) }).await?;
        let mut affected = Affected::default();
        (affected.processes, affected.directories) = (processes, above.into_iter().map(|node| node.0).collect());
        Ok(Some(affected))
    }

    fn roster(&self) -> Result<&Arc<roster::Keeper>, Refusal> {
        self.nodes()?;
        self.roster.as_ref().ok_or_else(|| refusal(Errno::OPNOTSUPP, "this mount keeps no list of nodes".to_owned()))
    }

    async fn thaw(&self) -> Result<(), Refusal> {
        if !self.fs.thaw() {
            let message = match (self.freezer().await, self.fs.is_frozen()) {
                (Some(node), _) => format!("node {node} has frozen the volume: thaw it there with 'lunfs thaw'"),
                (None, true) => "another node has frozen the volume: thaw it there with 'lunfs thaw'".to_owned(),
                (None, false) => {
                    "the volume is not frozen. A freeze ends when the freezing node fails or unmounts, so a snapshot taken since may be inconsistent".to_owned()
                }
            };
            return Err(refusal(Errno::INVAL, message));
        }
        self.nodes.iter().for_each(|nodes| nodes.log_event("thawed the volume"));
        self.following.look_again();
        Ok(())
    }

    /// The name of the peer that has frozen the volume, if any.
    async fn freezer(&self) -> Option<String> {
        self.nodes.as_ref()?.freezer(&self.fs).await
    }

    /// Executes a command that concerns the filesystem and not the cluster.
    async fn carry_out(&self, command: Command, client: &Client) -> Result<Value, FsError> {
        match command {
            Command::Nodes | Command::Locks | Command::Bury { .. } | Command::Thaw => {
                return Err(FsError::Bug("a cluster command reached the filesystem dispatcher"));
            }
            Command::Volume => return value(self.space().await?.volume),
            Command::Journals { add } => return value(Journals::of(&self.fs, add).await?),
            Command::Grow => return value(Grown::by(&self.fs).await?),
            Command::Label { .. } if self.fs.is_frozen() => return Err(FsError::Frozen),
            Command::Label { label } => self.fs.set_label(label.as_bytes(), Capabilities::ALL).await?,
            Command::Trim { start_bytes, len_bytes, min_bytes } => {
                let go_on = || !client.is_gone.load(Ordering::Relaxed);
                let trimmed = self.fs.trim(start_bytes, len_bytes, min_bytes, Capabilities::ALL, &go_on).await?;
                return value(Trimmed { trimmed_bytes: trimmed });
            }
            Command::Freeze => {
                self.fs.freeze().await?;
                client.has_frozen.store(true, Ordering::Relaxed);
                self.nodes.iter().for_each(|nodes| nodes.log_event("froze the volume"));
            }
            Command::ReadOnly { read_only } => {
                let _turn = self.following.turn().await;
                self.fs.set_read_only(read_only).await?;
            }
        }
        Ok(Value::Null)
    }

    /// Waits for the page writeback requests that have arrived. A kernel that sends no SYNCFS may return from syncfs(2)
    /// without waiting for them.
    async fn wait_for_writeback(&self, client: &Client) {
        // Before Linux 6.16, a page that was dirtied again during writeback is sent after the first copy is answered.
        for _ in 0..2 {
            tokio::time::sleep(WRITEBACK_POLL).await;
            let began = Instant::now();
            let is_writeback = |(wish, _): &(Wish, Duration)| wish.call == "WRITE" && wish.pid == 0;
            while !client.is_gone.load(Ordering::Relaxed)
                && self.requests.waiting(began.elapsed()).iter().any(is_writeback)
            {
                tokio::time::sleep(WRITEBACK_POLL).await;
            }
        }
    }

    async fn space(&self) -> Result<Space, FsError> {
        let current = bounded::run(&self.fs, |fs| async move { Ok((fs.statfs().await?, fs.label().await?)) }).await?;
        let is_stale = current.is_none() || self.nodes.as_ref().is_some_and(Neighbourhood::awaits_recovery);
        let (space, label) = current.unwrap_or_else(|| (self.fs.known_statfs(), self.fs.known_label()));
        let volume = Volume {
            device: self.device.clone(),
            mounted_on: self.mounted_on.clone(),
            pid: std::process::id(),
            label,
            block_size_bytes: space.block_size_bytes,
            blocks_total: space.blocks_total,
            blocks_free: space.blocks_free,
            inodes_used: space.inodes_used,
            read_only: self.fs.is_read_only(),
            frozen: self.fs.is_frozen(),
            frozen_by: self.freezer().await,
            settings: self.settings.clone(),
        };
        Ok(Space { volume, is_stale })
    }
}

fn admit(version: u32, is_permitted: bool) -> Result<(), Refusal> {
    if version != VERSION {
        let message =
            format!("control protocol version {version} is not supported; this daemon uses version {VERSION}");
        return Err(refusal(Errno::PROTONOSUPPORT, message));
    }
    if !is_permitted {
        return Err(refusal(Errno::PERM, "only root can run this command; use sudo".to_owned()));
    }
    Ok(())
}

fn value(answer: impl Serialize) -> Result<Value, FsError> {
    serde_json::to_value(answer).map_err(|_| FsError::Bug("a control reply cannot be serialised"))
}

fn reply(answer: impl Serialize) -> Result<Value, Refusal> {
    serde_json::to_value(answer).map_err(|error| refusal(Errno::IO, error.to_string()))
}

/// Removes the fence agent's options, which may include a password, from the settings in a [`Volume`].
fn without_secrets(mut reply: Value) -> Value {
    if let Some(Value::String(option)) = reply.pointer_mut("/settings/fence") {
        option.truncate(option.find(',').unwrap_or(option.len()));
    }
    reply
}

fn refusal(errno: Errno, message: String) -> Refusal {
    Refusal { errno: errno.raw_os_error(), message }
}

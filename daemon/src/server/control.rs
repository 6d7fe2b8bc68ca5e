//! Executes the requests that `lunfs` commands send over the control socket.

use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cluster::area::ring::Event;
use cluster::engine::notice::Notice;
use control::loss::Affected;
use control::symptoms::Symptoms;
use control::{
    Command, ErrorReply, LINE_MAX_BYTES, NOT_UNDERSTOOD, Outcome, Request, Response, Space, Trimmed, VERSION, Volume,
    WaitingRequest,
};
use fs_core::error::{FsError, one_line};
use fs_core::fs::Fs;
use fs_core::glock::interrupt::interruptible;
use fs_core::ops::device_size::Unreported;
use fs_core::types::attr::Capabilities;
use fuse::{FuseNodeId, InFlightRequests, RequestSummary};
use fuse_mount::bounded::{self, UnmountInterrupt};
use fuse_mount::takeover::{SyncCheck, Tracker};
use futures_util::FutureExt;
use futures_util::future::{Either, OptionFuture, join, select};
use mounts::restart::Takeover;
use node::admin::capacity;
use node::runtime::ClusterHandle;
use rustix::io::Errno;
use serde::Serialize;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::server::copies::TreeCopies;
use crate::server::deleted_files::DeletedFiles;
use crate::server::directory_locks::DirectoryLocks;
use crate::server::events::program;
use crate::server::faults::FaultPublisher;
use crate::server::file_locks::LockLister;
use crate::server::guardian_handle::GuardianHandle;
use crate::server::mount_watch::MountWatch;
use crate::server::restart::DaemonRestart;
use crate::server::scrub::ScrubRunner;
use crate::server::services::MountServices;
use crate::server::settings::VolumeSettings;
use crate::server::usage::UsageMeter;
use crate::server::{activity, quota_usage, roster, symptoms, trees};
use crate::system::settings::Settings;
use crate::system::volume_settings::Change;

/// How long an unprivileged client may take to send a request or to read the reply. It occupies one of the limited
/// connections meanwhile.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// FUSE requests that have waited less than this are not listed, because a busy mount always has some.
const LISTED_WAIT_MIN: Duration = Duration::from_secs(1);
/// How long a report and a change wait for the name and the version of a node that has just joined.
const REPORT_NAMES_MAX: Duration = Duration::from_secs(1);
const CHANGE_NAMES_MAX: Duration = Duration::from_secs(5);

/// The share of a reply's line that one list of faults may take.
const FAULTS_BYTES_MAX: usize = 30 << 10;

/// This many process IDs fit into `FAULTS_BYTES_MAX`.
const PROCESSES_MAX: usize = FAULTS_BYTES_MAX / 8;

/// How often `sync` checks whether page writeback has finished.
const WRITEBACK_POLL: Duration = Duration::from_millis(5);

/// Executes control commands, and holds the parts of the daemon that they need.
pub(crate) struct ControlServer {
    pub(crate) fs: Arc<Fs>,
    pub(crate) cache: Arc<fuse_mount::coherence::KernelCache>,
    pub(crate) handlers: Weak<fuse_mount::handlers::Handlers>,
    pub(crate) requests: Arc<InFlightRequests>,
    pub(crate) mount_watch: Arc<MountWatch>,
    pub(crate) settings: Settings,
    pub(crate) services: Arc<MountServices>,
    pub(crate) device: PathBuf,
    pub(crate) mounted_on: PathBuf,
    /// `None`: this mount is not a cluster member.
    pub(crate) cluster: Option<ClusterHandle>,
    pub(crate) tracker: Option<Arc<Tracker>>,
    pub(crate) directory_locks: Option<DirectoryLocks>,
    /// `None`: the mount cannot outlive this daemon.
    pub(crate) restart: Option<Arc<DaemonRestart>>,
    pub(crate) takeover: Option<Takeover>,
    pub(crate) faults: FaultPublisher,
    pub(crate) scrubber: Arc<ScrubRunner>,
    pub(crate) copies: TreeCopies,
    /// Present if `cluster` is.
    pub(crate) roster: Option<Arc<roster::RosterKeeper>>,
    /// The file of the event program's runner. Present if `cluster` is.
    pub(crate) runner_file: Option<PathBuf>,
    pub(crate) lock_lister: LockLister,
    pub(crate) deleted_files: DeletedFiles,
    /// See [`control::settings::Settings::warnings`].
    pub(crate) mount_warnings: Vec<String>,
    pub(crate) usage: UsageMeter,
    pub(super) guardian: Weak<GuardianHandle>,
    /// See [`super::dependents::list_of`].
    pub(super) stopped_units: PathBuf,
}

/// The state of a client while one of its requests runs.
#[derive(Debug, Default)]
struct ControlClient {
    /// The client has closed the connection, and does not wait for the reply.
    has_disconnected: AtomicBool,
    has_frozen: AtomicBool,
    /// 0 if it is unknown.
    pid: u32,
}

impl ControlServer {
    /// Serves the requests of one client until it closes the connection.
    pub(super) async fn serve_connection(&self, stream: UnixStream, is_root: bool) -> io::Result<()> {
        let pid = stream.peer_cred()?.pid().map_or(0, i32::unsigned_abs);
        let (reader, mut writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        loop {
            let mut line = Vec::new();
            let mut limited = (&mut reader).take(LINE_MAX_BYTES);
            let read = limited.read_until(b'\n', &mut line);
            limit_for_user(is_root, read).await?;
            if line.is_empty() {
                return Ok(());
            }
            let has_newline = line.ends_with(b"\n");
            let client = ControlClient { pid, ..ControlClient::default() };
            let response = pin!(self.dispatch(&line, is_root, &client));
            // End of file means that the client has given up. The request still runs to its end.
            let hung_up = pin!(async {
                let is_eof = reader.fill_buf().await.is_ok_and(<[u8]>::is_empty);
                client.has_disconnected.store(is_eof, Ordering::Relaxed);
            });
            let result = match select(response, hung_up).await {
                Either::Left((result, _)) => result,
                Either::Right(((), response)) => response.await,
            };
            let outcome = result.map_or_else(Outcome::Error, Outcome::Result);
            let mut response = serde_json::to_vec(&Response { version: VERSION, outcome })?;
            response.push(b'\n');
            // A client that does not read would occupy one of the limited connections indefinitely.
            let written = limit_for_user(is_root, writer.write_all(&response)).await;
            if written.is_err() && client.has_frozen.load(Ordering::Relaxed) {
                // The client has not learnt that its freeze succeeded, so it would never thaw the volume.
                self.fs.thaw();
            }
            written?;
            if !has_newline {
                return Ok(());
            }
        }
    }

    async fn dispatch(&self, line: &[u8], is_root: bool, client: &ControlClient) -> Result<Value, ErrorReply> {
        let not_understood = |error| ErrorReply::new(Errno::INVAL, format!("{NOT_UNDERSTOOD}: {error}"));
        let Request { version, command } = serde_json::from_slice(line).map_err(not_understood)?;
        check_request(version, is_root || !command.needs_root())?;
        if let Some((cluster, limit)) = self.cluster.as_ref().zip(wait_for_names(&command)) {
            cluster.until_members_are_known(limit).await;
        }
        let mount_point = support::shell::word(&self.mounted_on);
        let is_awaited = || !client.has_disconnected.load(Ordering::Relaxed);
        match command {
            Command::Nodes => reply(self.cluster()?.report(&self.fs).await),
            Command::Locks => reply(self.cluster()?.locks(self.waiting()).await),
            Command::Evict { node } => reply(self.cluster()?.confirm_dead(&node).await?),
            Command::Freeze => reply(self.until_unmounting(self.freeze(client)).await?),
            Command::Thaw => reply(self.thaw().await?),
            Command::Journals { add } => reply(self.until_unmounting(capacity::add_journals(&self.fs, add)).await?),
            Command::Label { label } => reply(self.until_unmounting(self.set_label(&label)).await?),
            Command::Trim { start_bytes, len_bytes, min_bytes } => {
                let trim = self.fs.trim(start_bytes, len_bytes, min_bytes, Capabilities::ALL, &is_awaited);
                reply(Trimmed { trimmed_bytes: self.until_unmounting(trim).await? })
            }
            Command::ReadOnly { read_only } => {
                let remount = async {
                    let _paused = self.mount_watch.pause().await;
                    self.fs.set_read_only(read_only).await
                };
                reply(self.until_unmounting(remount).await?)
            }
            Command::Service { request } => reply(self.services.handle(request).await?),
            Command::Services => reply(self.services.overview(is_root).await?),
            Command::EditServices { edit, dry_run } => {
                let edit = serde_json::from_value(edit).map_err(not_understood)?;
                reply(self.services.edit(&edit, dry_run).await?)
            }
            Command::RotateKey { reset } => reply(self.cluster()?.rotate_key(reset).await?),
            Command::RequestCounts => reply(self.requests.counts()),
            Command::Activity => reply(activity::activity(&self.fs, &self.requests)),
            Command::Contention { inode } => {
                reply(activity::contention(&self.fs, self.cluster()?, inode, is_root.then_some(&self.mounted_on)).await)
            }
            Command::Usage => reply(self.usage.all(self.cluster.as_ref(), is_root.then_some(&self.mounted_on)).await),
            Command::Roster => reply(self.roster()?.report().await),
            Command::Forget { node } => reply(self.roster()?.forget(&node).await?),
            Command::Readiness => {
                let none = || ErrorReply::new(Errno::OPNOTSUPP, "this node runs no services");
                let manager = self.services.manager().ok_or_else(none)?;
                let unread = || ErrorReply::new(Errno::AGAIN, "this node has not read the service definitions");
                reply(self.cluster()?.service_readiness(manager).ok_or_else(unread)?)
            }
            Command::Scrub { request } => reply(self.scrubber.handle(request, is_root).await?),
            Command::Symptoms => reply(self.symptoms().await),
            Command::FileLocks { inode } => {
                let blocked = self.waiting().into_iter().map(|request| request.inode);
                let mount_point = is_root.then_some(self.mounted_on.as_path());
                reply(self.lock_lister.all(self.cluster()?, inode, blocked, mount_point).await)
            }
            Command::DeletedFiles => {
                let mut files = self.deleted_files.all(self.cluster()?).await;
                for file in files.iter_mut().filter(|file| !file.path.is_empty()) {
                    file.path = activity::full_path(&self.mounted_on, file.path.as_bytes());
                }
                reply(files)
            }
            Command::Settings => reply(self.volume_settings().report(&self.settings, self.mount_warnings.clone())),
            Command::Set { assignments, are_options } => {
                let change = Change::parse(&assignments).map_err(|error| ErrorReply::new(Errno::INVAL, error))?;
                let settings = self.volume_settings();
                let warnings = match are_options {
                    true => settings.apply_options(change).await,
                    false => settings.set(change).await.map(|()| Vec::new())?,
                };
                reply(settings.report(&self.settings, warnings))
            }
            Command::RecountQuotas => reply(self.volume_settings().recount_quotas().await?),
            Command::Quotas => {
                let late = || ErrorReply::new(Errno::TIMEDOUT, "the volume is blocked; see 'lunfs status'");
                reply(self.until_unmounting(quota_usage::fullest(&self.fs)).await?.ok_or_else(late)?)
            }
            Command::RecordCommand { user, line } => self.record_command(&user, &line).map(reply).await,
            Command::Takeover => reply(&self.takeover),
            Command::LockDirectory { inode, holder, is_single_node } => {
                reply(self.directory_locks()?.lock(FuseNodeId(inode), (holder, is_single_node), is_awaited).await?)
            }
            Command::UnlockDirectory { holder } => reply(self.directory_locks()?.unlock(holder).await?),
            Command::Affected { directories } => reply(self.affected(directories).await?),
            Command::CopyTree { source, scratch, is_point_in_time } => {
                reply(self.copies.step(source, scratch, is_point_in_time).await?)
            }
            Command::Volume => reply(self.until_unmounting(self.space(is_root)).await?.volume),
            Command::Space => reply(self.until_unmounting(self.space(is_root)).await?),
            Command::Faults => {
                let mut faults = self.faults.faults().await;
                if !is_root {
                    faults.hide_names();
                }
                faults.fit(2 * FAULTS_BYTES_MAX);
                reply(faults)
            }
            Command::Clear => {
                self.runner_file.as_deref().into_iter().for_each(program::clear_failure);
                std::fs::remove_file(&self.stopped_units).ok();
                let late = "the disk does not respond, or this node has no lease; see 'lunfs status'";
                let mut outcome = self.faults.clear().await.ok_or_else(|| ErrorReply::new(Errno::TIMEDOUT, late))?;
                outcome.cleared.fit(FAULTS_BYTES_MAX);
                outcome.remaining.fit(FAULTS_BYTES_MAX);
                reply(outcome)
            }
            Command::Restart { program, ledger_versions } => {
                let cannot =
                    "only a shared mount without 'foreground' can be restarted; unmount the volume and mount it again";
                let restart = self.restart.as_ref().ok_or_else(|| ErrorReply::new(Errno::OPNOTSUPP, cannot))?;
                let stopped = restart.run(program, &ledger_versions).await;
                stopped.map(|()| Value::Null).map_err(|message| ErrorReply::new(Errno::BUSY, message))
            }
            Command::Failure => {
                let has_ended = self.cluster.as_ref().is_some_and(ClusterHandle::has_ended);
                let cause = self.fs.withdrawn().filter(|cause| !matches!(cause, FsError::Withdrawn));
                let cause = cause.map(|cause| format!("this node has withdrawn: {}", one_line(&cause)));
                reply(cause.or_else(|| has_ended.then(|| "this node is no longer a cluster member".to_owned())))
            }
            Command::Fencing => reply(self.cluster()?.fence_report(&mount_point)),
            Command::SetFencing { methods } => reply(self.cluster()?.set_fencing(&methods, &mount_point).await?),
            Command::TestFencing { node } => reply(self.cluster()?.test_fencing(&node).await?),
            Command::Grow { assume_rescanned } => {
                let unreported = if assume_rescanned { Unreported::AssumeRescanned } else { Unreported::Refuse };
                reply(self.until_unmounting(capacity::grow(&self.fs, unreported)).await?)
            }
            Command::Commit { is_sync: false } => reply(self.until_unmounting(self.fs.commit()).await?),
            Command::Commit { is_sync: true } => {
                if let Some(handlers) = self.handlers.upgrade() {
                    handlers.coherence.await_synced_mappings().await;
                }
                self.sync(client).await.map_err(|error| self.unless_replaced(error))
            }
            Command::Sync => {
                self.cache.write_back_all_mappings().await;
                self.wait_for_writeback(client).await;
                self.sync(client).await.map_err(|error| self.unless_replaced(error))
            }
        }
    }

    /// Commits, and fails while a loss is on record.
    async fn sync(&self, client: &ControlClient) -> Result<Value, ErrorReply> {
        self.until_unmounting(self.fs.sync()).await?;
        if let Some(tracker) = &self.tracker {
            tracker.review_all();
            if tracker.fails_check(SyncCheck::Volume).await != Ok(false) || tracker.refuses(client.pid, [None; 2]).await
            {
                let lost = "a daemon has failed, and changes that it had not committed are lost; check the files that \
                            'lunfs status' lists, and then run 'lunfs clear'";
                return Err(ErrorReply::new(Errno::IO, lost));
            }
        }
        Ok(Value::Null)
    }

    /// A daemon that has passed its connection on cannot judge a sync, so the client must ask the next one.
    fn unless_replaced(&self, error: ErrorReply) -> ErrorReply {
        if self.tracker.as_ref().is_some_and(|tracker| tracker.is_closed()) {
            return ErrorReply::new(Errno::AGAIN, "the daemon is being replaced; try again");
        }
        error
    }

    async fn symptoms(&self) -> Symptoms {
        let last_scrub = OptionFuture::from(self.roster.as_ref().map(roster::RosterKeeper::last_scrub));
        let (mut symptoms, last_scrub) =
            join(symptoms::collect(&self.fs, &self.requests, self.cluster.as_ref()), last_scrub).await;
        symptoms.last_scrub = last_scrub.flatten();
        symptoms.event_program = self.runner_file.as_deref().map(program::state);
        symptoms.lacks_guardian = self.tracker.is_some() && !self.guardian.upgrade().is_some_and(|it| it.is_running());
        super::dependents::report(&self.stopped_units, &mut symptoms);
        symptoms.keeps_last_scrub = self.roster.is_some();
        symptoms
    }

    /// Returns when the event is on the disk, or after one lease.
    async fn record_command(&self, user: &str, line: &str) {
        let node = self.cluster.as_ref().map_or_else(|| "this host".to_owned(), |cluster| cluster.identity().0);
        let notice = Notice::new("command", &node, &Event::command(user, &node, line));
        tracing::info!("{}", notice.text);
        if let Some(cluster) = &self.cluster {
            cluster.log_notice(notice);
            cluster.flush_events().await;
        }
    }

    /// Runs filesystem operations whose lock requests an unmount interrupts.
    async fn until_unmounting<T>(
        &self,
        work: impl Future<Output = Result<T, FsError>> + Send,
    ) -> Result<T, ErrorReply> {
        let result = interruptible(Box::new(UnmountInterrupt(Arc::clone(&self.fs))), work).await;
        result.map_err(fs_error_reply)
    }

    /// The FUSE requests that have been waiting for at least `LISTED_WAIT_MIN`.
    fn waiting(&self) -> Vec<WaitingRequest> {
        let waiting = |(request, waited): (RequestSummary, Duration)| WaitingRequest {
            call: request.call.to_owned(),
            inode: if request.node == FuseNodeId::ROOT { self.fs.root().get() } else { request.node.0 },
            process: request.pid,
            waits_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
        };
        self.requests.waiting(LISTED_WAIT_MIN).into_iter().map(waiting).collect()
    }

    fn cluster(&self) -> Result<&ClusterHandle, ErrorReply> {
        let none = "this mount is not a cluster member: the volume has no cluster area (see 'lunfs adopt'), or the mount does not write to the device";
        self.cluster.as_ref().ok_or_else(|| ErrorReply::new(Errno::OPNOTSUPP, none))
    }

    fn volume_settings(&self) -> VolumeSettings {
        VolumeSettings { fs: Arc::clone(&self.fs), cluster: self.cluster.clone() }
    }

    fn directory_locks(&self) -> Result<&DirectoryLocks, ErrorReply> {
        let none = "only a shared mount with the native transport can lock a directory";
        self.directory_locks.as_ref().ok_or_else(|| ErrorReply::new(Errno::OPNOTSUPP, none))
    }

    async fn affected(&self, directories: Vec<u64>) -> Result<Option<Affected>, ErrorReply> {
        let found = self.tracker.as_ref().filter(|it| !it.has_new_loss()).and_then(|tracker| tracker.affected());
        let Some((processes, inodes)) = found.filter(|it| it.0.len() <= PROCESSES_MAX) else { return Ok(None) };
        let above = trees::above(&self.fs, directories.into_iter().map(FuseNodeId).collect(), Vec::from_iter(inodes));
        let above = self.until_unmounting(async { Ok(above.await) }).await?;
        let affected = Affected { processes, directories: above.into_iter().map(|node| node.0).collect() };
        Ok(Some(affected))
    }

    fn roster(&self) -> Result<&Arc<roster::RosterKeeper>, ErrorReply> {
        self.cluster()?;
        self.roster.as_ref().ok_or_else(|| ErrorReply::new(Errno::OPNOTSUPP, "this mount keeps no list of nodes"))
    }

    async fn thaw(&self) -> Result<(), ErrorReply> {
        if !self.fs.thaw() {
            let message = match (self.frozen_by().await, self.fs.is_frozen()) {
                (Some(node), _) => format!("node {node} has frozen the volume: thaw it there with 'lunfs thaw'"),
                (None, true) => "another node has frozen the volume: thaw it there with 'lunfs thaw'".to_owned(),
                (None, false) => {
                    "the volume is not frozen. A freeze ends when the freezing node fails or unmounts, so a snapshot taken since may be inconsistent".to_owned()
                }
            };
            return Err(ErrorReply::new(Errno::INVAL, message));
        }
        if let Some(cluster) = &self.cluster {
            cluster.log_own("volume_thawed", "thawed the volume");
        }
        self.mount_watch.recheck();
        Ok(())
    }

    /// The name of the peer that has frozen the volume, if any.
    async fn frozen_by(&self) -> Option<String> {
        self.cluster.as_ref()?.freezer(&self.fs).await
    }

    async fn freeze(&self, client: &ControlClient) -> Result<(), FsError> {
        self.volume_settings().freeze_between_steps().await?;
        client.has_frozen.store(true, Ordering::Relaxed);
        if let Some(cluster) = &self.cluster {
            cluster.log_own("volume_frozen", "froze the volume");
        }
        Ok(())
    }

    async fn set_label(&self, label: &str) -> Result<(), FsError> {
        if self.fs.is_frozen() {
            return Err(FsError::Frozen);
        }
        self.fs.set_label(label.as_bytes(), Capabilities::ALL).await
    }

    /// Waits for the page writeback requests that have arrived. A kernel that sends no SYNCFS may return from syncfs(2)
    /// without waiting for them.
    async fn wait_for_writeback(&self, client: &ControlClient) {
        // Before Linux 6.16, a page that was dirtied again during writeback is sent after the first copy is answered.
        for _ in 0..2 {
            tokio::time::sleep(WRITEBACK_POLL).await;
            let began = Instant::now();
            let is_writeback = |(request, _): &(RequestSummary, Duration)| request.call == "WRITE" && request.pid == 0;
            while !client.has_disconnected.load(Ordering::Relaxed)
                && self.requests.waiting(began.elapsed()).iter().any(is_writeback)
            {
                tokio::time::sleep(WRITEBACK_POLL).await;
            }
        }
    }

    async fn space(&self, is_root: bool) -> Result<Space, FsError> {
        let current = bounded::run(&self.fs, |fs| async move { Ok((fs.statfs().await?, fs.label().await?)) }).await?;
        let is_stale = current.is_none() || self.cluster.as_ref().is_some_and(ClusterHandle::awaits_recovery);
        let (space, label) = current.unwrap_or_else(|| (self.fs.known_statfs(), self.fs.known_label()));
        let mut settings = self.settings.clone();
        // The options of a fence agent may include a password.
        if !is_root && let Some(fence) = settings.get_mut("fence") {
            fence.truncate(fence.find(',').unwrap_or(fence.len()));
        }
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
            frozen_by: self.frozen_by().await,
            settings,
        };
        Ok(Space { volume, is_stale })
    }
}

/// How long `command` waits for the name and the version of a node that has just joined; `None` if it needs neither.
const fn wait_for_names(command: &Command) -> Option<Duration> {
    use Command as C;
    match command {
        C::Roster | C::Services | C::Fencing | C::Contention { .. } | C::FileLocks { .. } => Some(REPORT_NAMES_MAX),
        C::Nodes => Some(REPORT_NAMES_MAX),
        C::EditServices { .. } | C::Forget { .. } | C::Grow { .. } => Some(CHANGE_NAMES_MAX),
        C::RotateKey { .. } | C::SetFencing { .. } | C::TestFencing { .. } => Some(CHANGE_NAMES_MAX),
        _ => None,
    }
}

fn check_request(version: u32, is_permitted: bool) -> Result<(), ErrorReply> {
    if version != VERSION {
        let message =
            format!("control protocol version {version} is not supported; this daemon uses version {VERSION}");
        return Err(ErrorReply::new(Errno::PROTONOSUPPORT, message));
    }
    if !is_permitted {
        return Err(ErrorReply::new(Errno::PERM, "only root can run this command; use sudo"));
    }
    Ok(())
}

/// Applies [`CLIENT_TIMEOUT`] to a transfer of an unprivileged client.
async fn limit_for_user<T>(is_root: bool, transfer: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    if is_root { transfer.await } else { timeout(CLIENT_TIMEOUT, transfer).await? }
}

fn reply(answer: impl Serialize) -> Result<Value, ErrorReply> {
    serde_json::to_value(answer).map_err(|error| ErrorReply::new(Errno::IO, error.to_string()))
}

pub(super) fn fs_error_reply(error: FsError) -> ErrorReply {
    ErrorReply { errno: error.errno(), message: one_line(&error) }
}

//! Publishes the faults of this mount (lost changes, unreadable blocks, pauses) in a table in the cluster area, and
//! serves the commands that read and clear the faults of all nodes.
//!
//! One task does all I/O, so at most one request waits for a hung disk, however many clients there are. Clients wait
//! for the task with a timeout and then get the result of the last read. A mount without faults reads the disk only at
//! its start and for a client.

mod own;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::device::{BlockDevice, DeviceError};
use cluster::area::{Area, AreaError};
use control::faults::{Cleared, Corruption, Faults, Report};
use fs_core::error::one_line;
use fs_core::fs::Fs;
use fs_core::glock::service::{Kind, Name};
use fuse_mount::takeover::Tracker;
use futures_util::future::OptionFuture;
use mounts::faults::table::{FaultTable, Record};
use mounts::faults::{now_s, shortened};
use node::admin::corruption;
use node::linux::pause_notes::PauseNote;
use node::runtime::ClusterHandle;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use self::own::OwnFaults;

/// How often the tracker and the filesystem are checked for new faults.
const POLL: Duration = Duration::from_millis(500);
/// How often a published record is reread, and a failed write repeated.
const VERIFY_EVERY: Duration = Duration::from_secs(2);
const READ_MAX: Duration = Duration::from_secs(3);
const CLEAR_MAX: Duration = Duration::from_secs(20);
const REQUESTS_MAX: usize = 64;

/// The parts of a daemon from which its faults are collected.
pub(super) struct FaultSources {
    pub(super) fs: Arc<Fs>,
    /// Accessed through the lease gate.
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) cluster: Option<ClusterHandle>,
    pub(super) tracker: Option<Arc<Tracker>>,
}

/// The handle of the task that publishes the faults.
#[derive(Clone)]
pub(crate) struct FaultPublisher {
    shared: Arc<Shared>,
    requests: mpsc::Sender<FaultRequest>,
    note: Option<PauseNote>,
    task: AbortHandle,
}

struct Shared {
    sources: FaultSources,
    mounted_on: String,
    /// The ID of the tracker's ledger.
    ledger: Option<u64>,
    own: Mutex<OwnFaults>,
    /// The faults that were last read from the disk, without this mount's record.
    others: Mutex<Faults>,
}

enum FaultRequest {
    Read(oneshot::Sender<()>),
    Clear(oneshot::Sender<Cleared>),
    /// Publishes the latest faults and ends the task.
    End(oneshot::Sender<()>),
}

impl FaultPublisher {
    pub(super) fn start(runtime: &Runtime, sources: FaultSources, mounted_on: &Path) -> Self {
        let area = sources.cluster.as_ref().map(ClusterHandle::area);
        let mounted_on = mounted_on.to_string_lossy();
        let note = area.as_ref().and_then(PauseNote::read);
        let own = Mutex::new(OwnFaults::after_pause(note));
        let others = Mutex::default();
        let ledger = sources.tracker.as_ref().map(|tracker| tracker.ledger().id());
        let shared = Arc::new(Shared { sources, mounted_on: shortened(&mounted_on), ledger, own, others });
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let task = FaultTask { shared: Arc::clone(&shared), area, note, published: None, logged: Report::default() };
        Self { shared, requests, note, task: runtime.spawn(task.run(received)).abort_handle() }
    }

    /// Whether this daemon is the first one after a revert of its machine.
    pub(super) fn follows_revert(&self) -> bool {
        self.note == Some(PauseNote::Reverted)
    }

    /// The faults of all nodes.
    pub(super) async fn faults(&self) -> Faults {
        let has_lease = self.shared.sources.cluster.as_ref().is_none_or(ClusterHandle::has_lease);
        let is_current = has_lease && self.send_request(READ_MAX, FaultRequest::Read).await.is_some();
        let mut faults = self.shared.faults();
        if !is_current {
            faults.unknown = Some("the disk does not respond, or this node has no lease".to_owned());
        }
        faults
    }

    /// Supplies paths, by inode, for the unreadable blocks that have none.
    pub(super) fn add_paths(&self, paths: &BTreeMap<u64, &str>) {
        let mut own = self.shared.own.lock();
        let blocks = self.shared.sources.fs.unreadable_blocks();
        own.set_unreadable(blocks, |inode| Some(paths.get(&inode)?.as_bytes().to_vec()));
    }

    /// Clears the faults in the table and those of this mount. `None`: the disk does not respond.
    pub(super) async fn clear(&self) -> Option<Cleared> {
        self.send_request(CLEAR_MAX, FaultRequest::Clear).await
    }

    /// Publishes the latest faults if the node can still write, and ends the task.
    pub(super) async fn end(&self) {
        if !self.shared.current_report().is_empty() && self.shared.sources.fs.withdrawn().is_none() {
            self.send_request(READ_MAX, FaultRequest::End).await;
        }
        self.task.abort();
    }

    async fn send_request<T>(&self, limit: Duration, request: fn(oneshot::Sender<T>) -> FaultRequest) -> Option<T> {
        let (reply, replied) = oneshot::channel();
        let exchange = async {
            self.requests.send(request(reply)).await.ok()?;
            replied.await.ok()
        };
        timeout(limit, exchange).await.ok().flatten()
    }
}

impl Shared {
    /// The current report of this mount.
    fn current_report(&self) -> Report {
        let report = {
            let mut own = self.own.lock();
            own.set_loss(self.sources.tracker.as_ref().and_then(|tracker| tracker.loss()));
            let fs = &self.sources.fs;
            own.set_unreadable(fs.unreadable_blocks(), |number| fs.path_of_lock(Name { kind: Kind::Inode, number }));
            own.report()
        };
        if report.is_empty() { report } else { self.with_identity(report) }
    }

    fn with_identity(&self, report: Report) -> Report {
        let (node, id) = self.sources.cluster.as_ref().map(ClusterHandle::identity).unwrap_or_default();
        Report { node, id, mounted_on: self.mounted_on.clone(), is_local: true, ..report }
    }

    fn faults(&self) -> Faults {
        let mut faults = self.others.lock().clone();
        faults.reports.sort_by(|a, b| a.node.cmp(&b.node));
        faults.reports.splice(..0, Some(self.current_report()).filter(|own| !own.is_empty()));
        faults
    }

    fn member_ids(&self) -> Vec<String> {
        self.sources.cluster.as_ref().map(ClusterHandle::member_ids).unwrap_or_default()
    }

    fn log_event(&self, predicate: &str) {
        if let Some(cluster) = &self.sources.cluster {
            cluster.log_event(predicate);
        }
    }

    async fn flush_events(&self) {
        OptionFuture::from(self.sources.cluster.as_ref().map(ClusterHandle::flush_events)).await;
    }

    /// Forgets the faults of this mount. That also ends the refusal of changes after a loss.
    async fn reset(&self) {
        if let Some(tracker) = self.sources.tracker.clone() {
            tokio::task::spawn_blocking(move || tracker.clear_loss()).await.ok();
        }
        self.sources.fs.clear_unreadable_blocks();
        *self.own.lock() = OwnFaults::default();
    }
}

/// This mount's record in the table.
struct Published {
    index: u8,
    serial: u64,
    report: Report,
}

struct FaultTask {
    shared: Arc<Shared>,
    area: Option<Area>,
    /// The note of the previous node, until its fault is in the table.
    note: Option<PauseNote>,
    published: Option<Published>,
    /// The latest report whose changes have been written to the event log.
    logged: Report,
}

impl FaultTask {
    async fn run(mut self, mut requests: mpsc::Receiver<FaultRequest>) {
        self.synchronize().await;
        let mut synchronized = Instant::now();
        loop {
            match timeout(POLL, requests.recv()).await {
                Ok(Some(FaultRequest::Read(reply))) if !reply.is_closed() => {
                    self.read().await;
                    reply.send(()).ok();
                }
                Ok(Some(FaultRequest::Clear(reply))) => {
                    self.synchronize().await;
                    // A closed channel means that the command has timed out, and the operator has seen it fail.
                    if !reply.is_closed() {
                        reply.send(self.clear().await).ok();
                    }
                }
                Ok(Some(FaultRequest::End(_reply))) => {
                    self.synchronize().await;
                    return self.shared.flush_events().await;
                }
                Ok(None) => return,
                Ok(Some(FaultRequest::Read(_))) | Err(_) => {
                    let report = self.shared.current_report();
                    let is_due = synchronized.elapsed() >= VERIFY_EVERY || report != self.logged;
                    if !is_due || report.is_empty() && self.published.is_none() {
                        continue;
                    }
                    self.synchronize().await;
                }
            }
            synchronized = Instant::now();
        }
    }

    /// Reads the faults and the corruption records from the disk into `Shared::others`.
    async fn read(&mut self) {
        self.synchronize().await;
        let found = corruption::read(&*self.shared.sources.device).await;
        let destroyed = self.destroyed_area().await;
        let mut others = self.shared.others.lock();
        match found {
            Ok(found) => {
                others.is_corrupt = found.is_corrupt || destroyed.is_some();
                others.corruption = destroyed.into_iter().chain(found.corruption).collect();
            }
            Err(error) => others.unknown = Some(one_line(&error)),
        }
    }

    /// Reports a cluster area without a valid header. Members do not need the header again, but no node can join
    /// without one of its copies.
    async fn destroyed_area(&self) -> Option<Corruption> {
        let area = self.area.as_ref()?;
        let Err(AreaError::Header(_)) = area.keys().await else { return None };
        Some(Corruption {
            node: self.shared.with_identity(Report::default()).node,
            time_s: now_s(),
            block: area.extent().offset_bytes / u64::from(self.shared.sources.fs.known_statfs().block_size_bytes),
            problem: "the cluster area has been overwritten, so no node can mount or replace its daemon".to_owned(),
            path: None,
        })
    }

    /// Brings the table and the event log up to date with this mount's faults.
    async fn synchronize(&mut self) {
        let failure = self.sync_table().await.err();
        if let Some(area) = &self.area
            && self.note.take_if(|_| failure.is_none()).is_some()
        {
            PauseNote::remove(area);
        }
        self.shared.others.lock().unknown = failure.map(|error| one_line(&error));
        let report = self.shared.current_report();
        for event in own::events(&self.logged, &report) {
            self.shared.log_event(&event);
        }
        self.logged = report;
    }

    async fn sync_table(&mut self) -> Result<(), DeviceError> {
        let Some(area) = self.area.clone() else { return Ok(()) };
        let mut table = FaultTable::read(&area).await?;
        let member_ids = self.shared.member_ids();
        self.check_own_record(&table, &member_ids).await;
        let written = self.publish(&area, &mut table).await;
        let own = self.published.as_ref().map(|published| published.index);
        let provisional = self.shared.ledger.and_then(|ledger| table.provisional_of(ledger));
        let other_reports = table.reports(&member_ids).filter(|(index, _)| ![own, provisional].contains(&Some(*index)));
        self.shared.others.lock().reports = other_reports.map(|(_, report)| report).collect();
        written?;
        // In a full table, the provisional record is the only one.
        match provisional.filter(|_| own.is_some() || self.shared.current_report().is_empty()) {
            Some(index) => table.remove(&area, index).await,
            None => Ok(()),
        }
    }

    /// Detects that this mount's record was cleared or overwritten. Without a record, takes over that of an earlier
    /// daemon on this mount point.
    async fn check_own_record(&mut self, table: &FaultTable, member_ids: &[String]) {
        match self.published.take() {
            Some(published) if table.serial(published.index) != published.serial => {}
            Some(published) if table.is_free(published.index) => {
                // A peer has cleared the record. If the report has changed since, the operator has not seen it, so it
                // stays.
                if self.shared.current_report() == published.report && !published.report.is_refusing() {
                    self.shared.reset().await;
                }
            }
            Some(published) => self.published = Some(published),
            None => {
                let own = self.shared.with_identity(Report::default());
                let is_earlier = |report: &Report| {
                    (&report.node, &report.mounted_on) == (&own.node, &own.mounted_on)
                        && (report.id == own.id || !member_ids.contains(&report.id))
                };
                let ledger = self.shared.ledger;
                let mut reports = table.reports(member_ids).filter(|(index, _)| Some(table.serial(*index)) != ledger);
                if let Some((index, report)) = reports.find(|(_, report)| is_earlier(report)) {
                    // The tracker has the loss of its own ledger.
                    let loss = report.loss.clone().filter(|_| ledger.is_none() || table.ledger(index) != ledger);
                    self.shared.own.lock().inherit(Report { loss, ..report.clone() });
                    self.logged = report.clone();
                    self.published = Some(Published { index, serial: table.serial(index), report });
                }
            }
        }
    }

    async fn publish(&mut self, area: &Area, table: &mut FaultTable) -> Result<(), DeviceError> {
        let report = self.shared.current_report();
        let serial = RandomState::new().hash_one(());
        let index = match &self.published {
            Some(published) if published.report == report => None,
            Some(published) => Some(published.index),
            None if report.is_empty() => None,
            // If the table is full, its reports keep every node from being healthy until they are cleared.
            None => table.free(serial.to_le_bytes()[0]),
        };
        let Some(index) = index else { return Ok(()) };
        let report = Some(report).filter(|report| !report.is_empty());
        let ledger = self.shared.ledger.filter(|_| !self.shared.own.lock().has_inherited_loss());
        table.write(area, index, Record { serial, report: report.clone(), ledger }).await?;
        self.published = report.map(|report| Published { index, serial, report });
        Ok(())
    }

    async fn clear(&mut self) -> Cleared {
        let mut cleared = Faults::default();
        cleared.reports.extend(Some(self.shared.current_report()).filter(|own| !own.is_empty()));
        self.shared.reset().await;
        let result = self.clear_table(&mut cleared.reports).await;
        if !cleared.reports.is_empty() {
            let names: Vec<&str> = cleared.reports.iter().map(|report| report.node.as_str()).collect();
            let ending =
                if cleared.reports.iter().any(Report::is_refusing) { " and accepts changes again" } else { "" };
            let event = format!("cleared the faults of {} (lunfs clear){ending}", names.join(", "));
            tracing::warn!("this node has {event}");
            self.shared.log_event(&event);
            self.shared.flush_events().await;
        }
        self.read().await;
        let mut remaining = self.shared.faults();
        remaining.unknown = result.err().map(|error| one_line(&error)).or(remaining.unknown);
        Cleared { cleared, remaining }
    }

    async fn clear_table(&mut self, cleared: &mut Vec<Report>) -> Result<(), DeviceError> {
        let Some(area) = self.area.clone() else { return Ok(()) };
        self.sync_table().await?;
        FaultTable::read(&area).await?.clear(&area, &self.shared.member_ids(), cleared).await
    }
}

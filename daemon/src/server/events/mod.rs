//! Passes this node's events to the roster and to the host's event program. Saves the events that an exiting daemon
//! cannot write to the event log, for the next daemon.

mod feed;
pub mod program;

use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use node::runtime::ClusterHandle;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::AbortHandle;

use self::feed::EventFeed;
use super::roster;

const RUN_DIRECTORY: &str = "/run/lunfs";
/// Limits the read of the saved events. A node never has this many bytes of unwritten events.
const UNWRITTEN_BYTES_MAX: u64 = 256 << 10;
/// How long events wait for the name of a node that has just joined.
const NAMES_WAIT_MAX: Duration = Duration::from_secs(1);

/// The tasks that follow the events of a mount.
pub(super) struct EventTasks {
    cluster: ClusterHandle,
    pub(super) roster: Arc<roster::RosterKeeper>,
    feed: Arc<Mutex<EventFeed>>,
    /// See [`program`].
    pub(super) runner_file: PathBuf,
    /// The file that passes unwritten events to the next daemon.
    unwritten: PathBuf,
    tasks: [AbortHandle; 2],
}

impl EventTasks {
    pub(super) fn start(runtime: &Runtime, cluster: ClusterHandle, mount: &Path, volume: [u8; 16]) -> Self {
        let (name, _) = cluster.identity();
        let volume = uuid::Uuid::from_bytes(volume).to_string();
        let hex: String = name.bytes().map(|byte| format!("{byte:02x}")).collect();
        let file = |extension| Path::new(RUN_DIRECTORY).join(format!("{volume}-{hex}.{extension}"));
        let unwritten = file("events");
        if let Ok(stored) = std::fs::File::open(&unwritten) {
            let mut lines = String::new();
            stored.take(UNWRITTEN_BYTES_MAX).read_to_string(&mut lines).ok();
            cluster.inherit_events(&lines);
            std::fs::remove_file(&unwritten).ok();
        }
        let facts = [("MOUNT", mount.to_string_lossy().into_owned()), ("VOLUME", volume.clone()), ("NODE", name)];
        let runner_file = file("notify");
        let feed = Arc::new(Mutex::new(EventFeed::new(facts.into(), runner_file.clone())));
        let roster = roster::RosterKeeper::new(cluster.clone());
        let forward_events = forward_events(cluster.clone(), Arc::clone(&roster), Arc::clone(&feed));
        let tasks =
            [runtime.spawn(forward_events).abort_handle(), runtime.spawn(Arc::clone(&roster).run()).abort_handle()];
        Self { cluster, roster, feed, runner_file, unwritten, tasks }
    }

    /// Writes the last events to the event log, or saves them for the next daemon. Call it when the services have
    /// stopped.
    pub(super) async fn flush(&self) {
        let Some(lines) = self.cluster.close_events().await else { return };
        let file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&self.unwritten);
        if let Err(error) = file.and_then(|mut file| file.write_all(lines.as_bytes())) {
            tracing::warn!(%error, "cannot keep the last events for the next daemon; 'lunfs events' will lack them");
        }
    }

    /// Ends the tasks. The event program still gets the events up to now.
    pub(super) async fn end(&self, has_unmounted: bool) {
        for handle in &self.tasks {
            handle.abort();
        }
        if has_unmounted {
            self.roster.note_unmount().await;
        }
        // Waits for a delivery in progress, unless the host's root filesystem hangs.
        if let Some(mut feed) = self.feed.try_lock_for(Duration::from_secs(1)) {
            feed.deliver(self.cluster.take_notices());
            feed.close();
        }
    }
}

async fn forward_events(cluster: ClusterHandle, roster: Arc<roster::RosterKeeper>, feed: Arc<Mutex<EventFeed>>) {
    loop {
        cluster.until_members_are_known(NAMES_WAIT_MAX).await;
        roster.wake();
        let source = cluster.clone();
        let feed = Arc::clone(&feed);
        let deliver = move || {
            // The events are taken while the feed is locked, which keeps them in order.
            let mut feed = feed.lock();
            feed.deliver(source.take_notices());
        };
        tokio::task::spawn_blocking(deliver).await.ok();
        cluster.until_notices().await;
    }
}

//! The service manager of a node: one task that feeds the scheduler and carries out its actions.

mod peers;
mod reload;
mod resources;
mod task;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster::id::Tick;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use self::task::{Message, Task};
use crate::Interlock;
use crate::catalog::{Catalog, Key};
use crate::locks::Locks;
use crate::node::Node;

/// How this node runs services.
#[derive(Debug)]
pub struct Settings {
    /// The mount point.
    pub mount: PathBuf,
    /// A locked file. Each supervisor keeps it open until its service is gone.
    pub exit_lock: File,
    /// Whether supervisors inherit standard error.
    pub logs_to_stderr: bool,
}

/// Shared by the manager and its runners.
pub(crate) struct Context {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) settings: Settings,
    pub(crate) interlock: Interlock,
    pub(crate) deadline: watch::Receiver<Tick>,
    /// The details of the last failure of each service on this node.
    failures: Mutex<BTreeMap<Key, String>>,
    /// The last valid catalog.
    catalog: Mutex<Option<Arc<Catalog>>>,
}

impl Context {
    pub(crate) fn catalog(&self) -> Option<Arc<Catalog>> {
        self.catalog.lock().clone()
    }
}

/// A handle to the service manager of this node.
#[derive(Clone)]
pub struct Manager {
    pub(crate) context: Arc<Context>,
    events: mpsc::UnboundedSender<Message>,
}

impl Manager {
    /// Starts the manager on the current runtime. Services are killed at `deadline`, which must precede the earliest
    /// time at which another node could be granted this node's locks.
    pub fn start(
        node: Arc<dyn Node>,
        locks: Arc<Locks>,
        interlock: Interlock,
        deadline: watch::Receiver<Tick>,
        settings: Settings,
    ) -> Self {
        let failures = Mutex::new(BTreeMap::new());
        let catalog = Mutex::new(None);
        let context = Arc::new(Context { node, settings, interlock, deadline, failures, catalog });
        let (events, receiver) = mpsc::unbounded_channel();
        tokio::spawn(Task::new(Arc::clone(&context), locks, events.clone()).run(receiver));
        Self { context, events }
    }

    /// Stops all services on this node gracefully, and accepts none until [`Self::resume`].
    pub async fn drain(&self) {
        let (sender, drained) = oneshot::channel();
        self.events.send(Message::Drain(sender)).ok();
        drained.await.ok();
    }

    /// The longest time that [`Self::drain`] takes if all services obey SIGKILL.
    #[must_use]
    pub fn drain_timeout(&self) -> Duration {
        self.context.catalog.lock().as_deref().map_or(Duration::ZERO, Catalog::stop_timeout)
    }

    /// Accepts services again.
    pub fn resume(&self) {
        self.events.send(Message::Resume).ok();
    }

    /// Ends the manager, and returns when its services are gone and its locks are released.
    pub async fn exit(&self) {
        self.events.send(Message::Exit).ok();
        self.events.closed().await;
        self.context.interlock.idle().await;
    }

    pub(crate) fn catalog(&self) -> Option<Catalog> {
        self.context.catalog.lock().as_deref().cloned()
    }

    pub(crate) fn last_failure(&self, key: Key) -> Option<String> {
        self.context.failures.lock().get(&key).cloned()
    }
}

//! Puts the changes that a failed daemon has lost into the fault table, before the peers recover its journal. Their
//! syncs then fail also while the mount has no daemon, and if it never gets one.
//!
//! A child process, the *recorder*, makes the write. A thread that waits for a hung disk would keep the guardian's
//! descriptors open, and with them the FUSE connection.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use control::faults::Report;
use fuse_mount::takeover::{Ledger, unsettled_loss};
use mounts::faults::shortened;
use mounts::faults::table::Record;
use mounts::mountinfo::FsId;
use mounts::registry;
use serde::{Deserialize, Serialize};

/// The only command-line argument of a recorder.
pub const ARGUMENT: &str = "--record-loss";

/// Peers on this host wait for the guardian for about as long.
const RECORD_MAX: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(2);

/// The standard input of a recorder.
#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) device: PathBuf,
    /// The words of a [`node::runtime::Durable`], which identifies the disk.
    pub(crate) durable: [u64; 5],
    pub(crate) record: Record,
}

/// The provisional record of the changes that the last daemon of `ledger` has lost, if it has lost any.
pub(crate) fn provisional(ledger: &Ledger, node: &str, mounted_on: &std::path::Path) -> Option<Record> {
    let loss = Some(unsettled_loss(ledger)?);
    let mounted_on = shortened(&mounted_on.to_string_lossy());
    Some(Record::provisional(ledger.id(), Report { node: node.to_owned(), mounted_on, loss, ..Report::default() }))
}

/// A loss that has to be recorded.
pub(super) struct LossRecorder {
    order: Order,
    child: Option<Child>,
}

impl LossRecorder {
    /// `None` if the daemon of `fs` has lost nothing, or its ledger cannot tell. The ledger of a machine that has gone
    /// back in time is incomplete too, and such a machine must not write.
    pub(super) fn of(ledger: &Ledger, fs: FsId, node: &str) -> Option<Self> {
        let daemon = registry::Record::left_by(fs).filter(|_| ledger.is_complete())?;
        let record = provisional(ledger, node, &daemon.mounted_on)?;
        Some(Self {
            order: Order { device: daemon.device, durable: ledger.durable()?.to_words(), record },
            child: None,
        })
    }

    /// Writes the record unless an earlier attempt has done so or still waits for the disk. Blocks for at most
    /// `RECORD_MAX`.
    pub(super) fn attempt(&mut self) {
        let has_failed = |child: &mut Child| child.try_wait().is_ok_and(|it| it.is_some_and(|exit| !exit.success()));
        if !self.child.as_mut().is_none_or(has_failed) {
            return;
        }
        match self.start() {
            Ok(child) => {
                let (child, began) = (self.child.insert(child), Instant::now());
                while matches!(child.try_wait(), Ok(None)) && began.elapsed() < RECORD_MAX {
                    std::thread::sleep(POLL);
                }
            }
            Err(error) => tracing::warn!(%error, "cannot start the process that reports lost changes to other nodes"),
        }
    }

    fn start(&self) -> io::Result<Child> {
        let order = serde_json::to_vec(&self.order)?;
        let mut command = Command::new("/proc/self/exe");
        let mut child = command.arg0("lunfs").arg(ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        // A recorder without a whole order fails.
        child.stdin.take().map(|mut input| input.write_all(&order));
        Ok(child)
    }
}

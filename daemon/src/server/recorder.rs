//! Writes the provisional record of a failed daemon's loss: in the process that the guardian starts for that, and again
//! in the new daemon, because the disk may reject a node that is not a member.

#![allow(unsafe_code)] // alarm(2)

use std::error::Error;
use std::time::Duration;

use crate::error::status;
pub use crate::guardian::loss_record::ARGUMENT;
use crate::guardian::loss_record::{Order, provisional};
use fuse_mount::takeover::Ledger;
use mounts::faults::table::FaultTable;
use node::error::one_line;
use node::linux::find_area;
use node::runtime::{ClusterHandle, Durable};

/// A recorder holds no lease, so it must not write long after it has identified the disk.
const LIFETIME_S: u32 = 5;
/// The recorder of another mount that has failed at the same time may choose the same free record.
const VERIFY_AFTER: Duration = Duration::from_millis(20);

/// Writes the record that a guardian sends on standard input. To be called before anything else in the process. Returns
/// the exit status.
#[must_use]
pub fn run_as_recorder() -> u8 {
    super::proxy::prepare_helper(c"lunfs-recorder");
    // SAFETY: alarm(2) takes no pointer, and the signal ends the process.
    unsafe { libc::alarm(LIFETIME_S) };
    support::log::start(false);
    let Err(error) = execute() else { return status::OK };
    warn(&*error);
    status::SYSTEM
}

fn execute() -> Result<(), Box<dyn Error>> {
    let Order { device, durable, record } = serde_json::from_reader(std::io::stdin().lock())?;
    let durable = Durable::from_words(durable).ok_or("the mount has made no write")?;
    let device = block::open(&device, block::OpenOptions { read_only: false, io_uring: false })?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let area = find_area(&device).await?;
        if !durable.is_on(&*device, &area).await? {
            return Err("the device is another disk now, or lacks the last writes of the mount".into());
        }
        FaultTable::add_provisional(&area, record.clone()).await?;
        tokio::time::sleep(VERIFY_AFTER).await;
        if !FaultTable::read(&area).await?.has_serial(record.serial) {
            FaultTable::add_provisional(&area, record).await?;
        }
        Ok(())
    })
}

/// Records the loss in `ledger` for a new daemon that has just joined. It answers its peers only after its mount, which
/// can wait for a long replay.
pub(super) async fn record_as_member(cluster: &ClusterHandle, ledger: &Ledger, mounted_on: &std::path::Path) {
    let has_failed = ledger.note().is_none() && ledger.map_new_chunks().is_ok();
    if has_failed
        && let Some(record) = provisional(ledger, &cluster.identity().0, mounted_on)
        && let Err(error) = FaultTable::add_provisional(&cluster.area(), record).await
    {
        warn(&error);
    }
}

fn warn(error: &(dyn Error + 'static)) {
    tracing::warn!(
        error = %one_line(error),
        "cannot record the lost changes on the disk; syncs on other nodes miss them until a new daemon has joined"
    );
}

//! Finds and reads the cluster area without joining the cluster and without writing.

use std::sync::Arc;
use std::time::Duration;

use block::device::BlockDevice;
use cluster::area::descriptor::NodeDescriptor;
use cluster::area::survey::Survey;
use cluster::area::{Area, AreaError, Flaw};
pub use node::linux::find_area as find;

/// Whether `error` means that the volume has no cluster area, as opposed to an unusable one.
pub const fn is_absent(error: &AreaError) -> bool {
    matches!(error, AreaError::TooSmall | AreaError::Header(Flaw::Empty | Flaw::Foreign | Flaw::Cluster))
}

/// Whether a volume whose area [is absent](is_absent) has had one, which fsck would restore.
pub(crate) async fn is_destroyed(device: Arc<dyn BlockDevice>) -> anyhow::Result<bool> {
    let inspect = move || Ok(fsck::area::Inspection::new(&device, &fsck::identify(&device)?)?.is_missing());
    tokio::task::spawn_blocking(inspect).await?
}

/// Reads all records. A read can overlap a live node's write, so a corrupt record causes a second read.
pub async fn survey(area: &Area) -> anyhow::Result<Survey> {
    let survey = area.survey().await?;
    if corrupt_records(&survey).is_empty() {
        return Ok(survey);
    }
    tokio::time::sleep(Duration::from_millis(20)).await;
    Ok(area.survey().await?)
}

/// Names each corrupt record and its flaw.
pub fn corrupt_records(survey: &Survey) -> Vec<String> {
    let mut found = Vec::new();
    let mut note = |name: String, offset: u64, flaw: Option<Flaw>| {
        found.extend(flaw.map(|flaw| format!("{name} at byte {offset} of the cluster area: {flaw}")));
    };
    for (copy, header) in survey.headers.iter().enumerate() {
        note(format!("header copy {copy}"), header.offset_bytes, header.record.as_ref().err().copied());
    }
    for (index, request) in survey.claims.iter().enumerate() {
        note(format!("join request {index}"), request.offset_bytes, request.corruption());
    }
    for slot in &survey.slots {
        let number = slot.number.0;
        note(format!("heartbeat of slot {number}"), slot.heartbeat.offset_bytes, slot.heartbeat.corruption());
        for (copy, register) in slot.registers.iter().enumerate() {
            note(format!("register copy {copy} of slot {number}"), register.offset_bytes, register.corruption());
        }
    }
    for entry in &survey.entries {
        note("event log entry".to_owned(), entry.offset_bytes, entry.corruption());
    }
    found
}

/// The addresses that a node has published.
pub fn addresses(descriptor: &NodeDescriptor) -> Vec<String> {
    let canonical = descriptor.addresses.iter().map(|at| std::net::SocketAddr::new(at.ip().to_canonical(), at.port()));
    canonical.map(|address| address.to_string()).collect()
}

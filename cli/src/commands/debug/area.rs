//! `debug area`: the records of the cluster area. The cluster key is never printed.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;

use block::device::{BlockDevice, IoBuf};
use cluster::area::heartbeat::State;
use cluster::area::layout::{SECTOR_BYTES, START_BYTES};
use cluster::area::pointer::{self, POINTER_BYTES};
use cluster::area::survey::{DecodedRecord, Slot, Survey};
use cluster::area::{Area, Flaw};
use cluster::epoch::Epoch;
use cluster::id::{Nonce, SlotSet};
use inspect::cluster_area::{self, addresses};
use uuid::Uuid;

use crate::output::{Explained, Printer, escape, human_bytes};

/// Shows the cluster area. Needs no superblock.
pub(super) async fn show(device: &Arc<dyn BlockDevice>, out: &mut Printer<impl Write>) -> anyhow::Result<ExitCode> {
    let area = cluster_area::find(device).await?;
    let survey = cluster_area::survey(&area).await?;
    let mut problems = Vec::new();
    let extent = area.extent();
    out.field("offset_bytes", extent.offset_bytes)?;
    out.field("length_bytes", Explained(extent.len_bytes, human_bytes(extent.len_bytes)))?;
    let sector = device.read(POINTER_BYTES, IoBuf::zeroed(usize::try_from(SECTOR_BYTES)?)).await?;
    let pointer = pointer::decode(&sector);
    match pointer {
        Ok(target) if target.offset_bytes == extent.offset_bytes => out.field("pointer", "valid")?,
        _ if extent.offset_bytes == START_BYTES => {
            out.field("pointer", Explained("none", "the area follows the superblock".to_owned()))?;
        }
        Err(Flaw::Empty) => out.field("pointer", Explained("missing", "the next mount restores it".to_owned()))?,
        _ => {
            out.field("pointer", "corrupt")?;
            let flaw = pointer.err().unwrap_or(Flaw::Field("location of the area"));
            problems.push(format!("pointer at byte {POINTER_BYTES} of the device: {flaw}"));
        }
    }
    headers(out, &area, &survey)?;
    join_requests(out, &survey)?;
    let used: Vec<&Slot> = survey.slots.iter().filter(|slot| !slot.is_empty()).collect();
    heartbeats(out, &used)?;
    registers(out, &used)?;
    match survey.epoch() {
        Some(latest) => epoch(out, latest)?,
        None => out.field("epoch", None::<u64>)?,
    }
    out.field("event_log_entries", survey.entries.iter().filter(|entry| entry.record.is_ok()).count())?;
    problems.extend(cluster_area::corrupt_records(&survey));
    super::list_problems(out, problems)
}

fn headers(out: &mut Printer<impl Write>, area: &Area, survey: &Survey) -> io::Result<()> {
    let layout = &area.header().layout;
    out.field("slot_count", layout.slot_count)?;
    let columns = [("copy", 4), ("offset", 8), ("record", 7), ("lease_ms", 8), ("same_key", 8), ("cluster", 0)];
    out.table("headers", &columns)?;
    for (copy, found) in survey.headers.iter().enumerate() {
        let header = found.record.as_ref().ok();
        out.row(&[
            &copy,
            &found.offset_bytes,
            &condition(found),
            &header.map(|header| header.lease.as_ms()),
            &header.map(|header| header.seal.key == area.header().seal.key),
            &header.map(|header| Uuid::from_bytes(header.seal.cluster).to_string()),
        ])?;
    }
    out.end()
}

fn join_requests(out: &mut Printer<impl Write>, survey: &Survey) -> io::Result<()> {
    let columns = [("sector", 6), ("record", 7), ("node", 16), ("nonce", 16), ("sequence", 8), ("withdrawn", 0)];
    out.table("join_requests", &columns)?;
    for (index, found) in survey.claims.iter().enumerate().filter(|(_, found)| !found.is_empty()) {
        let request = found.record.as_ref().ok();
        out.row(&[
            &index,
            &condition(found),
            &request.map(|request| escape(request.descriptor.name.as_bytes())),
            &request.map(|request| hex(request.nonce)),
            &request.map(|request| request.sequence),
            &request.map(|request| request.withdrawn),
        ])?;
    }
    out.end()
}

fn heartbeats(out: &mut Printer<impl Write>, slots: &[&Slot]) -> io::Result<()> {
    let columns = [
        ("slot", 4),
        ("record", 7),
        ("node", 16),
        ("state", 13),
        ("generation", 10),
        ("heartbeat", 9),
        ("epoch", 5),
        ("lease_ms", 8),
        ("nonce", 16),
        ("pid", 7),
        ("addresses", 0),
    ];
    out.table("slots", &columns)?;
    for slot in slots {
        let heartbeat = slot.heartbeat.record.as_ref().ok();
        out.row(&[
            &slot.number.0,
            &condition(&slot.heartbeat),
            &heartbeat.map(|heartbeat| escape(heartbeat.descriptor.name.as_bytes())),
            &heartbeat.map(|heartbeat| state_name(heartbeat.state)),
            &heartbeat.map(|heartbeat| heartbeat.generation.0),
            &heartbeat.map(|heartbeat| heartbeat.sequence),
            &heartbeat.map(|heartbeat| heartbeat.epoch),
            &heartbeat.map(|heartbeat| heartbeat.lease.as_ms()),
            &heartbeat.map(|heartbeat| hex(heartbeat.nonce)),
            &heartbeat.map(|heartbeat| heartbeat.descriptor.host.pid),
            &heartbeat.map(|heartbeat| addresses(&heartbeat.descriptor)),
        ])?;
    }
    out.end()
}

fn registers(out: &mut Printer<impl Write>, slots: &[&Slot]) -> io::Result<()> {
    let columns = [
        ("slot", 4),
        ("copy", 4),
        ("record", 7),
        ("node", 16),
        ("sequence", 8),
        ("decided_epoch", 13),
        ("instance", 8),
        ("promised", 8),
        ("accepted", 0),
    ];
    out.table("registers", &columns)?;
    for slot in slots {
        for (copy, found) in slot.registers.iter().enumerate() {
            let register = found.record.as_ref().ok();
            out.row(&[
                &slot.number.0,
                &copy,
                &condition(found),
                &register.map(|register| escape(register.descriptor.name.as_bytes())),
                &register.map(|register| register.sequence),
                &register.map(|register| register.decided.number),
                &register.map(|register| register.paxos.instance),
                &register.map(|register| register.paxos.promised),
                &register.and_then(|register| Some(register.paxos.accepted.as_ref()?.0)),
            ])?;
        }
    }
    out.end()
}

fn epoch(out: &mut Printer<impl Write>, epoch: &Epoch) -> io::Result<()> {
    let slots = |set: SlotSet| set.iter().map(|slot| slot.0).collect::<Vec<_>>();
    out.section("epoch")?;
    out.field("number", epoch.number)?;
    out.field("lease_ms", epoch.lease.as_ms())?;
    out.field("members", epoch.members.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    out.field("leaving_slots", slots(epoch.leaving))?;
    out.field("recovered_slots", slots(epoch.vacant))?;
    out.table("victims", &[("id", 6), ("recoverer_slot", 14), ("fenced", 0)])?;
    for victim in &epoch.victims {
        let (proof, recoverer) = victim.fenced.map(|(proof, slot)| (proof.to_string(), slot.0)).unzip();
        out.row(&[&victim.node.to_string(), &recoverer, &proof])?;
    }
    out.end()?;
    out.end()
}

fn condition<T>(found: &DecodedRecord<T>) -> &'static str {
    match &found.record {
        Ok(_) => "valid",
        Err(Flaw::Empty) => "empty",
        Err(_) => "corrupt",
    }
}

fn hex(nonce: Nonce) -> String {
    format!("{:016x}", nonce.0)
}

const fn state_name(state: State) -> &'static str {
    match state {
        State::Bootstrapping => "bootstrapping",
        State::Member => "member",
        State::Suspended => "suspended",
        State::Clean => "left",
        State::Drained => "stopped",
        State::DrainedInDoubt => "stopped, register in doubt",
    }
}

//! Invariant: a lease runs from before the submission of its heartbeat, and the watchdog is petted only after a fast
//! heartbeat.

use cluster::area::seal::Kind;
use cluster::id::{Span, Tick};
use cluster::times::{Lease, Times};

/// A node's last heartbeat: its time of submission on the node's clock, and the lease that it states.
#[derive(Debug, Clone, Copy)]
pub struct LastHeartbeat {
    pub submitted: Tick,
    pub times: Times,
}

impl LastHeartbeat {
    /// `None` unless `sector` is a heartbeat. The record's kind is in the seal, and its lease at a fixed offset.
    pub fn of(submitted: Tick, sector: &[u8]) -> Option<Self> {
        let is_heartbeat = sector.len() == 4096 && u16::from_be_bytes([sector[4], sector[5]]) == Kind::Heartbeat as u16;
        let lease = Lease::from_ms(u32::from_be_bytes(sector[100..104].try_into().unwrap()));
        lease.filter(|_| is_heartbeat).map(|lease| Self { submitted, times: lease.times() })
    }
}

pub fn lease(until: Tick, heartbeat: Option<LastHeartbeat>) -> Result<(), String> {
    let Some(heartbeat) = heartbeat else { return Err("a lease without a beat".to_owned()) };
    if until > heartbeat.submitted.after(heartbeat.times.lease) {
        return Err(format!("a lease until {until:?} for {heartbeat:?}"));
    }
    Ok(())
}

pub fn pet(now: Tick, heartbeat: Option<LastHeartbeat>) -> Result<(), String> {
    match heartbeat {
        Some(heartbeat) if now.since(heartbeat.submitted) <= heartbeat.times.ack_slack().plus(Span(1)) => Ok(()),
        heartbeat => Err(format!("the watchdog is petted at {now:?} after {heartbeat:?}")),
    }
}

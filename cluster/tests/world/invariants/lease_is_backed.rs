//! Invariant: a lease runs from before the submission of its heartbeat, and the watchdog is petted only after a fast
//! heartbeat.

use cluster::area::seal::Kind;
use cluster::id::{Span, Tick};
use cluster::times::{Lease, Times};

/// A node's last heartbeat: its time of submission on the node's clock, and the lease that it states.
#[derive(Debug, Clone, Copy)]
pub struct LastBeat {
    pub submitted: Tick,
    pub times: Times,
}

impl LastBeat {
    /// `None` unless `sector` is a heartbeat. The record's kind is in the seal, and its lease at a fixed offset.
    pub fn of(submitted: Tick, sector: &[u8]) -> Option<Self> {
        let is_beat = sector.len() == 4096 && u16::from_be_bytes([sector[4], sector[5]]) == Kind::Beat as u16;
        let lease = Lease::from_ms(u32::from_be_bytes(sector[100..104].try_into().unwrap()));
        lease.filter(|_| is_beat).map(|lease| Self { submitted, times: lease.times() })
    }
}

pub fn lease(until: Tick, beat: Option<LastBeat>) -> Result<(), String> {
    let Some(beat) = beat else { return Err("a lease without a beat".to_owned()) };
    if until > beat.submitted.after(beat.times.lease) {
        return Err(format!("a lease until {until:?} for {beat:?}"));
    }
    Ok(())
}

pub fn pet(now: Tick, beat: Option<LastBeat>) -> Result<(), String> {
    match beat {
        Some(beat) if now.since(beat.submitted) <= beat.times.ack_slack().plus(Span(1)) => Ok(()),
        beat => Err(format!("the watchdog is petted at {now:?} after {beat:?}")),
    }
}

//! The event log, notices and status. No decision of the engine depends on them, but the driver acts on the status.

pub mod notice;
pub(super) mod recorder;
pub mod status;

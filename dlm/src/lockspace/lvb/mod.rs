//! Data that travels with locks: lock value blocks (LVBs), glimpses of them, and payloads.

pub(super) mod glimpse;
pub(super) mod payload;
pub(super) mod values;

//! Establishes that an evicted node cannot write, before its journal is recovered.

pub(super) mod actions;
pub(super) mod confirmations;
pub(super) mod incarnations;
pub(super) mod power;
pub(super) mod stop_reports;

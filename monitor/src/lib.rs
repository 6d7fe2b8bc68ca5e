//! Views of a mounted volume: Prometheus metrics, the status page and the terminal view.
//!
//! ```text
//! daemon ◀── control socket ── Source ◀── Collector ◀─┬─ http: /, /metrics, /healthz, /status.json
//!                                                      └─ top
//! ```
//!
//! Invariants
//! * This code runs outside the daemon. However many clients there are, the daemon has at most one request of each
//!   query in flight from it, and about one per second. Only `/healthz/service/NAME` is never answered from a cache.
//! * A daemon that hangs delays no view for more than a few seconds; the view then reports it.
//! * Names stay text. The [`Source`] escapes control characters, and the page only ever sets `textContent`.

mod cached_query;
mod collector;
mod faults;
pub mod http;
mod metrics;
mod rates;
mod remedy;
mod snapshot;
#[cfg(test)]
mod test_source;
pub mod top;

pub use cached_query::CachedQuery;
pub use collector::Collector;
pub use faults::FaultRow;
pub use remedy::Part;
pub use snapshot::{Event, Health, Node, Service, Snapshot, Source, Space, Status};

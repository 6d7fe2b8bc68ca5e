//! Cache coherence: no node sees stale names, attributes or data after another node has changed them.
//!
//! - `appends`: appends of several nodes stay whole and land at the end of the file.
//! - `cache_coherence`: a reader with warm caches sees each change that a writer on another node has completed.
//! - `cache_protocol`: each step of the protocol is necessary, because a scenario shows stale data without it.
//! - `coherence`: two to eight nodes use the same names and files concurrently, and see one filesystem.
//! - `kernel_cache`: warm calls do not reach the daemon, and a failed node serves nothing stale.
//! - `notifications`: how the running kernel reacts to each FUSE notification.
//! - `open_files`: a file stays open on one node while another node changes it.
//! - `progress`: requests that hold locked pages do not deadlock with demotions or a freeze.
//! - `removed_elsewhere`: one node removes or moves a file or directory that another node uses or has cached.
//! - `write_through`: descriptors that write through the page cache give the same results as direct ones.

mod appends;
mod cache_coherence;
mod cache_protocol;
mod coherence;
mod end_of_file;
mod kernel_cache;
mod kernel_traces;
mod notifications;
mod open_files;
mod progress;
mod removed_elsewhere;
mod write_through;

//! Space and size: large files and directories, full volumes, quotas, growing and discard.
//!
//! - `limits`: each operation on a full volume, and at a quota limit.
//! - `scale`: the cost of many cached inodes, and the latency of stat beside large files.

mod big_directory;
mod big_files;
mod directory_quotas;
mod growing;
mod limits;
mod quotas;
mod scale;
mod trim;

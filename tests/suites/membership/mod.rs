//! Cluster membership: failed, partitioned and stalled nodes, fencing, keys, and copies of the disk.
//!
//! - `dead_nodes`: a node fails and cannot be fenced, so its peers wait for an operator's confirmation.
//! - `nodes_apart`: a node loses its disk or its network for a while, and rejoins automatically.
//! - `stalls`: a node pauses or its disk stalls, in a cluster without fencing.

mod dead_nodes;
mod fence_command;
mod key_rotation;
mod nodes_apart;
mod sixteen_nodes;
mod snapshots;
mod stalls;
mod throttled_disk;

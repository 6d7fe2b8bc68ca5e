//! Cluster membership: failed, partitioned and stalled nodes, fencing, keys, and copies of the disk.
//!
//! - `dead_nodes`: a node fails without proof of fencing, and the others wait for an operator's confirmation.
//! - `nodes_apart`: a node loses its disk or its network for a while, and rejoins by itself.
//! - `stalls`: a node pauses or its disk stalls, in a cluster without fencing.

mod dead_nodes;
mod fence_command;
mod key_rotation;
mod nodes_apart;
mod sixteen_nodes;
mod snapshots;
mod stalls;
mod throttled_disk;

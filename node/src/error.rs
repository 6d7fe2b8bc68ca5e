//! The errors of a node. Each message says what is wrong and what to do.

use std::io;
use std::path::PathBuf;

use block::OpenError;
use block::claim::ClaimError;
use fs_core::error::FsError;
pub use fs_core::error::one_line;

/// Why a node cannot open, join, mount or close a volume.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The cluster area is unreadable, or has a version that this release does not know. Other nodes may be using it.
    #[error("cannot determine whether other nodes have the volume mounted: {0}")]
    UnknownArea(#[source] cluster::area::AreaError),
    /// The volume has no usable cluster area.
    #[error("the volume cannot be shared: {0}; to mount it on one node only, use '-o single'")]
    Area(#[source] cluster::area::AreaError),
    /// Nodes that did not unmount the volume are unreachable and cannot be fenced, so they may still be writing.
    #[error(
        "{nodes} did not unmount the volume and cannot be fenced. Mount it again on each of these nodes, or verify \
         that they are powered off and run, naming all of them: lunfs evict DEVICE NODE... --confirm-dead"
    )]
    NodesMayLive {
        /// Their names.
        nodes: String,
    },
    /// This node needs the volume exclusively, and other nodes are using it.
    #[error(
        "{}",
        used_by(
            nodes,
            "; run the command there or unmount it there first (to share the volume, mount without '-o single')"
        )
    )]
    InUseElsewhere {
        /// Their names.
        nodes: String,
    },
    /// Another node is using the volume in single-node mode.
    #[error("{}", used_by(node, " in single-node mode; unmount it there, or mount it there again without '-o single'"))]
    UsedInSingleNodeMode {
        /// Its name.
        node: String,
    },
    /// Nodes on other hosts have the volume mounted, and their device or this node's has a private layer.
    #[error(
        "the volume is mounted on {nodes}, and there or on this host its device has a layer that hosts cannot share, \
         such as an MD mirror, a thin volume or a cache; 'lunfs doctor' names it. Unmount the volume there, or move it \
         to a plain disk, partition or linear logical volume"
    )]
    PrivateLayer {
        /// Their names.
        nodes: String,
    },
    /// Other nodes run a release that has no protocol version in common with this one.
    #[error(
        "the volume is mounted on {nodes} with an incompatible version of lunfs; this version needs {} or later \
         there. Upgrade one release at a time, or unmount the volume on all nodes",
        cluster::area::release::LunfsVersion::OLDEST_SUPPORTED
    )]
    OtherVersion {
        /// Their names.
        nodes: String,
    },
    /// The members did not admit this node.
    #[error("cannot join the cluster: the other nodes did not admit this node; see their logs (journalctl -t lunfs)")]
    NotAdmitted,
    /// Other nodes have the volume mounted, and are unreachable over the network.
    #[error(
        "cannot join the cluster: no network connection to {nodes}; allow TCP and UDP between the nodes in both \
         directions (-o addr=IP and -o port=N set this node's address and port)"
    )]
    OutOfReach {
        /// Their names and addresses.
        nodes: String,
    },
    /// The device is in use.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// The device cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The device does not hold a lunfs or GFS2 volume.
    #[error("{} is not a lunfs or GFS2 volume (it contains {found}); check the device name with lsblk -f, or create a \
         volume with mkfs.lunfs. If it did hold a volume, fsck.lunfs can rebuild the superblock", device.display())]
    Foreign {
        /// The device.
        device: PathBuf,
        /// What it holds instead.
        found: String,
    },
    /// The filesystem on the device cannot be mounted.
    #[error("cannot mount {}", device.display())]
    Volume {
        /// The device.
        device: PathBuf,
        /// The cause.
        #[source]
        source: FsError,
    },
    /// An operating system call failed.
    #[error("{doing} failed")]
    System {
        /// The operation that failed.
        doing: &'static str,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The user interrupted it.
    #[error("interrupted; nothing is mounted")]
    Interrupted,
    /// The unmount could not write all changes.
    #[error("{}: unmounted, but some changes could not be written: {problem}", device.display())]
    NotClean {
        /// The device.
        device: PathBuf,
        /// What went wrong, and what to do.
        problem: String,
    },
    /// A failure that no caller tells from others.
    #[error("{0}")]
    Failed(String),
}

/// Starts the node name under which `fsck.lunfs` joins the cluster.
pub const REPAIR_NODE_PREFIX: &str = "fsck@";

fn used_by(nodes: &str, remedy: &str) -> String {
    match nodes.strip_prefix(REPAIR_NODE_PREFIX) {
        Some(host) => format!("fsck.lunfs is checking the volume on {host}; try again when it has finished"),
        None => format!("the volume is mounted on {nodes}{remedy}"),
    }
}

impl MountError {
    /// Returns a function for `map_err` that wraps the error of the named operation.
    pub fn system(operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { doing: operation, source }
    }
}

/// The end of a message whose subject is a device that was rolled back.
pub(crate) const ROLLED_BACK: &str = "lacks writes that it had acknowledged: it was rolled back or overwritten, or is \
    a snapshot. Attach the original disk. To use this one instead, stop the programs, unmount on all nodes \
    with umount -f, restore the snapshot again, and mount";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_joins_each_cause_once() {
        let source = io::Error::from_raw_os_error(2);
        let error = MountError::System { doing: "reading\nsomething", source };
        assert_eq!(one_line(&error), "reading something failed: No such file or directory (os error 2)");
        assert_eq!(one_line(&MountError::NotAdmitted), MountError::NotAdmitted.to_string());
    }
}

//! The errors of mounting, unmounting and control requests. Each message says what is wrong and what to do.

use std::io;
use std::path::PathBuf;

use block::OpenError;
use block::claim::ClaimError;
use fs_core::error::FsError;
pub use fs_core::error::one_line;
use rustix::io::Errno;

/// Exit statuses of mount(8) and its helpers.
pub mod status {
    /// Success.
    pub const OK: u8 = 0;
    /// Incorrect invocation, or no permission.
    pub const USAGE: u8 = 1;
    /// A system error, such as a missing resource.
    pub const SYSTEM: u8 = 2;
    /// The user interrupted it.
    pub const INTERRUPTED: u8 = 8;
    /// The mount or the unmount failed.
    pub const FAILED: u8 = 32;
}

/// Why a mount or an unmount failed.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The command line is invalid.
    #[error("{0}")]
    Usage(String),
    /// Mounting needs root.
    #[error("permission denied: this command requires root (try sudo)")]
    NotRoot,
    /// The volume is frozen.
    #[error("{}: the volume is frozen; thaw it first ({})", path.display(), by.as_ref().map_or_else(
        || format!("lunfs thaw {}", path.display()),
        |node| format!("run lunfs thaw on node {node}, which froze it")))]
    Frozen {
        /// The mount point.
        path: PathBuf,
        /// The node that has frozen the volume, if that is a peer.
        by: Option<String>,
    },
    /// The kernel refused a remount.
    #[error("{}: the kernel refused the remount{}", target.display(),
        if source.raw_os_error() == Some(16) { " because files are open for writing (see lsof)" } else { "" })]
    Remount {
        /// The mount point.
        target: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The daemon refused a remount.
    #[error("{}: remount failed", target.display())]
    RemountRefused {
        /// The mount point.
        target: PathBuf,
        /// The daemon's error.
        #[source]
        source: Box<ControlError>,
    },
    /// A remount tried to change an option that is fixed at mount time.
    #[error("{}: option '{asked}' cannot be changed by a remount{}; omit it, or unmount and mount again",
        target.display(), there.as_ref().map_or_else(String::new, |there| format!(" (currently {there})")))]
    Settled {
        /// The mount point.
        target: PathBuf,
        /// The requested option.
        asked: String,
        /// The option's current setting, if it has one.
        there: Option<String>,
    },
    /// A volume that was first mounted read-only cannot be remounted read-write.
    #[error("{}: cannot remount read-write: it was first mounted read-only; run umount, then mount it with rw",
        target.display())]
    ReadOnlyFromTheStart {
        /// The mount point.
        target: PathBuf,
    },
    /// A dynamically allocated image cannot be shared: nodes would allocate the same file offset to different blocks.
    #[error(
        "{}: a dynamically allocated VHDX image cannot be shared; mount it with '-o single', or convert it to a \
         fully allocated image: qemu-img convert -O vhdx -o subformat=fixed,block_state_zero=off OLD NEW",
        device.display()
    )]
    Grows {
        /// The image.
        device: PathBuf,
    },
    /// The device holds another volume than before, so an automatic remount would replace one volume with another.
    #[error("{} no longer holds the volume that was mounted on {}; unmount it and mount the volume by its new device name",
        device.display(), target.display())]
    AnotherVolume {
        /// The device.
        device: PathBuf,
        /// The mount point.
        target: PathBuf,
    },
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
        "the volume is mounted on {nodes} with an incompatible version of lunfs; install the same version on all \
         nodes"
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
    /// `/dev/fuse` cannot be opened.
    #[error("cannot open /dev/fuse; load the module (modprobe fuse), or give this container access to the device")]
    NoFuse(#[source] io::Error),
    /// No volume matches a `UUID=` or `LABEL=` specification.
    #[error("{spec}: no such volume (lsblk -f lists labels and UUIDs)")]
    NoSuchVolume {
        /// The specification.
        spec: String,
    },
    /// The mount point cannot be used.
    #[error("mount point {}: {problem}", path.display())]
    Target {
        /// The mount point.
        path: PathBuf,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The mount point cannot be accessed.
    #[error("cannot access mount point {}", path.display())]
    TargetLookup {
        /// The mount point.
        path: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The image exceeds a file size limit that this process cannot raise. A write beyond it would kill the process.
    #[error("the file size limit of this process ({limit_bytes} bytes) is below the size of {}; raise it (ulimit -f \
         unlimited)", image.display())]
    FileSizeLimit {
        /// The image file.
        image: PathBuf,
        /// The limit, in bytes.
        limit_bytes: u64,
    },
    /// Another filesystem is mounted over the volume.
    #[error("{}: another filesystem is mounted over it; unmount that first", path.display())]
    Covered {
        /// The mount point.
        path: PathBuf,
    },
    /// A running daemon has the device open, and its mount is not visible to this process.
    #[error("{} is in use by a mount that cannot be seen from here (process {pid}): it was lazily unmounted \
         while busy, or is in another mount namespace; stop the processes that still use it", device.display())]
    MountedUnseen {
        /// The device.
        device: PathBuf,
        /// The daemon's process ID.
        pid: u32,
    },
    /// A running daemon has the device mounted.
    #[error("{} is already mounted on {} (process {pid}); unmount it there first",
        device.display(), mounted_on.display())]
    MountedAlready {
        /// The device.
        device: PathBuf,
        /// The mount point.
        mounted_on: PathBuf,
        /// The daemon's process ID.
        pid: u32,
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
    /// The kernel refused the mount.
    #[error("the kernel refused the mount on {}", target.display())]
    Refused {
        /// The mount point.
        target: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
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
    /// The daemon exited before it reported a result.
    #[error("the daemon exited before the volume was mounted ({0}); see its log (journalctl -t lunfs, or dmesg)")]
    DaemonEnded(std::process::ExitStatus),
    /// An error that the daemon reported to the process that started it, or one without a variant of its own.
    #[error("{message}")]
    Reported {
        /// Its exit status.
        status: u8,
        /// Its message.
        message: String,
    },
    /// The user interrupted it.
    #[error("interrupted; nothing is mounted")]
    Interrupted,
    /// There is nothing to unmount.
    #[error("{}: not a mounted lunfs volume", path.display())]
    NotMounted {
        /// The path as it was given.
        path: PathBuf,
    },
    /// The mount is in use.
    #[error("{}: target is busy (lsof or fuser -m lists the processes that use it)", path.display())]
    Busy {
        /// The mount point.
        path: PathBuf,
    },
    /// The kernel refused to unmount.
    #[error("{}: unmount failed", path.display())]
    Unmount {
        /// The mount point.
        path: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// This node was evicted from the cluster.
    #[error("{}: this node was evicted from the cluster; a new daemon rejoins it", device.display())]
    Evicted {
        /// The device.
        device: PathBuf,
    },
    /// This node had a read-only mount without being a member, and other nodes have mounted the volume since.
    #[error("{}: the mount was shut down: other nodes mounted the volume, and this node cannot join them because its \
         device is read-only; unmount it, and mount it again after they have unmounted", device.display())]
    Outdated {
        /// The device.
        device: PathBuf,
    },
    /// The unmount could not write all changes.
    #[error("{}: unmounted, but some changes could not be written: {problem}", device.display())]
    NotClean {
        /// The device.
        device: PathBuf,
        /// What went wrong, and what to do.
        problem: String,
    },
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
    /// The exit status of mount(8) and umount(8). Exhaustive on purpose: a new variant has to choose.
    #[must_use]
    pub const fn status(&self) -> u8 {
        match self {
            Self::Usage(_) | Self::NotRoot | Self::Settled { .. } | Self::Grows { .. } => status::USAGE,
            Self::FileSizeLimit { .. } | Self::NoFuse(_) | Self::System { .. } | Self::DaemonEnded(_) => status::SYSTEM,
            Self::Interrupted => status::INTERRUPTED,
            Self::Reported { status, .. } => *status,
            Self::NoSuchVolume { .. }
            | Self::Target { .. }
            | Self::AnotherVolume { .. }
            | Self::UnknownArea(_)
            | Self::TargetLookup { .. }
            | Self::MountedAlready { .. }
            | Self::MountedUnseen { .. }
            | Self::Covered { .. }
            | Self::Claim(_)
            | Self::Open(_)
            | Self::Area(_)
            | Self::NodesMayLive { .. }
            | Self::InUseElsewhere { .. }
            | Self::UsedInSingleNodeMode { .. }
            | Self::PrivateLayer { .. }
            | Self::OtherVersion { .. }
            | Self::NotAdmitted
            | Self::OutOfReach { .. }
            | Self::Volume { .. }
            | Self::Foreign { .. }
            | Self::Refused { .. }
            | Self::Frozen { .. }
            | Self::Remount { .. }
            | Self::RemountRefused { .. }
            | Self::ReadOnlyFromTheStart { .. }
            | Self::NotMounted { .. }
            | Self::Busy { .. }
            | Self::Unmount { .. }
            | Self::Evicted { .. }
            | Self::Outdated { .. }
            | Self::NotClean { .. } => status::FAILED,
        }
    }

    /// A failed mount. New kinds of errors use this, because callers may match on all variants.
    pub const fn failed(message: String) -> Self {
        Self::Reported { status: status::FAILED, message }
    }

    /// Returns a function for `map_err` that wraps the error of the named operation.
    pub fn system(operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { doing: operation, source }
    }
}

/// The end of a message whose subject is a device that was rolled back.
pub(crate) const ROLLED_BACK: &str = "lacks writes that it had acknowledged: it was rolled back or overwritten, or is \
    a snapshot. Attach the original disk. To use this one instead, stop the programs, unmount on all nodes \
    with umount -f, restore the snapshot again, and mount";

/// How every release begins its refusal of a request that it cannot parse. Clients detect older daemons by it.
pub const NOT_UNDERSTOOD: &str = "not understood";

/// Why a control request to a daemon failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// No lunfs volume is mounted there.
    #[error("{}: no lunfs volume is mounted there; give the mount point or the device of a mounted volume", spec.display())]
    NotMounted {
        /// The mount point or device as it was given.
        spec: PathBuf,
    },
    /// The lookup of the mount failed.
    #[error(transparent)]
    Lookup(#[from] MountError),
    /// The control socket is unreachable.
    #[error("cannot reach the daemon of {} through its control socket", device.display())]
    Unreachable {
        /// The daemon's device.
        device: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The daemon's reply cannot be parsed.
    #[error("cannot parse the reply of the daemon of {}: {problem}; use the lunfs release that mounted the volume", device.display())]
    Foreign {
        /// The daemon's device.
        device: PathBuf,
        /// What is wrong with the reply.
        problem: String,
    },
    /// The daemon refused the request.
    #[error("{message}")]
    Refused {
        /// The error number.
        errno: i32,
        /// The daemon's message.
        message: String,
    },
}

impl ControlError {
    /// Whether the daemon is of an older release that lacks the command.
    #[must_use]
    pub fn is_unknown_command(&self) -> bool {
        matches!(self, Self::Refused { errno, message }
            if *errno == Errno::INVAL.raw_os_error() && message.starts_with(NOT_UNDERSTOOD))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_joins_each_cause_once() {
        let source = io::Error::from_raw_os_error(2);
        let error = MountError::System { doing: "reading\nsomething", source };
        assert_eq!(one_line(&error), "reading something failed: No such file or directory (os error 2)");
        assert_eq!(one_line(&MountError::NotRoot), MountError::NotRoot.to_string());
    }
}

//! Why a volume could not be mounted or unmounted: each message says what is wrong and what to do.

use std::io;
use std::path::PathBuf;

use block::OpenError;
use block::claim::ClaimError;
use fs_core::error::FsError;
pub use fs_core::error::one_line;
use rustix::io::Errno;

/// Exit statuses of mount(8) and its helpers.
pub mod status {
    /// All is well.
    pub const OK: u8 = 0;
    /// Wrong use, or no permission.
    pub const USAGE: u8 = 1;
    /// The system lacks something.
    pub const SYSTEM: u8 = 2;
    /// The user interrupted it.
    pub const INTERRUPTED: u8 = 8;
    /// This device cannot be mounted there, or not be unmounted.
    pub const FAILED: u8 = 32;
}

/// Why a mount or an unmount failed.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The command line makes no sense.
    #[error("{0}")]
    Usage(String),
    /// Mounting needs root.
    #[error("permission denied: this command requires root (try sudo)")]
    NotRoot,
    /// Somebody keeps the volume as it is.
    #[error("{}: the volume is frozen; thaw it first ({})", path.display(), by.as_ref().map_or_else(
        || format!("lunfs thaw {}", path.display()),
        |node| format!("run lunfs thaw on node {node}, which froze it")))]
    Frozen {
        /// Where it is mounted.
        path: PathBuf,
        /// The node that has frozen it, if that is another one.
        by: Option<String>,
    },
    /// The kernel does not change a mount.
    #[error("{}: the kernel refused the remount{}", target.display(),
        if source.raw_os_error() == Some(16) { " because files are open for writing (see lsof)" } else { "" })]
    Remount {
        /// Where it is mounted.
        target: PathBuf,
        /// What the operating system said.
        #[source]
        source: io::Error,
    },
    /// The daemon does not change a mount.
    #[error("{}: remount failed", target.display())]
    RemountRefused {
        /// Where it is mounted.
        target: PathBuf,
        /// What the daemon said.
        #[source]
        source: Box<ControlError>,
    },
    /// An option that only a new mount can have.
    #[error("{}: option '{asked}' cannot be changed by a remount{}; omit it, or unmount and mount again",
        target.display(), there.as_ref().map_or_else(String::new, |there| format!(" (currently {there})")))]
    Settled {
        /// Where it is mounted.
        target: PathBuf,
        /// What was asked for.
        asked: String,
        /// What it is mounted with, if it is something.
        there: Option<String>,
    },
    /// It has to be mounted anew.
    #[error("{}: cannot remount read-write: it was first mounted read-only; run umount, then mount it with rw",
        target.display())]
    ReadOnlyFromTheStart {
        /// Where it is mounted.
        target: PathBuf,
    },
    /// No such option.
    #[error("unknown option '{0}' (see lunfs help mount)")]
    UnknownOption(String),
    /// An option has a value that it cannot have.
    #[error("option '{option}': {expected}")]
    BadValue {
        /// The option as it was given.
        option: String,
        /// What it should have been.
        expected: &'static str,
    },
    /// An option that this version cannot honour.
    #[error("option '{option}' is not supported in this version: {reason}; remove it")]
    NotYet {
        /// The option as it was given.
        option: String,
        /// What is missing.
        reason: &'static str,
    },
    /// No error of a volume is worth a machine, or what else runs on it.
    #[error(
        "option 'errors=panic' is not supported; use errors=withdraw (the default): after an error the node \
         withdraws from the volume and every access fails with EIO"
    )]
    Panic,
    /// What has to be known of all nodes, and is not yet.
    #[error(
        "option '{option}' is not supported on a shared mount; unmount the volume on all other nodes and add \
         '-o single'"
    )]
    NeedsSingle {
        /// What was asked for.
        option: &'static str,
    },
    /// Nodes would give the same place in the file to different blocks.
    #[error(
        "{}: a dynamically allocated VHDX image cannot be shared; mount it with '-o single', or convert it to a \
         fully allocated image: qemu-img convert -O vhdx -o subformat=fixed,block_state_zero=off OLD NEW",
        device.display()
    )]
    Grows {
        /// The image.
        device: PathBuf,
    },
    /// Mounting again by itself would put one volume in the place of another one.
    #[error("{} no longer holds the volume that was mounted on {}; unmount it and mount the volume by its new device name",
        device.display(), target.display())]
    AnotherVolume {
        /// The device.
        device: PathBuf,
        /// The mount point.
        target: PathBuf,
    },
    /// Nodes may meet in a way that this release does not know.
    #[error("cannot determine whether other nodes have the volume mounted: {0}")]
    UnknownArea(#[source] cluster::area::AreaError),
    /// The nodes have no place to meet.
    #[error("the volume cannot be shared: {0}; to mount it on one node only, use '-o single'")]
    Area(#[source] cluster::area::AreaError),
    /// Others may have the volume mounted, and cannot be reached.
    #[error(
        "{nodes} did not unmount the volume and cannot be fenced. Mount it again on each of these nodes, or verify \
         that they are powered off and run, naming all of them: lunfs evict DEVICE NODE... --confirm-dead"
    )]
    NodesMayLive {
        /// Their names.
        nodes: String,
    },
    /// Somebody wants for himself what others use.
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
    /// Somebody has it for himself.
    #[error("{}", used_by(node, " in single-node mode; unmount it there, or mount it there again without '-o single'"))]
    HadAlone {
        /// Its name.
        node: String,
    },
    /// Nodes that do not understand each other cannot share a volume.
    #[error(
        "the volume is mounted on {nodes} with an incompatible version of lunfs; install the same version on all \
         nodes"
    )]
    OtherVersion {
        /// Their names.
        nodes: String,
    },
    /// The other nodes have said no.
    #[error("cannot join the cluster: the other nodes did not admit this node; see their logs (journalctl -t lunfs)")]
    NotAdmitted,
    /// Others have the volume mounted, and their messages do not come through.
    #[error(
        "cannot join the cluster: no network connection to {nodes}; allow TCP and UDP between the nodes in both \
         directions (-o addr=IP and -o port=N set this node's address and port)"
    )]
    OutOfReach {
        /// Their names and addresses.
        nodes: String,
    },
    /// FUSE is not there.
    #[error("cannot open /dev/fuse; load the module (modprobe fuse), or give this container access to the device")]
    NoFuse(#[source] io::Error),
    /// UUID= or LABEL= without such a volume.
    #[error("{spec}: no such volume (lsblk -f lists labels and UUIDs)")]
    NoSuchVolume {
        /// What was asked for.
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
    /// The mount point cannot be looked at.
    #[error("cannot access mount point {}", path.display())]
    TargetLookup {
        /// The mount point.
        path: PathBuf,
        /// What the operating system said.
        #[source]
        source: io::Error,
    },
    /// A limit that this process may not lift would end it.
    #[error("the file size limit of this process ({limit_bytes} bytes) is below the size of {}; raise it (ulimit -f \
         unlimited)", image.display())]
    FileSizeLimit {
        /// The image file.
        image: PathBuf,
        /// The limit, in bytes.
        limit_bytes: u64,
    },
    /// Something else hides the mount.
    #[error("{}: another filesystem is mounted over it; unmount that first", path.display())]
    Covered {
        /// The mount point.
        path: PathBuf,
    },
    /// A living daemon has the device, and its mount cannot be seen.
    #[error("{} is in use by a mount that cannot be seen from here (process {pid}): it was lazily unmounted \
         while busy, or is in another mount namespace; stop the processes that still use it", device.display())]
    MountedUnseen {
        /// The device.
        device: PathBuf,
        /// Its daemon.
        pid: u32,
    },
    /// A living daemon has the device.
    #[error("{} is already mounted on {} (process {pid}); unmount it there first",
        device.display(), mounted_on.display())]
    MountedAlready {
        /// The device.
        device: PathBuf,
        /// Where.
        mounted_on: PathBuf,
        /// Its daemon.
        pid: u32,
    },
    /// The device is in use.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// The device cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Something else is on the device.
    #[error("{} is not a lunfs or GFS2 volume (it contains {found}); check the device name with lsblk -f, or create a \
         volume with mkfs.lunfs. If it did hold a volume, fsck.lunfs can rebuild the superblock", device.display())]
    Foreign {
        /// The device.
        device: PathBuf,
        /// What it holds instead.
        found: String,
    },
    /// What the device contains cannot be mounted.
    #[error("cannot mount {}", device.display())]
    Volume {
        /// The device.
        device: PathBuf,
        /// Why not.
        #[source]
        source: FsError,
    },
    /// The kernel refused the mount.
    #[error("the kernel refused the mount on {}", target.display())]
    Refused {
        /// The mount point.
        target: PathBuf,
        /// What the operating system said.
        #[source]
        source: io::Error,
    },
    /// Something of the operating system failed.
    #[error("{doing} failed")]
    System {
        /// What was being done.
        doing: &'static str,
        /// What the operating system said.
        #[source]
        source: io::Error,
    },
    /// The daemon ended before it could say anything.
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
        /// What was given.
        path: PathBuf,
    },
    /// It is in use.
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
        /// What the operating system said.
        #[source]
        source: io::Error,
    },
    /// Other nodes go on without this one.
    #[error("{}: this node was evicted from the cluster; a new daemon rejoins it", device.display())]
    Expelled {
        /// The device.
        device: PathBuf,
    },
    /// This node has only read, unseen by those who write now.
    #[error("{}: the mount was shut down: other nodes mounted the volume, and this node cannot join them because its \
         device is read-only; unmount it, and mount it again after they have unmounted", device.display())]
    Outdated {
        /// The device.
        device: PathBuf,
    },
    /// The volume did not end clean.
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
            Self::Usage(_)
            | Self::NotRoot
            | Self::UnknownOption(_)
            | Self::BadValue { .. }
            | Self::Settled { .. }
            | Self::NotYet { .. }
            | Self::Panic
            | Self::NeedsSingle { .. }
            | Self::Grows { .. } => status::USAGE,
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
            | Self::HadAlone { .. }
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
            | Self::Expelled { .. }
            | Self::Outdated { .. }
            | Self::NotClean { .. } => status::FAILED,
        }
    }

    /// A failed mount. New kinds of errors use this, because callers may match on all variants.
    pub const fn failed(message: String) -> Self {
        Self::Reported { status: status::FAILED, message }
    }

    /// What failed, for `map_err`.
    pub fn system(doing: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { doing, source }
    }
}

/// The predicate of a message about a device.
pub(crate) const ROLLED_BACK: &str = "lacks writes that it had acknowledged: it was rolled back or overwritten, or is \
    a snapshot. Attach the original disk. To use this one instead, stop the programs, unmount on all nodes \
    with umount -f, restore the snapshot again, and mount";

/// How every release begins its refusal of a request that it cannot parse. Clients detect older daemons by it.
pub const NOT_UNDERSTOOD: &str = "not understood";

/// Why a daemon did not do what it was asked for.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// Nothing of ours is mounted there.
    #[error("{}: no lunfs volume is mounted there; give the mount point or the device of a mounted volume", spec.display())]
    NotMounted {
        /// What was asked for.
        spec: PathBuf,
    },
    /// The volume cannot be looked for.
    #[error(transparent)]
    Lookup(#[from] MountError),
    /// The daemon cannot be talked to.
    #[error("cannot reach the daemon of {} through its control socket", device.display())]
    Unreachable {
        /// What it serves.
        device: PathBuf,
        /// What the operating system said.
        #[source]
        source: io::Error,
    },
    /// The daemon has answered in a way that is not to be understood.
    #[error("cannot parse the reply of the daemon of {}: {problem}; use the lunfs release that mounted the volume", device.display())]
    Foreign {
        /// What it serves.
        device: PathBuf,
        /// What is wrong with the answer.
        problem: String,
    },
    /// The daemon says no.
    #[error("{message}")]
    Refused {
        /// As a system call would say it.
        errno: i32,
        /// What it says.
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
    fn causes_stand_in_one_line_and_only_once() {
        let source = io::Error::from_raw_os_error(2);
        let error = MountError::System { doing: "reading\nsomething", source };
        assert_eq!(one_line(&error), "reading something failed: No such file or directory (os error 2)");
        assert_eq!(one_line(&MountError::NotRoot), MountError::NotRoot.to_string());
    }
}

//! Parses and checks the volume capability of a request: access mode, mount flags and group.

use rustix::fs::Gid;
use rustix::mount::MountAttrFlags;
use tonic::{Code, Status};

use super::bind;
use super::messages::VolumeCapability;

/// All access modes of the specification are supported.
const MODES: std::ops::RangeInclusive<i32> = 1..=7;
const SINGLE_NODE_READER_ONLY: i32 = 2;
const MULTI_NODE_READER_ONLY: i32 = 3;
const MULTI_NODE_SINGLE_WRITER: i32 = 4;
const MULTI_NODE_MULTI_WRITER: i32 = 5;
const SINGLE_NODE_SINGLE_WRITER: i32 = 6;

pub(super) fn is_read_write_many(capability: &VolumeCapability) -> bool {
    capability.access_mode.as_ref().is_some_and(|mode| mode.value == MULTI_NODE_MULTI_WRITER)
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Access {
    pub(super) flags: MountAttrFlags,
    mode: i32,
    /// The pod's fsGroup.
    pub(super) group: Option<Gid>,
}

impl Access {
    /// Whether no other node may use the volume in this way meanwhile.
    pub(super) const fn excludes_nodes(self) -> bool {
        match self.mode {
            MULTI_NODE_READER_ONLY | MULTI_NODE_MULTI_WRITER => false,
            MULTI_NODE_SINGLE_WRITER => self.is_writable(),
            _ => true,
        }
    }

    pub(super) const fn excludes_pods(self) -> bool {
        self.mode == SINGLE_NODE_SINGLE_WRITER
    }

    pub(super) const fn shared(self) -> Self {
        Self { mode: MULTI_NODE_MULTI_WRITER, ..self }
    }

    pub(super) const fn is_writable(self) -> bool {
        !self.flags.contains(MountAttrFlags::MOUNT_ATTR_RDONLY)
    }

    /// `code` is the status for an unsupported capability. The specification requires a different one in each service.
    pub(super) fn parse(capability: &VolumeCapability, code: Code) -> tonic::Result<Self> {
        let invalid = |message: &str| Status::invalid_argument(message);
        let unsupported = |message: &str| Status::new(code, message);
        let mount = capability.mount.as_ref().filter(|_| capability.block.is_none());
        let mount = mount.ok_or_else(|| unsupported("a volume is a directory; use volumeMode: Filesystem"))?;
        if !["", "lunfs"].contains(&mount.fs_type.as_str()) {
            return Err(unsupported("the fsType must be 'lunfs' or empty"));
        }
        let mode = capability.access_mode.as_ref().map(|mode| mode.value).filter(|mode| MODES.contains(mode));
        let mode = mode.ok_or_else(|| invalid("the access mode is missing or unknown"))?;
        let mut flags = match mode {
            SINGLE_NODE_READER_ONLY | MULTI_NODE_READER_ONLY => MountAttrFlags::MOUNT_ATTR_RDONLY,
            _ => MountAttrFlags::empty(),
        };
        let options = mount.mount_flags.iter().flat_map(|list| list.split(',')).map(str::trim);
        for option in options.filter(|option| !["", "rw", "defaults"].contains(option)) {
            flags |= bind::flag(option).ok_or_else(|| {
                // The value may be a secret.
                let name = option.split('=').next().unwrap_or_default();
                unsupported(&format!(
                    "unsupported mount option '{name:.64}': a volume takes ro, nosuid, nodev and noexec; set others for the whole pool"
                ))
            })?;
        }
        let group = match mount.volume_mount_group.parse() {
            _ if mount.volume_mount_group.is_empty() => None,
            Ok(u32::MAX) | Err(_) => return Err(invalid("the volume mount group must be a numeric group ID")),
            Ok(group) => Some(Gid::from_raw(group)),
        };
        Ok(Self { flags, mode, group })
    }
}

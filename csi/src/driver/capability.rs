//! Parses and checks the volume capability of a request: access mode, mount flags and group.

use std::os::fd::OwnedFd;

use rustix::fs::Gid;
use rustix::mount::MountAttrFlags;
use tonic::{Code, Status};

use super::messages::VolumeCapability;
use super::pool::OrStatus;
use super::{bind, labels};

/// All access modes of the specification are supported.
const MODES: std::ops::RangeInclusive<i32> = 1..=7;
const SINGLE_NODE_WRITER: i32 = 1;
const SINGLE_NODE_READER_ONLY: i32 = 2;
const MULTI_NODE_READER_ONLY: i32 = 3;
const MULTI_NODE_MULTI_WRITER: i32 = 5;
const SINGLE_NODE_SINGLE_WRITER: i32 = 6;
const SINGLE_NODE_MULTI_WRITER: i32 = 7;

/// The label with which a new volume records the further access modes of its claim.
pub(super) fn label_of_modes(capabilities: &[VolumeCapability]) -> Option<&'static str> {
    let modes = Vec::from_iter(capabilities.iter().filter_map(|it| Some(it.access_mode.as_ref()?.value)));
    let (first, others) = modes.split_first()?;
    let is_read_write_once = |mode: &i32| [SINGLE_NODE_WRITER, SINGLE_NODE_MULTI_WRITER].contains(mode);
    if others.contains(&MULTI_NODE_MULTI_WRITER) {
        Some(labels::SHARED)
    } else {
        (*first == MULTI_NODE_READER_ONLY && others.iter().any(is_read_write_once)).then_some(labels::WRITABLE)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Access {
    /// The flags that do not follow from the mode.
    pub(super) flags: MountAttrFlags,
    mode: i32,
    /// The pod's fsGroup.
    pub(super) group: Option<Gid>,
}

impl Access {
    /// The kubelet passes only the first access mode of a claim. This applies the most permissive one.
    pub(super) fn widened(self, volume: &OwnedFd) -> tonic::Result<Self> {
        let has = |label| labels::get(volume, label).map(|value| value.is_some()).or_status("read the volume");
        let mode = match self.mode {
            SINGLE_NODE_READER_ONLY | MULTI_NODE_MULTI_WRITER => self.mode,
            _ if has(labels::SHARED)? => MULTI_NODE_MULTI_WRITER,
            MULTI_NODE_READER_ONLY if has(labels::WRITABLE)? => SINGLE_NODE_MULTI_WRITER,
            mode => mode,
        };
        Ok(Self { mode, ..self })
    }

    /// Whether no other node may use the volume in this way meanwhile. A reader is safe beside any writer.
    pub(super) fn excludes_nodes(self) -> bool {
        self.excludes_pods() || self.is_writable() && self.mode != MULTI_NODE_MULTI_WRITER
    }

    pub(super) const fn excludes_pods(self) -> bool {
        self.mode == SINGLE_NODE_SINGLE_WRITER
    }

    pub(super) fn shared(self) -> Self {
        Self { flags: self.mount_flags(), mode: MULTI_NODE_MULTI_WRITER, ..self }
    }

    pub(super) fn mount_flags(self) -> MountAttrFlags {
        match self.mode {
            SINGLE_NODE_READER_ONLY | MULTI_NODE_READER_ONLY => self.flags | MountAttrFlags::MOUNT_ATTR_RDONLY,
            _ => self.flags,
        }
    }

    pub(super) fn is_writable(self) -> bool {
        !self.mount_flags().contains(MountAttrFlags::MOUNT_ATTR_RDONLY)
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
        let mut flags = MountAttrFlags::empty();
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

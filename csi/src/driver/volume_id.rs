//! Volume IDs, and the directories that they name.

use std::fmt;
use std::path::{Path, PathBuf};

use tonic::Status;

/// The directories of the driver, from the root of the pool.
pub(super) const PRIVATE: &str = ".lunfs-csi";
pub(super) const VOLUMES: &str = ".lunfs-csi/volumes";
pub(super) const SNAPSHOTS: &str = ".lunfs-csi/snapshots";
pub(super) const ARCHIVE: &str = ".lunfs-csi/archive";
/// The specification's limit for a string.
const NAME_MAX_BYTES: usize = 128;
const PATH_MAX_BYTES: usize = 1024;
/// The prefix of the ID of a volume whose name is not a safe file name.
const HASHED: char = '_';

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VolumeId {
    /// A file name in [`VOLUMES`].
    Provisioned(String),
    /// A directory that an administrator manages: its path from the root of the pool, with a leading slash.
    Static(String),
}

impl VolumeId {
    /// The ID of the volume that `CreateVolume` makes for `name`.
    pub(super) fn of_name(name: &str) -> tonic::Result<Self> {
        if name.is_empty() || name.len() > NAME_MAX_BYTES {
            return Err(Status::invalid_argument(format!("the name must have 1 to {NAME_MAX_BYTES} bytes")));
        }
        let hashed = || format!("{HASHED}{}", blake3::hash(name.as_bytes()).to_hex());
        Ok(Self::Provisioned(if is_plain(name) { name.to_owned() } else { hashed() }))
    }

    /// An ID that no volume can have is `NOT_FOUND`.
    pub(super) fn parse(id: &str) -> tonic::Result<Self> {
        let is_safe_path = id.len() <= PATH_MAX_BYTES && !id.contains('\0') && id.split('/').all(|part| part != "..");
        if id.is_empty() {
            Err(Status::invalid_argument("the volume ID is missing"))
        } else if is_plain(id.strip_prefix(HASHED).unwrap_or(id)) {
            Ok(Self::Provisioned(id.to_owned()))
        } else if id.starts_with('/') && is_safe_path {
            Ok(Self::Static(id.to_owned()))
        } else {
            Err(Status::not_found(
                "no such volume: the volumeHandle of a static volume is a path in the pool that begins with '/' and has no '..'",
            ))
        }
    }

    /// The file name of a snapshot in [`SNAPSHOTS`], which is its ID.
    pub(super) fn parse_snapshot(id: &str) -> tonic::Result<String> {
        match Self::parse(id) {
            Ok(Self::Provisioned(name)) => Ok(name),
            _ if id.is_empty() => Err(Status::invalid_argument("the snapshot ID is missing")),
            _ => Err(Status::not_found("no such snapshot")),
        }
    }

    /// The ID whose [`VolumeId::path`] is `path`.
    pub(super) fn at(path: &str) -> Self {
        let name = path.strip_prefix(&format!("/{VOLUMES}/")).filter(|name| !name.contains('/'));
        name.map_or_else(|| Self::Static(path.to_owned()), |name| Self::Provisioned(name.to_owned()))
    }

    /// The directory, with the root of the pool as `/`.
    pub(super) fn path(&self) -> PathBuf {
        match self {
            Self::Provisioned(name) => Path::new("/").join(VOLUMES).join(name),
            Self::Static(path) => Path::new(path).components().collect(),
        }
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Provisioned(id) | Self::Static(id)) = self;
        formatter.write_str(id)
    }
}

fn is_plain(name: &str) -> bool {
    name.len() <= NAME_MAX_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use std::path::Component;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn each_name_gets_its_own_directory_among_the_volumes(name in "[a./_\0é ]{1,6}") {
            let id = VolumeId::of_name(&name).unwrap();
            prop_assert_eq!(&VolumeId::parse(&id.to_string()).unwrap(), &id);
            prop_assert_eq!(id.path().parent().map(Path::to_owned), Some(Path::new("/").join(VOLUMES)));
            prop_assert_eq!(VolumeId::of_name(&id.to_string()).unwrap() == id, id.to_string() == name);
        }

        #[test]
        fn no_id_leads_out_of_the_pool(id in "/?(a|_|/|\\.|\\.\\.){0,6}") {
            if let Ok(id) = VolumeId::parse(&id) {
                prop_assert!(id.path().components().skip(1).all(|part| matches!(part, Component::Normal(_))));
            }
        }
    }
}

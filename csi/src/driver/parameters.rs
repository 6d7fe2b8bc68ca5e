//! The parameters of a StorageClass and of a VolumeSnapshotClass.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use rustix::fs::{Gid, Mode, Uid};
use rustix::io::Errno;
use tonic::Status;

use super::labels;
use super::volume_id::VolumeId;

/// The prefix of the parameters that the sidecars add.
const OF_SIDECARS: &str = "csi.storage.k8s.io/";
const POINT_IN_TIME: &str = "pointInTime";
const EARLY_HANDLE: &str = "earlyHandle";

fn flag(given: &BTreeMap<String, String>, key: &str, default: bool) -> tonic::Result<bool> {
    let Some(value) = given.get(key) else { return Ok(default) };
    let invalid = format!("parameter '{key}' is '{value:.64}': expected 'true' or 'false'");
    value.parse().map_err(|_| Status::invalid_argument(invalid))
}

/// Whether a copy must show one moment.
pub(super) fn is_point_in_time(given: &BTreeMap<String, String>) -> tonic::Result<bool> {
    flag(given, POINT_IN_TIME, true)
}

/// The parameters of a VolumeSnapshotClass.
pub(super) struct SnapshotParameters {
    pub(super) is_point_in_time: bool,
    /// A long copy returns its handle before it is cut.
    pub(super) has_early_handle: bool,
}

impl SnapshotParameters {
    pub(super) fn parse(given: &BTreeMap<String, String>) -> tonic::Result<Self> {
        refuse_parameters(given.keys().filter(|key| ![POINT_IN_TIME, EARLY_HANDLE].contains(&key.as_str())))?;
        let (is_point_in_time, has_early_handle) = (is_point_in_time(given)?, flag(given, EARLY_HANDLE, false)?);
        if has_early_handle && !is_point_in_time {
            return Err(Status::invalid_argument(format!(
                "parameter '{EARLY_HANDLE}' ends the application's backup mode, on which a copy without \
                 '{POINT_IN_TIME}' relies; remove one of them"
            )));
        }
        Ok(Self { is_point_in_time, has_early_handle })
    }
}

/// Refuses all parameters except those of the sidecars.
pub(super) fn refuse_parameters<'a>(mut keys: impl Iterator<Item = &'a String>) -> tonic::Result<()> {
    let unknown = keys.find(|key| !key.starts_with(OF_SIDECARS));
    unknown.map_or(Ok(()), |key| Err(Status::invalid_argument(format!("unknown parameter '{key:.64}'"))))
}

/// The parameters of a StorageClass.
#[derive(Debug, Default)]
pub(super) struct Parameters {
    owner: Option<Uid>,
    group: Option<Gid>,
    mode: Option<Mode>,
    is_named_by_claim: bool,
    pub(super) labels: BTreeMap<&'static str, String>,
}

impl Parameters {
    pub(super) fn parse(given: &BTreeMap<String, String>) -> tonic::Result<Self> {
        let mut all = Self::default();
        for (key, value) in given {
            let invalid = |what| Status::invalid_argument(format!("parameter '{key:.64}' is '{value:.64}': {what}"));
            let id = || value.parse().ok().filter(|id| *id != u32::MAX).ok_or_else(|| invalid("expected a numeric ID"));
            match (key.as_str(), value.as_str()) {
                _ if value.len() > labels::VALUE_MAX_BYTES => return Err(invalid("the value is too long")),
                ("uid", _) => all.owner = Some(Uid::from_raw(id()?)),
                ("gid", _) => all.group = Some(Gid::from_raw(id()?)),
                ("mode", _) => {
                    let mode = u32::from_str_radix(value, 8).ok().filter(|mode| *mode <= 0o7777);
                    all.mode = Some(Mode::from_raw_mode(mode.ok_or_else(|| invalid("expected an octal mode"))?));
                }
                ("directoryName", "volume" | "claim") => all.is_named_by_claim = value == "claim",
                ("directoryName", _) => return Err(invalid("expected 'volume' or 'claim'")),
                ("onDelete", "delete") => {}
                ("onDelete", "archive") => _ = all.labels.insert(labels::ARCHIVE, "true".to_owned()),
                ("onDelete", _) => return Err(invalid("expected 'delete' or 'archive'")),
                (POINT_IN_TIME, _) => _ = is_point_in_time(given)?,
                ("csi.storage.k8s.io/pvc/name", _) => _ = all.labels.insert(labels::CLAIM, value.clone()),
                ("csi.storage.k8s.io/pvc/namespace", _) => _ = all.labels.insert(labels::NAMESPACE, value.clone()),
                _ if key.starts_with(OF_SIDECARS) => {}
                _ => {
                    return Err(invalid(
                        "this driver takes only uid, gid, mode, directoryName, onDelete and pointInTime",
                    ));
                }
            }
        }
        Ok(all)
    }

    /// The ID of the volume `name`. An ID that is derived from the claim still includes `name`, because a later claim
    /// can have the same name.
    pub(super) fn id_of(&self, name: &str) -> tonic::Result<VolumeId> {
        let plain = VolumeId::of_name(name)?;
        match self.labels.get(labels::NAMESPACE).zip(self.labels.get(labels::CLAIM)) {
            _ if !self.is_named_by_claim => Ok(plain),
            Some((namespace, claim)) => VolumeId::of_name(&format!("{namespace:.32}_{claim:.50}_{name}")),
            None => Err(Status::invalid_argument("directoryName needs a provisioner with --extra-create-metadata")),
        }
    }

    /// Sets the owner, mode and labels of a new volume. A copy keeps the owner and mode of its source.
    pub(super) fn apply(&self, volume: &OwnedFd, is_copy: bool) -> Result<(), Errno> {
        if !is_copy {
            rustix::fs::fchown(volume, self.owner, self.group)?;
            rustix::fs::fchmod(volume, self.mode.unwrap_or(Mode::from_raw_mode(0o755)))?;
        }
        self.labels.iter().try_for_each(|(label, value)| labels::set(volume, label, value))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> tonic::Result<Parameters> {
        Parameters::parse(&pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect())
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn only_an_octal_number_of_twelve_bits_is_a_mode(text in "[0178 x-]{0,6}") {
            let is_mode = !text.is_empty() && text.chars().all(|it| it.is_digit(8));
            prop_assert_eq!(parse(&[("mode", &text)]).is_ok(), is_mode && text.trim_start_matches('0').len() <= 4);
        }

        #[test]
        fn volumes_of_equal_claims_get_different_directories(namespace in "[a./]{1,63}", claim in "[a./-]{1,253}") {
            let [first, second] = ["csi.storage.k8s.io/pvc/namespace", "csi.storage.k8s.io/pvc/name"];
            let all = parse(&[("directoryName", "claim"), (first, &namespace), (second, &claim)]).unwrap();
            let [one, other] = [1, 2].map(|number| all.id_of(&format!("pvc-{number:036}")).unwrap().path());
            prop_assert!(one != other && one.parent() == other.parent());
        }
    }
}

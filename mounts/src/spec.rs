//! Resolves a path, `UUID=`, `LABEL=` or a similar tag to a device.

use std::path::{Path, PathBuf};

use block::probe::blkid;

use crate::error::LookupError;

/// For each tag: its prefix, the directory of udev's links, and its name in blkid.
const TAGS: [(&str, &str, &str); 4] = [
    ("UUID=", "/dev/disk/by-uuid", "UUID"),
    ("LABEL=", "/dev/disk/by-label", "LABEL"),
    ("PARTUUID=", "/dev/disk/by-partuuid", "PARTUUID"),
    ("PARTLABEL=", "/dev/disk/by-partlabel", "PARTLABEL"),
];

/// The absolute path of the device or image that `spec` names, without links.
///
/// # Errors
/// When there is no such device.
pub fn resolve(spec: &Path) -> Result<PathBuf, LookupError> {
    // The generator names a disk in that way, before any mount has made the link.
    let spec = &spec.strip_prefix(crate::fstab::DEVICES).map_or(spec.to_owned(), |name| Path::new("/dev").join(name));
    let missing = || LookupError::NoSuchVolume { spec: spec.display().to_string() };
    match spec.to_str().and_then(parse_tag) {
        Some((name, value, link)) => {
            std::fs::canonicalize(link).ok().or_else(|| ask_blkid(name, value)).ok_or_else(missing)
        }
        // The caller reports a bad path when it opens the device.
        None => std::fs::canonicalize(spec).or_else(|_| std::path::absolute(spec)).map_err(|_| missing()),
    }
}

/// The name of a tag in blkid, its value, and udev's link.
fn parse_tag(spec: &str) -> Option<(&'static str, &str, PathBuf)> {
    TAGS.iter().find_map(|(prefix, folder, name)| {
        let value = spec.strip_prefix(prefix)?.trim_matches(['"', '\'']);
        Some((*name, value, Path::new(folder).join(encoded(value))))
    })
}

/// The link that udev makes for a tag. `None` if `spec` is no tag.
pub(crate) fn link_of(spec: &str) -> Option<PathBuf> {
    parse_tag(spec).map(|(_, _, link)| link)
}

/// blkid reads the devices itself, so it also works without udev. Its best match can be the anchor of a mounted volume.
fn ask_blkid(name: &str, value: &str) -> Option<PathBuf> {
    let find = |flags: &[&str]| {
        let answer = blkid().args(flags).args(["-o", "device", "-t"]).arg(format!("{name}={value}")).output().ok()?;
        let text = String::from_utf8(answer.stdout).ok()?;
        let mut devices = text.lines().filter_map(|line| std::fs::canonicalize(line).ok()).peekable();
        devices.peek()?;
        Some(devices.find(|device| !is_anchor(device)))
    };
    find(&["-l"])?.or_else(|| find(&[])?)
}

/// Whether a device is as small as an anchor, which has one page of at most 128 sectors. No volume is.
fn is_anchor(device: &Path) -> bool {
    let size = Path::new("/sys/class/block").join(device.file_name().unwrap_or_default()).join("size");
    std::fs::read_to_string(size).is_ok_and(|sectors| sectors.trim().parse().is_ok_and(|it: u64| it <= 128))
}

/// Encodes a value as udev does in file names: each unsafe character becomes `\x` and two hexadecimal digits.
fn encoded(value: &str) -> String {
    let mut name = String::with_capacity(value.len());
    for c in value.chars() {
        if c.is_ascii_alphanumeric() || "#+-.:=@_".contains(c) || !c.is_ascii() {
            name.push(c);
        } else {
            name.push_str(&format!("\\x{:02x}", u32::from(c)));
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_encoded_as_udev_does() {
        assert_eq!(encoded("my data/1"), "my\\x20data\\x2f1");
        assert_eq!(encoded("plain-1.2_ä"), "plain-1.2_ä");
    }

    #[test]
    fn a_tag_may_be_quoted_as_systemd_allows() {
        for spec in ["LABEL=mydata", "LABEL=\"mydata\"", "LABEL='mydata'"] {
            assert_eq!(link_of(spec).unwrap(), Path::new("/dev/disk/by-label/mydata"));
        }
    }

    #[test]
    fn the_source_of_a_mount_unit_resolves_without_its_link() {
        assert_eq!(resolve(&crate::fstab::untied("/dev/null".as_ref()).unwrap()).unwrap(), Path::new("/dev/null"));
    }

    #[test]
    fn error_for_an_unknown_tag_quotes_the_tag() {
        let error = resolve(Path::new("UUID=00000000-dead-beef-0000-000000000000")).unwrap_err();
        assert!(error.to_string().starts_with("UUID=00000000-dead-beef-0000-000000000000: no such volume"));
    }

    #[test]
    fn a_path_becomes_absolute_even_if_nothing_is_there() {
        assert_eq!(resolve(Path::new("/nowhere/at/all")).unwrap(), Path::new("/nowhere/at/all"));
        assert!(resolve(Path::new("Cargo.toml")).unwrap().is_absolute());
    }
}

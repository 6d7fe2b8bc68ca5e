//! Identifies existing data on a disk, with blkid(8) and a table of the VM image formats, which blkid does not detect.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Output};

use rustix::fs::MemfdFlags;
use rustix::process::Resource;

use crate::device::{BlockDevice, DeviceError, IoBuf};
use crate::vhdx;

/// Bytes sampled at the start of a disk. The last signature there is the secondary LUKS2 header, at up to 4 MiB.
const HEAD_BYTES: u64 = 8 << 20;
/// Bytes at the end of a disk that can hold signatures. Firmware RAID metadata starts up to 1.6 MiB before the end.
pub const TAIL_BYTES: u64 = 2 << 20;
/// Largest sector size, in bytes.
const SECTOR_MAX_BYTES: u64 = 4096;
/// Size of an image footer, in bytes.
const FOOTER_BYTES: usize = 512;

/// Exit statuses of `blkid -p`.
const BLKID_NOT_FOUND: i32 = 2;
const BLKID_AMBIVALENT: i32 = 8;

/// Name, offset from the start of the file, magic bytes.
const IMAGE_HEADERS: &[(&str, usize, &[u8])] = &[
    ("a qcow image", 0, b"QFI\xfb\0\0\0\x01"),
    ("a qcow2 image", 0, b"QFI\xfb"),
    ("a QED image", 0, b"QED\0"),
    ("a VMDK image", 0, b"KDMV"),
    ("a VMDK image", 0, b"COWD"),
    ("a VMDK image", 0, b"\xbe\xba\xfe\xca\0\0\0\0"),
    ("a VMDK descriptor", 0, b"# Disk DescriptorFile"),
    ("a VDI image", 64, b"\x7f\x10\xda\xbe"),
    ("a VHD image", 0, b"conectix"),
    ("a VHDX image", 0, &vhdx::SIGNATURE),
    ("a Parallels image", 0, b"WithoutFreeSpace"),
    ("a Parallels image", 0, b"WithouFreSpacExt"),
    ("a Bochs image", 0, b"Bochs Virtual HD Image"),
    ("a cloop image", 0, b"#!/bin/sh\n#V2.0 Format"),
    ("a Proxmox VMA backup", 0, b"VMA\0"),
];
/// Name and magic bytes at the start of the footer.
const IMAGE_FOOTERS: &[(&str, &[u8])] = &[("a VHD image", b"conectix"), ("a DMG image", b"koly")];

/// The result of probing a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// No signature.
    Nothing,
    /// A VM image. The text follows "contains" in a message.
    Image(&'static str),
    /// A signature that blkid recognises. The text follows "contains" in a message.
    Known(String),
    /// blkid is missing or failed, and the start or the end of the disk is not all zeroes.
    Unidentified,
}

impl Content {
    /// A phrase to follow "contains" in a message; `None` for [`Content::Nothing`].
    #[must_use]
    pub fn description(&self) -> Option<&str> {
        match self {
            Self::Nothing => None,
            Self::Image(name) => Some(name),
            Self::Known(name) => Some(name),
            Self::Unidentified => Some("data that cannot be identified without a working blkid from util-linux"),
        }
    }
}

/// blkid(8), also searched for in the sbin directories.
#[must_use]
pub fn blkid() -> Command {
    let mut command = Command::new("blkid");
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".to_owned());
    command.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    command
}

/// Identifies the content of `device`, which was opened from `path`. For a VHDX file this is the content of the virtual
/// disk. Blocks the calling thread while blkid runs.
///
/// # Errors
/// Read errors of the device.
pub async fn content(path: &Path, device: &dyn BlockDevice) -> Result<Content, DeviceError> {
    let sample = DiskSample::read(device).await?;
    if let Some(name) = image_format(&sample.head, &sample.tail) {
        return Ok(Content::Image(name));
    }
    let output = if vhdx::is_vhdx(path) {
        sample.to_sparse_file().and_then(run_blkid)
    } else {
        File::open(path).and_then(run_blkid)
    };
    let fallback = || if sample.is_blank() { Content::Nothing } else { Content::Unidentified };
    Ok(output.ok().as_ref().and_then(parse_blkid).unwrap_or_else(fallback))
}

/// Whether the start and the end of `device`, where signatures can be, are all zeroes.
///
/// # Errors
/// Read errors of the device.
pub async fn is_blank(device: &dyn BlockDevice) -> Result<bool, DeviceError> {
    Ok(DiskSample::read(device).await?.is_blank())
}

fn image_format(head: &[u8], tail: &[u8]) -> Option<&'static str> {
    let header =
        IMAGE_HEADERS.iter().find(|(_, at, magic)| head.get(*at..).is_some_and(|rest| rest.starts_with(magic)));
    header.map(|(name, ..)| *name).or_else(|| {
        let footer = tail.last_chunk::<FOOTER_BYTES>()?;
        IMAGE_FOOTERS.iter().find(|(_, magic)| footer.starts_with(magic)).map(|(name, _)| *name)
    })
}

fn run_blkid(file: File) -> io::Result<Output> {
    // blkid silently reports "nothing found" for a path that it cannot open, so check first that /proc works.
    File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    blkid().args(["-p", "-o", "export", "/proc/self/fd/0"]).stdin(file).output()
}

/// `None` if blkid gave no usable output. BusyBox's blkid, for example, ignores the options and always succeeds.
fn parse_blkid(output: &Output) -> Option<Content> {
    let text = String::from_utf8_lossy(&output.stdout);
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    match output.status.code()? {
        0 => match (value("TYPE"), value("PTTYPE")) {
            (Some(name), _) => Some(Content::Known(name.to_owned())),
            (None, Some(name)) => Some(Content::Known(format!("a partition table of type {name}"))),
            // An empty partition: blkid reports only its entry in the partition table.
            (None, None) => value("DEVNAME").map(|_| Content::Nothing),
        },
        // Some versions have the same status for errors.
        BLKID_NOT_FOUND if output.stderr.is_empty() => Some(Content::Nothing),
        BLKID_AMBIVALENT => Some(Content::Known("several conflicting signatures".to_owned())),
        _ => None,
    }
}

/// The start and the end of a disk. They overlap on a small one.
struct DiskSample {
    head: IoBuf,
    tail: IoBuf,
    tail_offset_bytes: u64,
}

impl DiskSample {
    async fn read(device: &dyn BlockDevice) -> Result<Self, DeviceError> {
        let size_bytes = device.geometry().size_bytes;
        let read = |offset, len: u64| device.read(offset, IoBuf::zeroed(usize::try_from(len).unwrap_or(0)));
        let tail_offset_bytes = size_bytes.saturating_sub(TAIL_BYTES) / SECTOR_MAX_BYTES * SECTOR_MAX_BYTES;
        let head = read(0, HEAD_BYTES.min(size_bytes)).await?;
        let tail = read(tail_offset_bytes, size_bytes - tail_offset_bytes).await?;
        Ok(Self { head, tail, tail_offset_bytes })
    }

    fn is_blank(&self) -> bool {
        self.head.iter().chain(self.tail.iter()).all(|byte| *byte == 0)
    }

    /// An in-memory file of the disk's size, with a hole between the two parts.
    fn to_sparse_file(&self) -> io::Result<File> {
        let size_bytes = self.tail_offset_bytes + self.tail.len() as u64;
        // Exceeding the limit would raise SIGXFSZ.
        if rustix::process::getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < size_bytes) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = File::from(rustix::fs::memfd_create("lunfs-probe", MemfdFlags::CLOEXEC)?);
        file.write_all_at(&self.head, 0)?;
        file.write_all_at(&self.tail, self.tail_offset_bytes)?;
        Ok(file)
    }
}

//! Recognises a file that is not a disk image, such as an archive that was named by mistake.

use std::fs::File;
use std::io::Read;
use std::path::Path;

const SAMPLE_BYTES: u64 = 4096;

/// Name, offset and magic bytes of formats that blkid(8) does not know.
const FORMATS: &[(&str, usize, &[u8])] = &[
    ("a tar archive", 257, b"ustar"),
    ("a cpio archive", 0, b"07070"),
    ("a zip archive", 0, b"PK\x03\x04"),
    ("a 7z archive", 0, b"7z\xbc\xaf"),
    ("gzip data", 0, b"\x1f\x8b\x08"),
    ("bzip2 data", 4, b"1AY&SY"),
    ("xz data", 0, b"\xfd7zXZ"),
    ("zstd data", 0, b"\x28\xb5\x2f\xfd"),
    ("an SQLite database", 0, b"SQLite format 3"),
    ("a program or core dump", 0, b"\x7fELF"),
    ("a PDF document", 0, b"%PDF-"),
    ("a media file", 4, b"ftyp"),
];

/// The format of a regular file, as a phrase to follow "contains".
pub(super) fn content(path: &Path) -> Option<&'static str> {
    let mut head = Vec::new();
    File::open(Some(path).filter(|path| path.is_file())?).ok()?.take(SAMPLE_BYTES).read_to_end(&mut head).ok()?;
    let known = FORMATS.iter().find(|(_, at, magic)| head.get(*at..).is_some_and(|rest| rest.starts_with(magic)));
    known.map(|(name, ..)| *name)
}

//! Compares the output of stat, lsattr and getfattr on a mount with the on-disk fields that `gfs2_edit` prints: modes,
//! owners, times, sizes, flags, extended attributes and ACLs. The suite `quotas` covers the quota file.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use lunfs_tests::command::{bash, run};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Volume, assert_fsck_clean};
use lunfs_tests::watchdog::Watchdog;

/// Creates an inode of each type, with each kind of metadata. No inode has two extended attributes, because `gfs2_edit`
/// prints only the first of a block, even on volumes that the kernel wrote.
const MAKE: &str = include_str!("gfs2_edit/make.sh");

/// Each letter of lsattr, with its GFS2 dinode flag for a file and for a directory. On a directory, `j` is the flag
/// that new files inherit.
const FLAGS: [(char, u64, u64); 6] = [
    ('j', 0x1, 0x8000_0000),
    ('i', 0x20, 0x20),
    ('a', 0x40, 0x40),
    ('A', 0x80, 0x80),
    ('S', 0x100, 0x100),
    ('T', 0, 0x400),
];
/// The flags for a hashed directory and for indirect attribute blocks. lsattr shows the first as `I`.
const LAYOUT_FLAGS: u64 = 0x2 | 0x8;

/// Parses lines of the form `  name   decimal   0xhex` into numbers by name.
fn fields(text: &str) -> BTreeMap<&str, u64> {
    let field = |line| {
        let (name, rest) = str::trim(line).split_once(' ')?;
        let rest = rest.trim();
        let number = match rest.rsplit_once("0x") {
            Some((_, hex)) => u64::from_str_radix(hex.trim_end_matches("(hex)"), 16),
            None => u64::from_str_radix(rest.strip_suffix("(decimal)")?, 8),
        };
        Some((name, number.ok()?))
    };
    text.lines().filter_map(field).collect()
}

#[track_caller]
fn print(volume: &Volume, block: u64) -> String {
    run("gfs2_edit", ["-p".as_ref(), block.to_string().as_ref(), volume.image().as_os_str()]).ok().stdout
}

/// Groups the output lines of getfattr by file name.
fn by_name(output: &str) -> BTreeMap<String, Vec<String>> {
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut name = String::new();
    for line in output.lines() {
        match line.strip_prefix("# file: ") {
            Some(path) => name = path.replace("\\040", " "),
            None if line.is_empty() || line.starts_with('#') => {}
            None => found.entry(name.clone()).or_default().push(line.to_owned()),
        }
    }
    found
}

struct FileReport {
    path: String,
    stat: std::fs::Metadata,
    letters: String,
    /// The name of the extended attribute, and the length of its value.
    attribute: Option<(String, usize)>,
}

/// Collects the output of stat, lsattr and getfattr for the files below `dir`.
#[track_caller]
fn report_files(dir: &Path) -> Vec<FileReport> {
    let letters = bash("cd \"$1\"; lsattr -R -a . 2>/dev/null || true", [dir]).ok().stdout;
    let letters: BTreeMap<&str, &str> =
        letters.lines().filter_map(|line| line.split_once(' ')).map(|(letters, path)| (path.trim(), letters)).collect();
    let attributes = bash("cd \"$1\"; getfattr -h -R -d -m - -e hex .", [dir]).ok().stdout;
    let attributes = by_name(&attributes);
    let paths = bash("cd \"$1\"; find . -not -path './dir/a/*'", [dir]).ok().stdout;
    let shown = paths.lines().map(|path| {
        let attributes = attributes.get(path.strip_prefix("./").unwrap_or(path));
        let attribute = attributes.map(|lines| {
            let [line] = &lines[..] else { panic!("{path} has more than one attribute: {lines:?}") };
            let (name, hex) = line.split_once("=0x").unwrap_or((line, ""));
            (name.to_owned(), hex.len() / 2)
        });
        FileReport {
            path: path.to_owned(),
            stat: dir.join(path).symlink_metadata().unwrap(),
            letters: letters.get(path).map_or_else(String::new, |letters| letters.replace('-', "")),
            attribute,
        }
    });
    shown.collect()
}

#[track_caller]
fn compare_inode(volume: &Volume, report: &FileReport) {
    let printed = print(volume, report.stat.ino());
    let fields = fields(&printed);
    let path = &report.path;
    let stat = &report.stat;
    let same = |name: &str, wanted: u64| assert_eq!(fields.get(name), Some(&wanted), "{path}: {name}\n{printed}");
    same("no_addr", stat.ino());
    same("di_mode", u64::from(stat.mode()));
    same("di_uid", u64::from(stat.uid()));
    same("di_gid", u64::from(stat.gid()));
    same("di_nlink", stat.nlink());
    same("di_size", stat.size());
    same("di_blocks", stat.blocks() / 8);
    same("di_atime", stat.atime().cast_unsigned());
    same("di_mtime", stat.mtime().cast_unsigned());
    same("di_ctime", stat.ctime().cast_unsigned());
    same("di_major", rustix::fs::major(stat.rdev()).into());
    same("di_minor", rustix::fs::minor(stat.rdev()).into());
    let directory = stat.file_type().is_dir();
    // lsattr cannot open other file types.
    if directory || stat.file_type().is_file() {
        let mut wanted = 0;
        for letter in report.letters.chars().filter(|letter| *letter != 'I') {
            let known = FLAGS.iter().find(|(known, ..)| *known == letter);
            let (_, of_file, of_directory) = known.unwrap_or_else(|| panic!("{path}: lsattr shows {letter}"));
            wanted |= if directory { of_directory } else { of_file };
        }
        let directory_is_journaled = if directory { 0x1 } else { 0 };
        assert_eq!(fields["di_flags"] & !LAYOUT_FLAGS & !directory_is_journaled, wanted, "{path}: di_flags\n{printed}");
        assert_eq!(report.letters.contains('I'), fields["di_flags"] & 0x2 != 0, "{path}: a large directory\n{printed}");
    }
    let Some((name, len)) = &report.attribute else {
        return assert_eq!(fields["di_eattr"], 0, "{path} has no attributes");
    };
    let types = [(".", 0), ("user.", 1), ("system.", 2), ("security.", 3), ("trusted.", 4)];
    let (prefix, number) = types.iter().find(|(prefix, _)| name.starts_with(prefix)).unwrap();
    let attribute = print(volume, fields["di_eattr"]);
    let of_attribute = self::fields(&attribute);
    let printed_name = attribute.lines().find_map(|line| line.trim().strip_prefix("name ")).unwrap().trim();
    assert_eq!(printed_name, name.strip_prefix(prefix).unwrap(), "{path}\n{attribute}");
    assert_eq!(of_attribute["ea_data_len"], *len as u64, "{path}: {name}\n{attribute}");
    assert_eq!(of_attribute["ea_type"], *number, "{path}: {name}\n{attribute}");
    // Values of up to 4096 - 24 - 16 - 8 bytes are in the block, others in blocks of their own.
    let own_blocks = if *len > 4000 { len.div_ceil(4096 - 24) as u64 } else { 0 };
    assert_eq!(of_attribute["ea_num_ptrs"], own_blocks, "{path}: {name}\n{attribute}");
}

#[test]
fn gfs2_edit_agrees_with_stat_lsattr_and_getfattr() {
    need::root_and_fuse();
    need::tools(&[
        "fsck.gfs2",
        "gfs2_edit",
        "chattr",
        "lsattr",
        "getfattr",
        "setfattr",
        "getfacl",
        "setfacl",
        "setcap",
        "python3",
    ]);
    let _watchdog = Watchdog::minutes("gfs2_edit_agrees_with_stat_lsattr_and_getfattr", 10);
    let scratch = Scratch::new("gfs2-edit");
    let volume = Volume::make(scratch.path("volume.img"), "200M", &["-j", "1", "-J", "8M"]);
    let dir = scratch.path("mnt");
    let mount = Mount::foreground(&volume, &dir, "single,noatime");
    bash(MAKE, [mount.dir()]).ok();
    mount.umount();
    // A new read-only mount shows the stored state, and changes nothing.
    let mount = Mount::foreground(&volume, &dir, "single,ro,noatime");
    let all = report_files(mount.dir());
    mount.umount();
    assert_fsck_clean(volume.image());
    assert!(all.len() >= 29 && all.iter().filter(|shown| shown.attribute.is_some()).count() >= 8, "{}", all.len());
    for flag in ["i", "a", "A", "S", "j", "T", "I"] {
        assert!(all.iter().any(|shown| shown.letters.contains(flag)), "lsattr shows no {flag}");
    }
    all.iter().for_each(|shown| compare_inode(&volume, shown));
}

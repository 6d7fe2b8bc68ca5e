//! ext4 as the reference implementation: a test makes the same calls on both filesystems and compares the results.

use std::path::{Path, PathBuf};

use crate::command::bash;
use crate::scratch::{Guard, Leftover, Scratch};

/// A mounted ext4 filesystem, which is unmounted on drop.
pub struct Ext4 {
    dir: PathBuf,
    _guard: Guard,
}

impl Ext4 {
    /// Creates and mounts one of 200 MiB, below `scratch`.
    #[must_use]
    pub fn new(scratch: &Scratch) -> Self {
        Self::of_size(scratch, "200M")
    }

    /// The same with a size in the syntax of truncate(1).
    #[must_use]
    pub fn of_size(scratch: &Scratch, size: &str) -> Self {
        let (image, dir) = (scratch.path("ext4.img"), scratch.path("ext4"));
        std::fs::create_dir(&dir).unwrap();
        let guard = Guard::new(Leftover::Mount(dir.clone()));
        bash(
            "truncate -s \"$3\" \"$1\"; mkfs.ext4 -q -F \"$1\"; mount -o loop,acl,user_xattr \"$1\" \"$2\"",
            [image.as_os_str(), dir.as_os_str(), size.as_ref()],
        )
        .ok();
        Self { dir, _guard: guard }
    }

    /// The mount point.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Asserts that two outputs are equal, and shows the first line that differs.
#[track_caller]
pub fn assert_same_lines(what: &str, left: &str, right: &str) {
    let (left, right): (Vec<&str>, Vec<&str>) = (left.lines().collect(), right.lines().collect());
    let Some(number) = (0..left.len().max(right.len())).find(|at| left.get(*at) != right.get(*at)) else { return };
    let before = left[number.saturating_sub(12)..number].join("\n");
    panic!("{what}: line {number}, after\n{before}\nis\n{:?}\nand\n{:?}", left.get(number), right.get(number));
}

/// Runs a script in a new directory on both filesystems, asserts that the outputs are equal, and returns the output.
#[track_caller]
pub fn same_on_ext4(name: &str, lunfs: &Path, ext4: &Path, script: &str, args: &[&Path]) -> String {
    let outputs: Vec<String> = [lunfs, ext4]
        .into_iter()
        .map(|base| {
            let dir = base.join(name);
            std::fs::create_dir(&dir).unwrap();
            std::os::unix::fs::chown(&dir, Some(0), Some(0)).unwrap();
            // Use only programs that an unprivileged user can run too.
            let line = format!("export PATH=/usr/sbin:/usr/bin:/sbin:/bin; cd \"$1\"; shift; {script}");
            bash(&line, [dir.as_path()].into_iter().chain(args.iter().copied())).ok().text()
        })
        .collect();
    assert_same_lines(&format!("{name} on lunfs, and on ext4"), &outputs[0], &outputs[1]);
    outputs[0].clone()
}

//! Creates volumes with mkfs, and checks them with fsck.

use std::ffi::OsString;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use fs_core::format::superblock::{self, Superblock};

use crate::command::{Outcome, run};
use crate::need;
use crate::scratch::{Scratch, remember};

/// Which filesystem is under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// lunfs.
    Lunfs,
    /// The kernel's ext4 on a loop device, which validates the tests themselves (`LUNFS_TEST_FS=ext4`). A kill is its
    /// shutdown ioctl without a flush of the log.
    Ext4,
}

/// The filesystem that this run tests.
#[must_use]
pub fn kind() -> Kind {
    match std::env::var("LUNFS_TEST_FS").as_deref() {
        Ok("ext4") => Kind::Ext4,
        Ok("lunfs") | Err(_) => Kind::Lunfs,
        Ok(other) => panic!("LUNFS_TEST_FS is lunfs or ext4, not {other}"),
    }
}

/// Whether tests must ignore this name at the top of a volume: `lost+found` on ext4.
#[must_use]
pub fn is_foreign(name: &std::ffi::OsStr) -> bool {
    kind() == Kind::Ext4 && name == "lost+found"
}

/// A path that runs `lunfs` under the name `name`: a link in a directory beside the binary.
#[must_use]
pub fn binary_named(name: &str) -> PathBuf {
    static LINKS: OnceLock<PathBuf> = OnceLock::new();
    let links = LINKS.get_or_init(|| {
        let binary = need::lunfs();
        let folder = binary.with_extension("names");
        std::fs::create_dir_all(&folder).unwrap();
        for name in ["lunfs", "mkfs.lunfs", "mount.lunfs", "umount.lunfs", "fsck.lunfs"] {
            let link = folder.join(name);
            if std::fs::read_link(&link).is_ok_and(|target| target == binary) {
                continue;
            }
            // Replaced atomically: other test processes use the same folder.
            let new = folder.join(format!("{name}.{}", std::process::id()));
            symlink(binary, &new).unwrap_or_else(|error| panic!("cannot make {}: {error}", new.display()));
            std::fs::rename(&new, &link).unwrap();
        }
        folder
    });
    links.join(name)
}

/// An image with a filesystem in it.
#[derive(Debug, Clone)]
pub struct Volume {
    kind: Kind,
    image: PathBuf,
}

impl Volume {
    /// Creates a volume of `size`, in the syntax of mkfs ("512M"). `extra` are further arguments for mkfs.lunfs.
    #[track_caller]
    pub fn make(image: PathBuf, size: &str, extra: &[&str]) -> Self {
        let kind = kind();
        match kind {
            // All suites can also run on volumes of mkfs.gfs2.
            Kind::Lunfs if std::env::var_os("LUNFS_TEST_MKFS").is_some_and(|maker| maker == "gfs2") => {
                make_by_gfs2(&image, size, extra);
            }
            Kind::Lunfs => {
                let mut args: Vec<OsString> = vec!["-q".into()];
                args.extend(extra.iter().map(OsString::from));
                args.push(image.clone().into());
                args.push(size.into());
                run(binary_named("mkfs.lunfs"), args).ok();
            }
            Kind::Ext4 => {
                run("truncate", [OsString::from("-s"), size.into(), image.clone().into()]).ok();
                run("mkfs.ext4", ["-q".into(), "-F".into(), image.clone().into_os_string()]).ok();
            }
        }
        Self { kind, image }
    }

    /// An existing image: one that another tool has made, or a copy.
    #[must_use]
    pub fn existing(image: PathBuf) -> Self {
        Self { kind: kind(), image }
    }

    /// The type of the filesystem.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// The path of its image.
    #[must_use]
    pub fn image(&self) -> &Path {
        &self.image
    }

    /// Another volume with the same bytes, holes included.
    #[track_caller]
    #[must_use]
    pub fn copy(&self, image: PathBuf) -> Self {
        run("cp", [OsString::from("--sparse=always"), self.image.clone().into(), image.clone().into()]).ok();
        Self { kind: self.kind, image }
    }

    /// Asserts that fsck.gfs2, or e2fsck, finds nothing: status 0, no complaint, no journal to replay.
    #[track_caller]
    pub fn assert_clean(&self) {
        match self.kind {
            Kind::Lunfs => assert_fsck_clean(&self.image),
            Kind::Ext4 => drop(run("e2fsck", ["-fn".as_ref(), self.image.as_os_str()]).ok()),
        }
    }

    /// Asserts that neither that fsck nor the checker of lunfs finds anything.
    #[track_caller]
    pub fn assert_consistent(&self) {
        self.assert_clean();
        if self.kind == Kind::Lunfs {
            run(binary_named("lunfs"), ["debug".as_ref(), self.image.as_os_str(), "check".as_ref()]).ok();
        }
    }

    /// Has fsck.gfs2, or e2fsck, replay the journal and repair the volume. For lunfs, it first clears the in-use mark,
    /// and asserts that the volume is clean afterwards.
    #[track_caller]
    pub fn repair(&self) -> Outcome {
        match self.kind {
            Kind::Lunfs => {
                clear_mark(&[&self.image]);
                let run_fsck = || run("fsck.gfs2", ["-y".as_ref(), self.image.as_os_str()]).status_is(&[0, 1]);
                let outcome = run_fsck();
                // fsck.gfs2 frees orphans after it has counted, so its first pass leaves wrong totals in the statfs
                // file.
                run_fsck();
                assert_fsck_clean(&self.image);
                outcome
            }
            Kind::Ext4 => run("e2fsck", ["-fyE".as_ref(), "no_optimize_extents".as_ref(), self.image.as_os_str()])
                .status_is(&[0, 1]),
        }
    }
}

/// Creates a volume with `mkfs.gfs2`.
#[track_caller]
pub fn make_by_gfs2(image: &Path, size: &str, extra: &[&str]) {
    run("truncate", ["-s".as_ref(), size.as_ref(), image.as_os_str()]).ok();
    // mkfs.gfs2 takes journal sizes in MiB, without a suffix.
    let extra = extra.iter().map(|word| word.trim_end_matches('M'));
    let args = ["-q", "-O", "-p", "lock_nolock"].into_iter().chain(extra).map(std::ffi::OsStr::new);
    run("mkfs.gfs2", args.chain([image.as_os_str()])).ok();
}

/// Whether a raw image has the in-use mark, which GFS2's tools refuse.
#[must_use]
pub fn is_in_use(image: &Path) -> bool {
    let mut bytes = [0; superblock::SIZE_BYTES];
    let read = std::fs::File::open(image).and_then(|file| file.read_exact_at(&mut bytes, superblock::OFFSET_BYTES));
    read.is_ok() && Superblock::parse(&bytes).is_ok_and(|found| found.is_in_use)
}

#[track_caller]
fn clear_mark(arguments: &[&Path]) {
    run(need::repository().join("tests/clear-mark"), arguments).ok();
}

/// Runs `fsck.gfs2 -n`. It gets a copy without the in-use mark of a volume that has crashed or was frozen.
#[track_caller]
pub fn fsck_gfs2(image: &Path) -> Outcome {
    if !is_in_use(image) {
        return run("fsck.gfs2", ["-n".as_ref(), image.as_os_str()]);
    }
    let scratch = Scratch::new("unmarked");
    let copy = scratch.path("copy.img");
    clear_mark(&[image, &copy]);
    run("fsck.gfs2", ["-n".as_ref(), copy.as_os_str()])
}

/// Asserts that [`fsck_gfs2`] finds nothing in an image.
#[track_caller]
pub fn assert_fsck_clean(image: &Path) {
    let outcome = fsck_gfs2(image);
    // All its complaints go to standard error, "Journal … is dirty" among them.
    assert!(
        outcome.status == 0 && outcome.stderr.trim().is_empty(),
        "fsck.gfs2 -n {} is not clean: status {}\n{}\n{}",
        image.display(),
        outcome.status,
        head(&outcome.stderr),
        head(&outcome.stdout),
    );
}

/// The first lines: with fsck, later complaints mostly follow from earlier ones.
fn head(text: &str) -> String {
    text.lines().take(40).collect::<Vec<_>>().join("\n")
}

/// A loop device over a file, which is detached on drop.
pub struct LoopDevice {
    path: String,
}

impl LoopDevice {
    /// Attaches `image`; `extra` are arguments of losetup.
    #[track_caller]
    #[must_use]
    pub fn attach(image: &Path, extra: &[&str]) -> Self {
        let mut args: Vec<OsString> = vec!["--find".into(), "--show".into()];
        args.extend(extra.iter().map(OsString::from));
        args.push(image.into());
        let path = run("losetup", args).ok().stdout.trim().to_owned();
        remember(crate::scratch::Leftover::Loop(path.clone()));
        // A loop device stays read-only if an earlier user has set it so.
        if !extra.contains(&"--read-only") {
            run("blockdev", ["--setrw", &path]).ok();
        }
        Self { path }
    }

    /// The device.
    #[must_use]
    pub fn path(&self) -> &Path {
        Path::new(&self.path)
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        crate::scratch::undo(&crate::scratch::Leftover::Loop(self.path.clone()));
    }
}

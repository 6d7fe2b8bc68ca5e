//! `--dir`: directory quotas, on a mounted volume or on a device.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, bail};
use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::quota::SetQuota;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::FileKind;
use fuse::quota::directory::{self, DirectoryQuota};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::amount;
use super::source::{self, Source};
use crate::output::{Explained, Printer, escape, human_bytes};

/// Opens `path`, which is either an absolute path on the same mount as `spec` or a path below `spec`.
fn open(spec: &Path, path: &Path) -> anyhow::Result<File> {
    let device = spec.metadata()?.dev();
    let is_on_mount = |path: &Path| path.metadata().is_ok_and(|found| found.dev() == device);
    let is_complete = path.is_absolute() && path.ancestors().any(is_on_mount);
    let path = if is_complete { path.to_owned() } else { below(spec, path, device)? };
    let opened = rustix::fs::open(&path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let dir = File::from(opened.with_context(|| format!("cannot open directory {}", shown(&path)))?);
    if dir.metadata()?.dev() != device {
        bail!("{} is not on this volume", shown(&path));
    }
    Ok(dir)
}

/// `path` below `spec`, which is on the mount `device`. Fails if the operator may have meant another directory there:
/// the one below the working directory or, for an absolute path, below the mount point.
fn below(spec: &Path, path: &Path, device: u64) -> anyhow::Result<PathBuf> {
    let inode = |path: &Path| path.metadata().ok().filter(|found| found.dev() == device).map(|found| found.ino());
    let relative = path.strip_prefix("/").unwrap_or(path);
    let meant = spec.join(relative);
    let base = match path.is_absolute() {
        true => spec.canonicalize()?.ancestors().take_while(|it| inode(it).is_some()).last().map(Path::to_owned),
        false => std::env::current_dir().ok(),
    };
    let Some(base) = base.filter(|base| inode(base) != inode(spec)) else { return Ok(meant) };
    let other = base.join(relative);
    let starts_here = path.starts_with(".") || path.starts_with("..");
    if inode(&other) != inode(&meant) && (inode(&other).is_some() || starts_here && inode(&base).is_some()) {
        let [meant, other] = [meant, other].map(|path| shown(&path.components().collect::<PathBuf>()));
        bail!("--dir {} could mean {meant} or {other}; give the absolute path", shown(path));
    }
    Ok(meant)
}

/// Follows no symbolic link.
async fn look_up(fs: &Fs, path: &Path) -> Result<InodeNo, FsError> {
    let mut ino = fs.root();
    for name in path.components().filter(|name| *name != Component::RootDir) {
        let found = fs.lookup(ino, name.as_os_str().as_bytes()).await?;
        if found.kind != FileKind::Directory {
            return Err(FsError::NotDirectory);
        }
        ino = found.ino;
    }
    Ok(ino)
}

fn shown(path: &Path) -> String {
    escape(path.as_os_str().as_bytes())
}

fn explain(error: io::Error) -> anyhow::Error {
    match Errno::from_io_error(&error) {
        None => error.into(),
        Some(Errno::NOTTY) => anyhow::anyhow!("the mount's daemon is too old for directory quotas; run lunfs restart"),
        Some(_) => source::explain(error),
    }
}

fn find(source: &Source, path: &Path) -> anyhow::Result<Option<DirectoryQuota>> {
    match source {
        Source::Mount { directory: spec, .. } => directory::get(open(spec, path)?.as_fd()).map_err(explain),
        Source::Device { volume, block_bytes } => {
            let found = volume.run(async |fs| {
                let ino = look_up(fs, path).await?;
                Ok(fs.directory_quota(ino).await?.filter(|quota| quota.top == ino))
            });
            Ok(found.with_context(|| shown(path))?.map(|quota| DirectoryQuota::of(&quota, *block_bytes)))
        }
    }
}

/// As [`with_paths`], with the paths escaped.
pub(super) fn list(source: &Source) -> anyhow::Result<Vec<(DirectoryQuota, String)>> {
    Ok(with_paths(source)?.into_iter().map(|(quota, path)| (quota, shown(&path))).collect())
}

/// All directory quotas with their paths in the volume, by path.
pub(super) fn with_paths(source: &Source) -> anyhow::Result<Vec<(DirectoryQuota, PathBuf)>> {
    let next = |from| match source {
        Source::Mount { directory: spec, .. } => match directory::next(File::open(spec)?.as_fd(), from) {
            // An older daemon has none, and users see only their own quotas.
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOTTY | Errno::PERM)) => Ok(None),
            found => found.map_err(explain),
        },
        Source::Device { volume, block_bytes } => Ok(volume
            .run(async |fs| fs.next_directory_quota(from).await)?
            .map(|(quota, path)| (DirectoryQuota::of(&quota, *block_bytes), PathBuf::from(OsString::from_vec(path))))),
    };
    let mut all = Vec::new();
    let mut from = 0;
    while let Some((quota, path)) = next(from)? {
        from = quota.id + 1;
        all.push((quota, path));
    }
    all.sort_by(|a, b| a.1.cmp(&b.1));
    Ok(all)
}

pub(super) fn get<W: Write>(source: &Source, path: &Path, out: &mut Printer<W>) -> anyhow::Result<()> {
    let Some(quota) = find(source, path)? else {
        bail!("no quota is set on directory {}; 'report --dir' lists those that have one", shown(path));
    };
    show(source, path, Some(quota), out)
}

pub(super) fn set<W: Write>(
    source: &Source,
    path: &Path,
    change: &SetQuota,
    out: &mut Printer<W>,
) -> anyhow::Result<()> {
    let done = match source {
        Source::Mount { directory: spec, block_bytes, .. } => {
            let bytes = |blocks: Option<u64>| blocks.map(|blocks| blocks.saturating_mul(*block_bytes));
            let dir = open(spec, path)?;
            directory::change(dir.as_fd(), bytes(change.limit_blocks), bytes(change.warn_blocks)).map_err(explain)
        }
        Source::Device { volume, .. } => {
            volume.run(async |fs| fs.set_directory_quota(look_up(fs, path).await?, change).await).map_err(Into::into)
        }
    };
    done.with_context(|| format!("cannot set the quota of {}", shown(path)))?;
    let quota = find(source, path)?;
    if quota.is_some_and(|quota| quota.used_bytes >= quota.limit_bytes) {
        eprintln!("lunfs quota: warning: the directory has reached this limit, so nothing can be added to it");
    }
    show(source, path, quota, out)
}

fn amounts(quota: Option<DirectoryQuota>, block_bytes: u64) -> [Explained<u64>; 3] {
    let (used, limit, warn) = quota.map_or((0, 0, 0), |it| (it.used_bytes, it.limit_bytes, it.warn_bytes));
    [(used, "nothing"), (limit, "none"), (warn, "never")]
        .map(|(bytes, zero)| amount(bytes / block_bytes, block_bytes, zero))
}

fn show<W: Write>(
    source: &Source,
    path: &Path,
    quota: Option<DirectoryQuota>,
    out: &mut Printer<W>,
) -> anyhow::Result<()> {
    let [used, limit, warn] = amounts(quota, source.block_bytes());
    out.field("block_size", Explained(source.block_bytes(), human_bytes(source.block_bytes())))?;
    out.field("kind", "dir")?;
    out.field_if("id", quota.map(|quota| quota.id))?;
    out.field("path", shown(path))?;
    out.field_if("used_blocks", quota.map(|_| used))?;
    out.field("limit_blocks", limit)?;
    out.field("warn_blocks", warn)?;
    Ok(out.field_if("counted", quota.map(|quota| quota.is_counted))?)
}

/// A table of its own, so that scripts find only users and groups in `quotas`.
pub(super) fn report<W: Write>(source: &Source, is_requested: bool, out: &mut Printer<W>) -> anyhow::Result<()> {
    if is_requested && source.mode().is_some() && !rustix::process::geteuid().is_root() {
        bail!("permission denied: only root can list directory quotas; use get --dir PATH");
    }
    let all = list(source)?;
    if all.is_empty() && !is_requested {
        return Ok(());
    }
    let columns =
        [("id", 10), ("used_blocks", 20), ("limit_blocks", 20), ("warn_blocks", 20), ("counted", 7), ("path", 0)];
    out.table("directories", &columns)?;
    for (quota, path) in all {
        let [used, limit, warn] = amounts(Some(quota), source.block_bytes());
        out.row(&[&quota.id, &used, &limit, &warn, &quota.is_counted, &path])?;
    }
    Ok(out.end()?)
}

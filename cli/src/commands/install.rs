//! `lunfs install`: installs the executable, its helper links, the systemd generator and units, manual pages and
//! shell completions.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;
use clap_complete::Shell;

use super::{COMMANDS, Run, completion, fsck, man};

/// Where mount(8), umount(8), mkfs(8) and fsck(8) look for their helpers, whatever the prefix is.
const LINKS_IN: &str = "/sbin";

/// Install lunfs and its helper links, so that mount -t lunfs and fstab entries work
#[derive(Debug, Args)]
pub(crate) struct Install {
    /// Install the executable as PREFIX/sbin/lunfs
    #[arg(long, default_value = "/usr/local")]
    prefix: PathBuf,
    /// Install under this directory instead of / (for packaging)
    #[arg(long, value_name = "DIR", default_value = "/")]
    destdir: PathBuf,
    /// Remove the installed files
    #[arg(long)]
    uninstall: bool,
}

impl Run for Install {
    fn run(self) -> Result<ExitCode> {
        if self.uninstall { uninstall(&self) } else { install(&self) }.map(|()| ExitCode::SUCCESS)
    }
}

/// The paths of an installation, as the installed system sees them. `written` maps them into `destdir`.
struct Layout {
    /// The path of the executable, to which the links point.
    program: PathBuf,
    destdir: PathBuf,
    prefix: PathBuf,
}

impl Layout {
    fn new(args: &Install) -> Result<Self> {
        if !args.prefix.is_absolute() {
            bail!("--prefix {}: expected an absolute path", args.prefix.display());
        }
        let destdir = std::path::absolute(&args.destdir)?;
        Ok(Self { program: args.prefix.join("sbin/lunfs"), destdir, prefix: args.prefix.clone() })
    }

    fn written(&self, path: &Path) -> PathBuf {
        self.destdir.join(path.strip_prefix("/").unwrap_or(path))
    }

    fn links(&self) -> impl Iterator<Item = PathBuf> {
        let names = COMMANDS.iter().flat_map(|command| command.called);
        // See `fsck::dispatch`. This link is optional, and must not occupy the path at which gfs2-utils installs.
        let dispatcher = self.written(&self.program.with_file_name(fsck::dispatch::NAME));
        let is_free =
            !["/", "/usr"].map(Path::new).contains(&&*self.prefix) && is_ours(&dispatcher, self).unwrap_or(false);
        names.map(|name| self.written(&Path::new(LINKS_IN).join(name))).chain(is_free.then_some(dispatcher))
    }

    fn generator(&self) -> PathBuf {
        self.written(&self.prefix.join(mounts::fstab::GENERATOR))
    }

    /// The path and the content of each manual page, completion script and unit.
    fn generated(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let page = |(name, content)| (format!("share/man/man{0}/{name}.{0}", man::SECTION), content);
        let completions = [
            (Shell::Bash, "share/bash-completion/completions/lunfs"),
            (Shell::Zsh, "share/zsh/site-functions/_lunfs"),
            (Shell::Fish, "share/fish/vendor_completions.d/lunfs.fish"),
        ];
        let completions = completions.map(|(shell, path)| (path.to_owned(), completion::script(shell)));
        let units = crate::systemd::scrub_timer::units(&self.program);
        let units = units.map(|(name, text)| (format!("lib/systemd/system/{name}"), text.into_bytes()));
        let files = man::pages().into_iter().map(page).chain(completions).chain(units);
        files.map(|(path, content)| (self.written(&self.prefix.join(path)), content)).collect()
    }
}

/// A reader that closes the output must not leave half an installation, so errors of the output are ignored.
fn install(args: &Install) -> Result<()> {
    let layout = Layout::new(args)?;
    let program = layout.written(&layout.program);
    copy_program(&program)?;
    _ = writeln!(io::stdout(), "{}", program.display());
    for link in layout.links() {
        if !is_ours(&link, &layout)? {
            bail!("{} already exists and does not belong to lunfs; move or remove it first", link.display());
        }
        replace(&link, |new| symlink(&layout.program, new))?;
        _ = writeln!(io::stdout(), "{} -> {}", link.display(), layout.program.display());
    }
    for (path, content) in layout.generated() {
        replace(&path, |new| fs::write(new, &content))?;
        _ = writeln!(io::stdout(), "{}", path.display());
    }
    replace(&layout.generator(), |new| {
        fs::write(new, crate::systemd::script(&layout.program))?;
        fs::set_permissions(new, fs::Permissions::from_mode(0o755))
    })?;
    _ = writeln!(io::stdout(), "{}", layout.generator().display());
    Ok(())
}

fn uninstall(args: &Install) -> Result<()> {
    let layout = Layout::new(args)?;
    let ours: Vec<PathBuf> = layout.links().filter(|link| is_ours(link, &layout).unwrap_or(false)).collect();
    let files = layout.generated().into_iter().map(|(path, _)| path);
    for path in ours.into_iter().chain(files).chain([layout.generator(), layout.written(&layout.program)]) {
        match fs::remove_file(&path) {
            Ok(()) => _ = writeln!(io::stdout(), "removed {}", path.display()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("cannot remove {}", path.display())),
        }
    }
    Ok(())
}

/// Replaces the executable by a rename, so a running daemon keeps its old file.
fn copy_program(target: &Path) -> Result<()> {
    let source = std::env::current_exe().context("cannot locate the lunfs executable")?;
    if fs::canonicalize(target).is_ok_and(|installed| installed == source) {
        return Ok(());
    }
    replace(target, |new| {
        fs::copy(&source, new)?;
        fs::set_permissions(new, fs::Permissions::from_mode(0o755))
    })
}

/// Creates a file beside `path` and renames it to `path`, so that `path` is never incomplete.
fn replace(path: &Path, make: impl FnOnce(&Path) -> io::Result<()>) -> Result<()> {
    let folder = path.parent().context("cannot install a file as the root directory")?;
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let new = folder.join(format!(".{name}.new"));
    fs::remove_file(&new).ok();
    make(&new)
        .and_then(|()| fs::rename(&new, path))
        .with_context(|| format!("cannot write {} (installing requires root)", path.display()))
}

/// Whether a link may be replaced or removed: it does not exist, or points to a lunfs executable.
fn is_ours(link: &Path, layout: &Layout) -> Result<bool> {
    match fs::read_link(link) {
        Ok(target) => Ok(target == layout.program || target.file_name() == layout.program.file_name()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot access {}", link.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(destdir: &Path, uninstall: bool) -> Install {
        Install { prefix: "/usr".into(), destdir: destdir.to_owned(), uninstall }
    }

    #[test]
    fn uninstall_removes_only_the_installed_files() {
        let root = std::env::temp_dir().join(format!("lunfs-install-{}", std::process::id()));
        fs::create_dir_all(root.join("sbin")).unwrap();
        fs::write(root.join("sbin/mount.other"), "").unwrap();
        for _ in 0..2 {
            install(&args(&root, false)).unwrap();
        }
        assert_eq!(fs::read_link(root.join("sbin/mount.lunfs")).unwrap(), Path::new("/usr/sbin/lunfs"));
        assert!(root.join("usr/sbin/lunfs").is_file());
        uninstall(&args(&root, true)).unwrap();
        assert_eq!(fs::read_dir(root.join("sbin")).unwrap().count(), 1);
        assert_eq!(fs::read_dir(root.join("usr/sbin")).unwrap().count(), 0);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn foreign_file_is_not_replaced() {
        let root = std::env::temp_dir().join(format!("lunfs-install-other-{}", std::process::id()));
        fs::create_dir_all(root.join("sbin")).unwrap();
        fs::write(root.join("sbin/mount.lunfs"), "theirs").unwrap();
        assert!(install(&args(&root, false)).is_err());
        uninstall(&args(&root, true)).unwrap();
        assert_eq!(fs::read(root.join("sbin/mount.lunfs")).unwrap(), b"theirs");
        fs::remove_dir_all(root).unwrap();
    }
}

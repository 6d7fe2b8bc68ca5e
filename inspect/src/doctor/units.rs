//! Lists the systemd units for which PID 1 itself reads the volume, and so waits while the volume is blocked.
//!
//! The check reads the unit files, because systemctl shows no conditions and gets no reply while PID 1 waits. It never
//! enters the volume.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};

use mounts::mountinfo;

use super::{Finding, text};
use crate::text::escape;

const CHECK: &str = "systemd";
/// The search path of systemd.unit(5). A file hides those of the same name in later directories.
const DIRECTORIES: &str = "/etc/systemd/system.control /run/systemd/system.control /run/systemd/transient \
    /run/systemd/generator.early /etc/systemd/system /run/systemd/system /run/systemd/generator \
    /usr/local/lib/systemd/system /usr/lib/systemd/system /lib/systemd/system /run/systemd/generator.late";
/// The lists of paths that PID 1 reads, by the beginning of their keys. An empty value of any key resets its list.
const LISTS: [&[&str]; 6] = [
    &["Condition"],
    &["Assert"],
    &["EnvironmentFile"],
    &["PIDFile"],
    &["Listen"],
    &["PathExists", "PathChanged", "PathModified", "DirectoryNotEmpty"],
];
/// The types of filesystem, by their beginning, on which a path walk can wait indefinitely.
const REMOTE_TYPES: [&str; 7] = ["fuse", "nfs", "cifs", "smb", "ceph", "gfs2", "autofs"];
/// The kernel follows no more symbolic links in one path.
const LINKS_MAX: usize = 40;

/// Finds nothing unless a unit can make PID 1 wait for the volume that is mounted on `point`.
pub(super) fn check(point: &Path) -> Option<Finding> {
    let mounts = mountinfo::read().ok().filter(|_| mounts::fstab::has_systemd())?;
    let fs = mountinfo::at(&mounts, point)?.fs;
    let remote = mounts.iter().filter(|it| REMOTE_TYPES.iter().any(|kind| it.kind.starts_with(kind)));
    let points = RemotePoints(remote.map(|it| (it.point.clone(), it.fs == fs)).collect());
    let items = waiting_units(DIRECTORIES.split(' ').map(Path::new), &points);
    let detail = "systemd itself reads the volume for these units. If it does so while the volume is blocked, it \
                  manages no unit and pets no watchdog until the volume returns.";
    let remedy = "Move these files off the volume, and replace each condition with ExecCondition=.";
    (!items.is_empty()).then(|| Finding { items, ..Finding::warning(CHECK, detail, remedy) })
}

/// The mount points that the check must not enter, each with whether it belongs to the volume.
struct RemotePoints(BTreeMap<PathBuf, bool>);

impl RemotePoints {
    /// Whether the first of the points that a walk of `path` reaches belongs to the volume. `None`: it reaches none.
    fn reached_by(&self, path: &Path) -> Option<bool> {
        let mut path = path.to_owned();
        'links: for _ in 0..=LINKS_MAX {
            let mut walked = PathBuf::new();
            let mut rest = path.components();
            while let Some(component) = rest.next() {
                match component {
                    Component::ParentDir => _ = walked.pop(),
                    component => walked.push(component),
                }
                if let Some(is_volume) = self.0.get(&walked) {
                    return Some(*is_volume);
                }
                if let Ok(target) = walked.read_link() {
                    walked.pop();
                    path = walked.join(target).join(rest);
                    continue 'links;
                }
            }
            break;
        }
        None
    }

    /// The entries of a directory. It has none if it is on one of the points.
    fn entries(&self, directory: &Path) -> impl Iterator<Item = (OsString, PathBuf)> + use<> {
        let listed = self.reached_by(directory).is_none().then(|| std::fs::read_dir(directory));
        listed.into_iter().flatten().flatten().flatten().map(|entry| (entry.file_name(), entry.path()))
    }
}

/// Each unit in `directories` with each of its settings or files that leads to the volume.
fn waiting_units<'a>(directories: impl Iterator<Item = &'a Path>, points: &RemotePoints) -> Vec<String> {
    // By unit, its files in the order in which they apply. The main file has the empty name.
    let mut units = BTreeMap::<String, BTreeMap<OsString, PathBuf>>::new();
    for (name, path) in directories.flat_map(|directory| points.entries(directory)) {
        let name = name.to_string_lossy();
        let (unit, files) = match name.strip_suffix(".d") {
            Some(unit) if points.reached_by(&path).is_some() => (unit, vec![(name.as_ref().into(), path)]),
            Some(unit) => {
                let is_drop_in = |(_, path): &(OsString, PathBuf)| path.extension().is_some_and(|it| it == "conf");
                (unit, points.entries(&path).filter(is_drop_in).collect())
            }
            None => (name.as_ref(), vec![(OsString::new(), path)]),
        };
        let known = units.entry(unit.to_owned()).or_default();
        for (name, path) in files {
            known.entry(name).or_insert(path);
        }
    }
    let describe = |(unit, files): (&String, &BTreeMap<OsString, PathBuf>)| {
        let unit = escape(unit.as_bytes());
        reads(files.values(), points).into_iter().map(move |read| format!("{unit}: {read}"))
    };
    units.iter().flat_map(describe).collect()
}

/// The `files` of one unit that are on the volume, and the settings in the others that lead there.
fn reads<'a>(files: impl Iterator<Item = &'a PathBuf>, points: &RemotePoints) -> Vec<String> {
    let mut found = Vec::new();
    let mut lists: [Vec<String>; LISTS.len()] = Default::default();
    for file in files {
        match points.reached_by(file) {
            Some(true) => found.push(format!("{} is on the volume", text(file))),
            // A masked unit is a link to /dev/null, and a FIFO would block.
            None if file.is_file() => {
                let content = std::fs::read(file).unwrap_or_default();
                for (key, value) in String::from_utf8_lossy(&content).lines().filter_map(|it| it.split_once('=')) {
                    let (key, value) = (key.trim(), value.trim());
                    let has_key = |starts: &[&str]| starts.iter().any(|start| key.starts_with(start));
                    let Some((list, _)) = lists.iter_mut().zip(LISTS).find(|(_, it)| has_key(it)) else { continue };
                    let path = Path::new(value.trim_start_matches(['|', '!', '-', ' ']));
                    if value.is_empty() || key == "PIDFile" {
                        list.clear();
                    }
                    if path.is_absolute() && points.reached_by(path) == Some(true) {
                        list.push(escape(format!("{key}={value}").as_bytes()));
                    }
                }
            }
            _ => {}
        }
    }
    found.extend(lists.into_iter().flatten());
    found
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_drop_ins_resets_and_masks_apply_as_in_systemd() {
        let top = std::env::temp_dir().canonicalize().unwrap().join(format!("lunfs-units-{}", std::process::id()));
        for (file, content) in [
            ("usr/setup.service", "[Unit]\nConditionPathExists = |!TOP/data/db\nAssertPathExists=TOP/database"),
            ("usr/masked.service", "ConditionPathExists=TOP/data"),
            ("usr/reset.service", "ConditionPathExists=TOP/data\nPIDFile=TOP/data/pid\n#EnvironmentFile=TOP/data/env"),
            ("etc/reset.service.d/a.conf", "ConditionHost=\nPIDFile=/run/pid\nExecCondition=TOP/data/test"),
            ("etc/web@.service.d/a.conf", "EnvironmentFile=-TOP/var/www/%i\nEnvironmentFile=TOP/loop"),
            ("etc/web@.service.d/a.conf~", "PIDFile=TOP/data/pid"),
            ("etc/spool.path", "DirectoryNotEmpty=TOP/data\nPathChanged=TOP/nfs/spool"),
        ] {
            std::fs::create_dir_all(top.join(file).parent().unwrap()).unwrap();
            std::fs::write(top.join(file), content.replace("TOP", top.to_str().unwrap())).unwrap();
        }
        for (link, target) in [
            ("etc/masked.service", "/dev/null"),
            ("etc/linked.service", "../data/linked.service"),
            ("var", "data/var"),
            ("loop", "loop"),
        ] {
            symlink(target, top.join(link)).unwrap();
        }
        let points = RemotePoints([(top.join("data"), true), (top.join("nfs"), false)].into());
        let found = waiting_units([top.join("etc").as_path(), &top.join("usr")].into_iter(), &points);
        std::fs::remove_dir_all(&top).unwrap();
        let expected = [
            "linked.service: TOP/etc/linked.service is on the volume",
            "setup.service: ConditionPathExists=|!TOP/data/db",
            "spool.path: DirectoryNotEmpty=TOP/data",
            "web@.service: EnvironmentFile=-TOP/var/www/%i",
        ];
        assert_eq!(found, expected.map(|line| line.replace("TOP", top.to_str().unwrap())));
    }
}

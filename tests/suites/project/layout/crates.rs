//! Compares the crates with the table of layers in architecture.md.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use lunfs_tests::command::run;
use lunfs_tests::need;

use super::{Imports, below};

/// A larger crate has more than one job, and slows the edit loop. fs-core is one job, and exempt.
const LINES_MAX: usize = 25_000;

/// The crates in the table, from the top.
fn layers() -> Vec<String> {
    let page = std::fs::read_to_string(need::repository().join("docs/internals/architecture.md")).unwrap();
    page.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0.to_owned())).collect()
}

/// The crates of the product by directory, each with those that its library needs.
fn dependencies() -> Imports {
    let root = need::repository().canonicalize().unwrap();
    let manifest = root.join("Cargo.toml");
    let arguments = ["metadata", "--no-deps", "--format-version=1", "--manifest-path", manifest.to_str().unwrap()];
    let metadata: serde_json::Value = serde_json::from_str(&run("cargo", arguments).ok().stdout).unwrap();
    let name = |directory: &Path| directory.strip_prefix(&root).unwrap().to_str().unwrap().to_owned();
    let mut found = BTreeMap::new();
    for package in metadata["packages"].as_array().unwrap() {
        let needed = package["dependencies"].as_array().unwrap().iter().filter(|it| it["kind"].is_null());
        let needed = needed.filter_map(|it| it["path"].as_str()).map(|path| name(Path::new(path)));
        found.insert(name(Path::new(package["manifest_path"].as_str().unwrap()).parent().unwrap()), needed.collect());
    }
    found.retain(|name: &String, _| !name.starts_with("tests"));
    found
}

#[test]
fn a_crate_depends_only_on_those_listed_below_it() {
    let (layers, dependencies) = (layers(), dependencies());
    assert_eq!(BTreeSet::from_iter(&layers), BTreeSet::from_iter(dependencies.keys()));
    for (index, name) in layers.iter().enumerate() {
        let above = Vec::from_iter(dependencies[name].iter().filter(|used| !layers[index + 1..].contains(used)));
        assert!(above.is_empty(), "{name} depends on {above:?}");
    }
}

#[test]
fn independent_crates_stay_independent() {
    let dependencies = dependencies();
    for (name, others) in [
        ("control", &["fs-core", "node"][..]),
        ("mounts", &["fs-core", "node"]),
        ("monitor", &["fs-core", "node", "fuse"]),
        ("csi", &["fuse-mount"]),
        ("inspect", &["fuse-mount"]),
        ("fuse", &["node"]),
        ("fs-core", &["cluster", "dlm"]),
        ("cluster", &["fs-core", "dlm"]),
        ("dlm", &["fs-core", "cluster"]),
    ] {
        let below = below(&dependencies, name);
        assert_eq!(others.iter().find(|other| below.contains(**other)), None, "{name} depends on it");
    }
}

fn lines(path: &Path) -> usize {
    if path.is_dir() {
        path.read_dir().unwrap().map(|entry| lines(&entry.unwrap().path())).sum()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        std::fs::read_to_string(path).unwrap().lines().count()
    } else {
        0
    }
}

#[test]
fn no_crate_but_fs_core_is_too_large() {
    for name in layers().into_iter().filter(|name| name != "fs-core") {
        let lines = lines(&need::repository().join(&name).join("src"));
        assert!((1..=LINES_MAX).contains(&lines), "{name} has {lines} lines");
    }
}

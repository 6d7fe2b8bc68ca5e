//! The layers of the crates, and the direction of imports between the top-level modules of a crate and between the files
//! of fs-core and `coherence`.
#![allow(clippy::unwrap_used)] // A failed check panics.

mod crates;
mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use lunfs_tests::need;

/// For each module, the others that it names.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// The first segments of the paths in `source` that start at the crate root, which is `depth` modules above it.
/// Comments and unit tests do not count.
fn roots(source: &str, depth: usize) -> BTreeSet<String> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code: Vec<&str> = source.lines().filter_map(|line| line.split("//").next()).collect();
    let code = code.join(" ").replace(&"super::".repeat(depth), "crate::");
    let word = |text: &str| text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    let mut roots = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        roots.insert(word(path));
        let mut nesting = 0;
        for (at, character) in path.char_indices() {
            nesting += i32::from(character == '{') - i32::from(character == '}');
            match (nesting, character) {
                (0, _) => break,
                (1, '{' | ',') => drop(roots.insert(word(&path[at + 1..]))),
                _ => {}
            }
        }
    }
    roots
}

fn collect(path: &Path, depth: usize, found: &mut BTreeSet<String>) {
    let name = path.file_name().unwrap().to_str().unwrap().trim_end_matches(".rs");
    if name == "tests" || name.ends_with("_test") || name.starts_with("test_") {
        return;
    }
    if path.is_dir() {
        path.read_dir().unwrap().for_each(|entry| collect(&entry.unwrap().path(), depth + 1, found));
    } else {
        found.extend(roots(&std::fs::read_to_string(path).unwrap(), depth - usize::from(name == "mod")));
    }
}

fn imports(package: &str) -> Imports {
    let mut imports = Imports::new();
    for entry in need::repository().join(package).join("src").read_dir().unwrap() {
        let path = entry.unwrap().path();
        collect(&path, 1, imports.entry(path.file_stem().unwrap().to_str().unwrap().to_owned()).or_default());
    }
    let modules: BTreeSet<String> = imports.keys().cloned().collect();
    imports.iter_mut().for_each(|(module, used)| used.retain(|other| other != module && modules.contains(other)));
    imports
}

/// The modules that `module` imports, directly or not.
fn below(imports: &Imports, module: &str) -> BTreeSet<String> {
    let (mut found, mut next) = (BTreeSet::new(), Vec::from_iter(&imports[module]));
    while let Some(module) = next.pop() {
        if found.insert(module.clone()) {
            next.extend(&imports[module]);
        }
    }
    found
}

#[test]
fn the_top_level_modules_have_no_import_cycle() {
    for (package, top, bottom) in
        [("node", "admin", "engine"), ("fuse-mount", "handlers", "programs"), ("daemon", "server", "system")]
    {
        let imports = imports(package);
        assert!(below(&imports, top).contains(bottom), "the imports of {package} were not found");
        let cycle: Vec<_> = imports.iter().filter(|(module, _)| below(&imports, module).contains(*module)).collect();
        assert!(cycle.is_empty(), "these modules of {package} import each other: {cycle:#?}");
    }
}

#[test]
fn the_lowest_modules_of_fs_core_import_nothing_above_them() {
    let imports = imports("fs-core");
    let layers: [(&str, &[&str]); 5] = [
        ("types", &[]),
        ("error", &["types"]),
        ("format", &["types", "error"]),
        ("disk", &["types", "error", "format", "stats"]),
        ("cache", &["types", "error", "format", "stats", "disk"]),
    ];
    for (module, allowed) in layers {
        let above: Vec<_> = below(&imports, module).into_iter().filter(|used| !allowed.contains(&&**used)).collect();
        assert!(above.is_empty(), "{module} depends on {above:?}");
    }
}

/// The sets of modules that all import each other, directly or not.
fn cycles(imports: &Imports) -> BTreeSet<Vec<&str>> {
    let below: BTreeMap<_, _> = imports.keys().map(|module| (module, below(imports, module))).collect();
    let cycle = |module: &String| {
        let members = imports.keys().filter(|other| below[module].contains(*other) && below[other].contains(module));
        members.map(String::as_str).collect::<Vec<_>>()
    };
    imports.keys().map(cycle).filter(|cycle| !cycle.is_empty()).collect()
}

fn files_of_fs_core() -> Imports {
    let mut sources = files::Sources::new();
    files::read(&need::repository().join("fs-core/src"), "crate", &mut sources);
    files::imports(&sources)
}

/// Treats `coherence` as a crate of its own.
fn files_of_coherence() -> Imports {
    let mut sources = files::Sources::new();
    files::read(&need::repository().join("fuse-mount/src/coherence"), "crate", &mut sources);
    for source in sources.values_mut() {
        *source = source.replace("crate::", "fuse_mount::").replace("fuse_mount::coherence::", "crate::");
    }
    files::imports(&sources)
}

#[test]
fn import_cycles_are_small_and_stay_within_one_subject() {
    for cycle in cycles(&files_of_fs_core()) {
        let modules: BTreeSet<_> = cycle.iter().map(|file| file.split("::").nth(1)).collect();
        assert!(cycle.len() <= 15 && modules.len() == 1, "these files of fs-core import each other: {cycle:#?}");
    }
    for cycle in cycles(&files_of_coherence()) {
        let modules: BTreeSet<_> = cycle.iter().filter_map(|file| file.split("::").nth(1)).collect();
        assert!(modules.len() == 1, "these files of coherence import each other: {cycle:#?}");
    }
}

#[test]
fn no_operation_imports_the_handling_of_peers() {
    let imports = files_of_fs_core();
    assert!(below(&imports, "crate::peers::demote").contains("crate::ops::glimpse"), "the imports were not found");
    for operation in imports.keys().filter(|module| module.starts_with("crate::ops::")) {
        let peers = below(&imports, operation).into_iter().find(|used| used.starts_with("crate::peers"));
        assert_eq!(peers, None, "{operation} imports it");
    }
}

#[test]
fn an_import_leads_to_the_file_that_defines_the_item() {
    let sources = [
        ("crate", "pub use self::a::*;"),
        ("crate::a", "pub use b::Old as New; pub fn f() { crate::c::g::<u8>() }"),
        ("crate::a::b", "use super::{self, f}; pub struct Old; // crate::d"),
        ("crate::c", "use crate::{New, d as other,}; pub fn g<T>() {}"),
        ("crate::d", "use std::fmt;\n#[cfg(test)]\nmod tests { use crate::c; }"),
    ];
    let imports = files::imports(&sources.map(|(name, source)| (name.to_owned(), source.to_owned())).into());
    assert_eq!(Vec::from_iter(&imports["crate::c"]), ["crate::a::b", "crate::d"]);
    assert_eq!(Vec::from_iter(cycles(&imports)), [["crate::a", "crate::a::b", "crate::c"]]);
}

#[test]
fn imports_are_found_in_groups_and_through_super() {
    let source = "use crate::{a::{x, y}, b};\n// crate::c\nuse super::d;\nfn f() { super::super::e::g() }";
    assert_eq!(Vec::from_iter(roots(source, 2).iter().filter(|root| !root.is_empty())), ["a", "b", "e"]);
}

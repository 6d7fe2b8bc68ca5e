//! The imports between the files of a crate, each resolved to the file that defines the item.
//!
//! Every `use` declaration counts, including re-exports, and so does every path in the code. Comments and unit tests do
//! not. A method call is no path, so it counts only through the import of its type.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::Imports;

/// The source of each module, by its path from `crate`.
pub(crate) type Sources = BTreeMap<String, String>;

#[derive(Default)]
struct Module {
    /// The path behind each name that a `use` declaration binds.
    bound: BTreeMap<String, Vec<String>>,
    /// The modules whose items it imports with `*`.
    globs: Vec<Vec<String>>,
    defined: BTreeSet<String>,
    paths: Vec<Vec<String>>,
}

/// Adds the files in `dir`, the directory of `module`, except for tests.
pub(crate) fn read(dir: &Path, module: &str, sources: &mut Sources) {
    for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_stem().unwrap().to_str().unwrap();
        let child = if matches!(name, "lib" | "mod") { module.to_owned() } else { format!("{module}::{name}") };
        if name == "tests" || name.ends_with("_test") || name.starts_with("test_") {
            continue;
        }
        if path.is_dir() {
            read(&path, &child, sources);
        } else {
            sources.insert(child, std::fs::read_to_string(&path).unwrap());
        }
    }
}

fn is_word(token: &str) -> bool {
    token.chars().all(|character| character.is_alphanumeric() || character == '_')
}

fn tokens(source: &str) -> Vec<String> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut spaced = String::new();
    for character in source.lines().flat_map(|line| line.split("//").next().unwrap().chars().chain([' '])) {
        match character.is_alphanumeric() || character == '_' {
            true => spaced.push(character),
            false => spaced.extend([' ', character, ' ']),
        }
    }
    spaced.replace(":  :", "::").split_whitespace().map(str::to_owned).collect()
}

impl Module {
    fn parse(source: &str) -> Self {
        let (mut module, tokens) = (Self::default(), tokens(source));
        let mut rest = tokens.as_slice();
        while let [first, after @ ..] = rest {
            rest = match (first.as_str(), after) {
                ("use", _) => module.tree(Vec::new(), after, true),
                ("struct" | "enum" | "trait" | "type" | "fn" | "const" | "static" | "mod", [name, ..]) => {
                    module.defined.insert(name.clone());
                    after
                }
                (word, [next, ..]) if is_word(word) && next == "::" => module.tree(Vec::new(), rest, false),
                _ => after,
            };
        }
        module
    }

    /// Records the paths that continue `path` at the start of `rest`, and returns the tokens after them.
    fn tree<'a>(&mut self, mut path: Vec<String>, mut rest: &'a [String], is_use: bool) -> &'a [String] {
        while let [first, after @ ..] = rest {
            if first == "{" && is_use {
                while rest[0] != "}" {
                    rest = if rest[1] == "}" { &rest[1..] } else { self.tree(path.clone(), &rest[1..], true) };
                }
                return &rest[1..];
            } else if first == "*" && is_use {
                self.globs.push(path.clone());
            } else if !is_word(first) {
                break;
            } else if first != "self" || path.is_empty() {
                path.push(first.clone());
            }
            match after {
                [next, later @ ..] if next == "::" => rest = later,
                _ => {
                    rest = after;
                    break;
                }
            }
        }
        let mut name = path.last();
        if let [word, alias, later @ ..] = rest
            && word == "as"
        {
            (name, rest) = (Some(alias), later);
        }
        self.bound.extend(name.filter(|_| is_use && path.len() > 1).map(|name| (name.clone(), path.clone())));
        self.paths.push(path);
        rest
    }
}

/// The module in which `path`, as written in `module`, ends. `None` if that is in another crate.
fn resolve(modules: &BTreeMap<String, Module>, module: &str, path: &[String], depth: u8) -> Option<String> {
    let [first, rest @ ..] = path else { return Some(module.to_owned()) };
    let (own, child, depth) = (&modules[module], format!("{module}::{first}"), depth.checked_sub(1)?);
    match first.as_str() {
        "crate" => resolve(modules, "crate", rest, depth),
        "self" => resolve(modules, module, rest, depth),
        "super" => resolve(modules, module.rsplit_once("::")?.0, rest, depth),
        _ if modules.contains_key(&child) => resolve(modules, &child, rest, depth),
        // A name that comes from another crate ends in the module that imports it.
        _ if own.bound.contains_key(first) => {
            resolve(modules, module, &[&own.bound[first], rest].concat(), depth).or_else(|| Some(module.to_owned()))
        }
        _ if own.defined.contains(first) => Some(module.to_owned()),
        _ => {
            let others = own.globs.iter().filter(|glob| glob[0] != *first);
            others.filter_map(|glob| resolve(modules, module, &[glob, path].concat(), depth)).next()
        }
    }
}

/// The imports between the modules of `sources`.
///
/// # Panics
/// If a path that starts with `crate` or `super` leads nowhere, so that no import is missed silently.
pub(crate) fn imports(sources: &Sources) -> Imports {
    let modules = sources.iter().map(|(name, source)| (name.clone(), Module::parse(source))).collect();
    let used = |name: &String, module: &Module| {
        let targets = module.paths.iter().filter_map(|path| {
            let target = resolve(&modules, name, path, 24);
            let is_own = path.len() > 1 && matches!(path[0].as_str(), "crate" | "super");
            assert!(target.is_some() || !is_own, "{name}: cannot resolve {}", path.join("::"));
            target
        });
        targets.filter(|target| target != name).collect()
    };
    modules.iter().map(|(name, module)| (name.clone(), used(name, module))).collect()
}

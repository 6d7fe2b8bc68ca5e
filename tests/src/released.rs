//! The programs and the volumes of earlier releases.

use std::path::PathBuf;

use crate::command::{bash, run};
use crate::need;
use crate::scratch::Scratch;

/// The commit and the version of each release, oldest first.
pub const ALL: [(&str, &str); 6] = [
    ("f1ef123", "0.1.0"),
    ("678aa35", "0.1.0"),
    ("d7090fa5", "0.2.0"),
    ("56920390", "0.3.0"),
    ("823cf860", "0.4.0"),
    ("0fd96f33", "0.5.0"),
];

/// The program that `LUNFS_{COMMIT}_BIN` names, or one built from `commit`.
#[must_use]
pub fn program(commit: &str) -> PathBuf {
    let variable = &format!("LUNFS_{}_BIN", commit.to_uppercase());
    if let Some(given) = std::env::var_os(variable) {
        return std::fs::canonicalize(given).unwrap_or_else(|error| panic!("{variable}: {error}"));
    }
    need::tools(&["git", "tar", "cargo"]);
    let built = run(need::repository().join("tests/runner/build-release"), [commit]).ok();
    match built.stdout.trim_end() {
        "" => need::skip(&format!("needs a clone that has commit {commit}, or {variable}")),
        path => path.into(),
    }
}

/// A file that `commit` has written.
#[must_use]
pub fn fixture(commit: &str, name: &str) -> PathBuf {
    need::repository().join("tests/fixtures").join(commit).join(name)
}

/// Unpacks the fixture `NAME.zst`.
#[must_use]
pub fn unpack(commit: &str, name: &str, scratch: &Scratch) -> PathBuf {
    let target = scratch.path(name);
    let script = "zstd -q -d --long=27 \"$1\" -o \"$2\"; chmod u+w \"$2\"";
    bash(script, [&fixture(commit, &format!("{name}.zst")), &target]).ok();
    target
}

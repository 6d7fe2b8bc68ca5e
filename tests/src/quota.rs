//! `lunfs quota`, as the suites call it.

use std::path::Path;

use serde_json::Value;

use crate::command::{Outcome, run};
use crate::volume::binary_named;

/// Runs `lunfs quota SPEC ARGS`.
#[track_caller]
#[must_use]
pub fn quota(spec: &Path, args: &str) -> Outcome {
    run(
        binary_named("lunfs"),
        ["quota".as_ref(), spec.as_os_str()].into_iter().chain(args.split(' ').map(AsRef::as_ref)),
    )
}

/// The fields of `quota get`.
#[track_caller]
#[must_use]
pub fn get(spec: &Path, owner: &str) -> Value {
    serde_json::from_str(&quota(spec, &format!("get {owner} --json")).ok().stdout).unwrap()
}

/// The usage of a user or group, in blocks.
#[track_caller]
#[must_use]
pub fn used(spec: &Path, owner: &str) -> u64 {
    get(spec, owner)["used_blocks"].as_u64().unwrap()
}

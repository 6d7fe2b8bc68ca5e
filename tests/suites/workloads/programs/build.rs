//! Builds, changes, rebuilds and runs a cargo workspace on the mount.

use std::path::Path;
use std::process::Command;

use lunfs_tests::command::{Outcome, bash, finish, run};
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;

use super::workspace::Workspace;

#[track_caller]
fn cargo(dir: &Path, args: &[&str]) -> Outcome {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args).arg("--offline").current_dir(dir).env("CARGO_TERM_COLOR", "never");
    // Do not inherit the settings of the build that runs this test.
    for name in ["CARGO_TARGET_DIR", "RUSTFLAGS", "CARGO_MANIFEST_DIR"] {
        command.env_remove(name);
    }
    finish(command).ok()
}

fn write(dir: &Path, name: &str, text: &str) {
    let path = dir.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

#[test]
fn cargo_builds_and_rebuilds_a_workspace() {
    let _watchdog = Watchdog::minutes("cargo_builds_and_rebuilds_a_workspace", 20);
    let workspace = Workspace::new("cargo", "1G", &["cargo", "cc"]);
    let mount = workspace.mount();
    let dir = workspace.path("workspace");
    write(&dir, "Cargo.toml", "[workspace]\nresolver = \"2\"\nmembers = [\"said\", \"sayer\"]\n");
    write(&dir, "said/Cargo.toml", "[package]\nname = \"said\"\nversion = \"0.1.0\"\nedition = \"2021\"\n");
    write(&dir, "said/src/lib.rs", "pub fn word() -> &'static str { \"first\" }\n#[test] fn holds() {}\n");
    write(
        &dir,
        "sayer/Cargo.toml",
        "[package]\nname = \"sayer\"\nversion = \"0.1.0\"\nedition = \"2021\"\n[dependencies]\nsaid = { path = \"../said\" }\n",
    );
    write(&dir, "sayer/src/main.rs", "fn main() { println!(\"{}\", said::word()); }\n");
    cargo(&dir, &["build"]);
    cargo(&dir, &["build", "--release"]);
    let output_of = |profile: &str| run(dir.join(format!("target/{profile}/sayer")), [] as [&str; 0]).ok().stdout;
    assert_eq!((output_of("debug").as_str(), output_of("release").as_str()), ("first\n", "first\n"));
    // The timestamps show cargo that nothing has changed, also after a remount.
    assert!(!cargo(&dir, &["build"]).stderr.contains("Compiling"), "nothing was to be built");
    workspace.umount(mount);
    let mount = workspace.mount();
    assert!(!cargo(&dir, &["build"]).stderr.contains("Compiling"), "nothing was to be built after a remount");
    write(&dir, "said/src/lib.rs", "pub fn word() -> &'static str { \"second\" }\n#[test] fn holds() {}\n");
    assert!(cargo(&dir, &["build"]).stderr.contains("Compiling said"), "a change is seen");
    assert_eq!((output_of("debug").as_str(), output_of("release").as_str()), ("second\n", "first\n"));
    assert!(cargo(&dir, &["test"]).stdout.contains("1 passed"), "its tests run");
    cargo(&dir, &["clean"]);
    assert!(!dir.join("target").exists());
    workspace.umount(mount);
}

/// Builds lunfs from a clone on the mount, and runs the result.
#[test]
#[ignore = "only with --full"]
fn cargo_builds_this_project() {
    let _watchdog = Watchdog::minutes("cargo_builds_this_project", 120);
    let workspace = Workspace::new("project", "8G", &["cargo", "cc", "git"]);
    let mount = workspace.mount();
    let dir = workspace.path("project");
    bash("git -c safe.directory='*' clone -q \"$1\" \"$2\"", [need::repository(), dir.as_path()]).ok();
    cargo(&dir, &["build", "--workspace"]);
    let outcome = run(dir.join("target/debug/lunfs"), ["--version"]).ok();
    assert!(outcome.stdout.starts_with("lunfs "), "{}", outcome.text());
    workspace.umount(mount);
    let mount = workspace.mount();
    assert!(!cargo(&dir, &["build", "--workspace"]).stderr.contains("Compiling"), "nothing was to be built");
    bash("cd \"$1\"; test -z \"$(git status --porcelain)\"; git fsck --full --strict", [dir]).ok();
    workspace.umount(mount);
}

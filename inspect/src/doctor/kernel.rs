//! Checks the kernel features that a mount uses.

use std::path::Path;

use mounts::client::Daemon;
use support::features;
use support::proc;

use super::Finding;

const CHECK: &str = "kernel";

pub(super) fn check(daemon: Option<&Daemon>) -> Vec<Finding> {
    let mut findings = match features::fuse_version() {
        Ok(version) => fuse(version),
        Err(error) => {
            let detail = format!("FUSE is unavailable: {error}.");
            let remedy =
                "Run this command as root. Load the module (modprobe fuse), or pass /dev/fuse to the container.";
            vec![Finding::problem(CHECK, detail, remedy)]
        }
    };
    findings.push(syncfs(daemon));
    findings.push(match block::check_io_uring() {
        Ok(()) => Finding::ok(CHECK, "io_uring is available."),
        Err(error) => Finding::warning(
            CHECK,
            format!("io_uring is unavailable, so reads use threads and are slower: {error}."),
            "Check sysctl kernel.io_uring_disabled and the container's seccomp profile.",
        ),
    });
    for (name, limit) in [("default_request_timeout", "18 hours"), ("max_request_timeout", "that time")] {
        if proc::system(&format!("sys/fs/fuse/{name}")).is_ok_and(|seconds| seconds.trim() != "0") {
            let detail =
                format!("fs.fuse.{name} is set, so the kernel aborts the mount if a program waits {limit} for a lock.");
            findings.push(Finding::warning(
                CHECK,
                detail,
                format!("Run sysctl fs.fuse.{name}=0, and mount the volume again."),
            ));
        }
    }
    if proc::system("sys/kernel/yama/ptrace_scope").is_ok_and(|scope| scope == "3\n") {
        findings.push(Finding::warning(
            CHECK,
            "The daemon cannot see the system calls of programs. A rename that races with another node's can fail with \
             ESTALE, and a truncation after a failed write with EINTR.",
            "Boot with sysctl kernel.yama.ptrace_scope at 2 or less.",
        ));
    }
    findings
}

fn fuse((major, minor): (u32, u32)) -> Vec<Finding> {
    if (major, minor) < (7, features::FUSE_MINOR_OLDEST) {
        return vec![Finding::problem(CHECK, format!("FUSE {major}.{minor} is too old."), "Use Linux 5.4 or later.")];
    }
    let mappings = if features::maps_direct_opens(minor) {
        Finding::ok(CHECK, "Shared mappings (MAP_SHARED) are supported.")
    } else if features::supports_shared_mappings(minor) {
        Finding::ok(
            CHECK,
            "Shared mappings (MAP_SHARED) are supported, except on descriptors with O_APPEND or O_DIRECT, which need \
             Linux 6.12. Dovecot therefore needs mmap_disable = yes.",
        )
    } else {
        Finding::warning(
            CHECK,
            "MAP_SHARED fails with ENODEV on a shared mount, which breaks SQLite WAL and LMDB.",
            "Use Linux 5.14 or later, or mount with -o single.",
        )
    };
    vec![Finding::ok(CHECK, format!("FUSE {major}.{minor} is supported.")), mappings]
}

fn syncfs(daemon: Option<&Daemon>) -> Finding {
    let has_anchors = || features::supports_syncfs() || Path::new("/dev/loop-control").exists();
    let symptoms = daemon.and_then(|daemon| daemon.symptoms().ok());
    if symptoms.map_or_else(has_anchors, |symptoms| !symptoms.commits_each_change) {
        return Finding::ok(CHECK, "sync(2) and syncfs(2) wait for the disk.");
    }
    Finding::warning(
        CHECK,
        "sync(2) and syncfs(2) do not reach the daemon, so it commits each change before its reply, which is slow. \
         Stores to mappings need msync(2).",
        "Mount the volume again, with a free loop device (/dev/loop-control) and transport=native.",
    )
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn older_fuse_versions_are_reported() {
        let verdicts = |minor| fuse((7, minor)).iter().map(|finding| finding.verdict).collect::<Vec<_>>();
        assert_eq!(verdicts(27), [Verdict::Problem]);
        assert_eq!(verdicts(33), [Verdict::Ok, Verdict::Warning]);
        assert_eq!(verdicts(37), [Verdict::Ok, Verdict::Ok]);
        assert_eq!(verdicts(44), [Verdict::Ok, Verdict::Ok]);
    }
}

//! Checks that SELinux lets lunfs run, and that it has denied no program the volume.
//!
//! A service that cannot read the volume usually no longer runs, so the evidence is its denials in the log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::process::Command;

use mounts::client::Daemon;
use mounts::mountinfo::{self, Mount};

use super::Finding;
use crate::text::escape;

const CHECK: &str = "selinux";
const SELINUXFS: &str = "/sys/fs/selinux";
const AUDIT_LOG: &str = "/var/log/audit/audit.log";
/// auditd rotates its log at this size by default.
const AUDIT_TAIL_BYTES: u64 = 8 << 20;
/// The label of all files of a FUSE mount without the option `context`.
const DEFAULT_TYPE: &str = "fusefs_t";
/// For a confined domain: the boolean that opens FUSE mounts to it, and the type of its usual files.
const REMEDIES: &[(&str, Option<&str>, &str)] = &[
    ("httpd_t", Some("httpd_use_fusefs"), "httpd_sys_content_t"),
    ("smbd_t", Some("samba_share_fusefs"), "samba_share_t"),
    ("svirt_t", Some("virt_use_fusefs"), "svirt_image_t"),
    ("svirt_tcg_t", Some("virt_use_fusefs"), "svirt_image_t"),
    ("container_t", None, "container_file_t"),
    ("mysqld_t", None, "mysqld_db_t"),
    ("postgresql_t", None, "postgresql_db_t"),
];

/// One line of the log.
#[derive(Debug, PartialEq, Eq)]
struct Denial<'a> {
    program: &'a str,
    permission: &'a str,
    device: &'a str,
    source: &'a str,
    target: &'a str,
    class: &'a str,
}

impl<'a> Denial<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (permissions, fields) = line.split_once("avc:  denied  { ")?.1.split_once('}')?;
        let field = |name: &str| {
            let value = fields.split_whitespace().find_map(|field| field.strip_prefix(name)?.strip_prefix('='))?;
            Some(value.trim_matches('"'))
        };
        let denial = Self {
            program: field("comm")?,
            permission: permissions.split_whitespace().next()?,
            device: field("dev")?,
            source: field("scontext")?,
            target: field("tcontext")?,
            class: field("tclass")?,
        };
        // Both become parts of a path.
        let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        (is_name(denial.class) && is_name(denial.permission)).then_some(denial)
    }

    /// Asks the kernel, because the operator may have changed the policy since the denial.
    fn is_allowed_now(&self) -> Option<bool> {
        let number = |name: &str| {
            fs::read_to_string(format!("{SELINUXFS}/class/{}/{name}", self.class)).ok()?.trim().parse::<u32>().ok()
        };
        let bit = number(&format!("perms/{}", self.permission))?.checked_sub(1)?;
        let mut access = File::options().read(true).write(true).open(format!("{SELINUXFS}/access")).ok()?;
        access.write_all(format!("{} {} {}", self.source, self.target, number("index")?).as_bytes()).ok()?;
        let mut reply = String::new();
        access.read_to_string(&mut reply).ok()?;
        let word = |index| u32::from_str_radix(reply.split_whitespace().nth(index)?, 16).ok();
        // The first word has the allowed permissions, and the sixth the flag of a permissive domain.
        Some(word(0)?.checked_shr(bit)? & 1 == 1 || word(5)? & 1 == 1)
    }
}

/// No finding on a host that does not enforce a policy.
pub(super) fn check(daemon: Option<&Daemon>) -> Vec<Finding> {
    if !fs::read(format!("{SELINUXFS}/enforce")).is_ok_and(|mode| mode == b"1") {
        return Vec::new();
    }
    let mounts = mountinfo::read().unwrap_or_default();
    let mount = daemon.and_then(|daemon| mounts.iter().rfind(|mount| mount.point == daemon.mounted_on()));
    std::iter::once(module()).chain(mount.map(denials).unwrap_or_default()).collect()
}

fn module() -> Finding {
    let mut label = [0; 256];
    let length = rustix::fs::getxattr("/proc/self/exe", "security.selinux", &mut label).unwrap_or(0);
    if type_of(&String::from_utf8_lossy(label.get(..length).unwrap_or_default())) == "lunfs_exec_t" {
        return Finding::ok(CHECK, "The policy has the module of lunfs.");
    }
    Finding::problem(
        CHECK,
        "This program lacks the label lunfs_exec_t, so the policy denies a mount from fstab.",
        "Install lunfs from a package or the tarball, and run: semodule --install \
         /usr/share/selinux/packages/lunfs.cil; restorecon /usr/sbin/lunfs /usr/lib/systemd/system-generators/lunfs",
    )
}

/// One finding for each domain that was denied access to `mount`, and still would be.
fn denials(mount: &Mount) -> Vec<Finding> {
    let context = mount.fs_options.split(',').find_map(|option| option.strip_prefix("context="));
    let label = context.map_or(DEFAULT_TYPE, type_of);
    // The kernel names a mount of the type fuseblk after its block device.
    let disk = fs::canonicalize(format!("/sys/dev/block/{}", mount.fs)).unwrap_or_else(|_| "fuse".into());
    let log = log();
    let own =
        log.lines().filter_map(Denial::parse).filter(|it| type_of(it.target) == label && disk.ends_with(it.device));
    let distinct = BTreeMap::from_iter(own.map(|it| ((it.source, it.class, it.permission), it)));
    let current = distinct.into_values().filter(|denial| denial.is_allowed_now() == Some(false));
    let by_domain = BTreeMap::from_iter(current.map(|denial| (type_of(denial.source), denial)));
    by_domain.values().map(|denial| describe(denial, label)).collect()
}

fn describe(denial: &Denial<'_>, label: &str) -> Finding {
    let domain = type_of(denial.source);
    let detail = format!(
        "SELinux denies {} ({domain}) the permission {} on the volume, whose files all have the label {label}.",
        denial.program, denial.permission
    );
    let remount = |label: &str| format!("Unmount the volume, and mount it with context=system_u:object_r:{label}:s0");
    let is_on = |name: &str| fs::read(format!("{SELINUXFS}/booleans/{name}")).is_ok_and(|it| it.starts_with(b"1"));
    let remedy = match REMEDIES.iter().find(|(known, ..)| *known == domain) {
        Some((_, Some(boolean), own)) if label == DEFAULT_TYPE && !is_on(boolean) => {
            format!("{} in fstab. Or open all FUSE mounts to it: setsebool -P {boolean} 1", remount(own))
        }
        Some((.., own)) if *own != label => format!("{} in fstab.", remount(own)),
        _ => format!("{} in fstab, where TYPE is a label that allows this access.", remount("TYPE")),
    };
    Finding::problem(CHECK, escape(detail.as_bytes()), remedy)
}

/// The third part of `user:role:type:level`.
fn type_of(context: &str) -> &str {
    context.split(':').nth(2).unwrap_or_default()
}

/// The kernel logs denials itself unless auditd runs.
fn log() -> String {
    let mut log = Command::new("dmesg").output().map(|output| output.stdout).unwrap_or_default();
    if let Ok(mut audit) = File::open(AUDIT_LOG) {
        let start = audit.metadata().map_or(0, |metadata| metadata.len().saturating_sub(AUDIT_TAIL_BYTES));
        audit.seek(SeekFrom::Start(start)).and_then(|_| audit.take(AUDIT_TAIL_BYTES).read_to_end(&mut log)).ok();
    }
    String::from_utf8_lossy(&log).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    const LINE: &str = "type=AVC msg=audit(1.5:7): avc:  denied  { read open } for  pid=9 comm=\"httpd\" name=\"a\" \
        dev=\"sdb\" ino=3 scontext=system_u:system_r:httpd_t:s0 tcontext=system_u:object_r:fusefs_t:s0 tclass=file";

    #[test]
    fn the_boolean_is_offered_only_for_a_mount_without_a_context() {
        let denial = Denial::parse(LINE).unwrap();
        assert_eq!([denial.program, denial.permission, denial.device, denial.class], ["httpd", "read", "sdb", "file"]);
        let remedy = |label| describe(&denial, label).remedy.unwrap();
        assert!(
            remedy("fusefs_t").contains("httpd_sys_content_t:s0") && remedy("fusefs_t").contains("httpd_use_fusefs")
        );
        assert!(remedy("tmp_t").contains("httpd_sys_content_t:s0") && !remedy("tmp_t").contains("setsebool"));
        assert!(remedy("httpd_sys_content_t").contains("TYPE"));
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn no_line_yields_a_path_or_a_control_character(at in 0..=LINE.len(), text in "[a./= {}\":\u{1b}é]{0,4}") {
            let line = format!("{}{text}{}", &LINE[..at], &LINE[at..]);
            if let Some(denial) = Denial::parse(&line) {
                prop_assert!(!denial.class.contains(['/', '.']) && !denial.permission.contains(['/', '.']));
                prop_assert!(!describe(&denial, DEFAULT_TYPE).detail.contains(char::is_control));
            }
        }
    }
}

//! Runs two Dovecot servers on one Maildir, with the settings of the manual.

use std::os::unix::fs::PermissionsExt;

use lunfs_tests::command::run;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;

const MAILS: &str = "300";

#[test]
fn dovecot_delivers_and_reads_mail_on_two_nodes() {
    need::tools(&["python3", "dovecot"]);
    let _watchdog = Watchdog::minutes("dovecot", 30);
    let Some(nodes) = Mounts::new("dovecot", 2) else { return };
    let work = nodes.path("");
    std::fs::set_permissions(&work, PermissionsExt::from_mode(0o755)).unwrap();
    let settings =
        if need::linux() < (6, 12) { "mail_fsync = always\nmmap_disable = yes" } else { "mail_fsync = always" };
    let script = need::repository().join("tests/suites/workloads/programs/mail.py");
    let outcome = run("python3", [script, work, MAILS.into(), settings.into(), nodes.dir(0), nodes.dir(1)]).ok();
    assert_eq!(outcome.stdout, format!("{MAILS} mails delivered and read\n"));
    nodes.end();
}

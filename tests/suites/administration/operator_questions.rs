//! The guards and the answers that an operator relies on, as shell scripts: alerts, history, locks and bug reports.
#![allow(clippy::unwrap_used)] // A failed check panics.

use std::process::Command;

use lunfs_tests::command::finish;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::watchdog::Watchdog;

/// `node NAME [OPTIONS]` mounts the volume on the directory NAME. `says TEXT COMMAND...` requires TEXT in the output,
/// and `fails` also a failure of the command. `lacks` requires that the command succeeds without printing TEXT. All
/// three leave the output in `$said`. `soon` repeats a command until it succeeds.
const PRELUDE: &str = include_str!("operator_questions/prelude.sh");

/// Runs `script` in namespaces of its own, so that it sees no other test's mounts, and its daemons end with it.
fn isolated(name: &'static str, script: &str) {
    need::root_and_fuse();
    need::tools(&["unshare", "ip", "curl", "flock"]);
    let (_watchdog, scratch) = (Watchdog::minutes(name, 5), Scratch::new(name));
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child", "bash", "-E", "-c"]);
    command.arg(format!("{PRELUDE}\n{script}")).arg("bash").arg(scratch.dir()).arg(need::lunfs());
    finish(command).ok();
}

#[test]
fn lacks_fails_if_its_command_fails() {
    isolated(
        "ask-lacks",
        r##"
        lacks secret echo public
        if lacks secret echo secret || lacks secret false || lacks '(' echo public; then false; fi
        "##,
    );
}

#[test]
fn no_process_of_a_mount_keeps_a_descriptor_of_its_caller() {
    isolated(
        "ask-descriptors",
        r##"
        node a services
        lunfs service add a app -- sleep 600
        lunfs umount a
        program 755 "#!/bin/sh\ntouch $here/notified\n"
        touch input
        node a services,metrics=127.0.0.1:9745 < input > output 2> errors 7> other
        soon test -e notified
        soon says running lunfs status a
        # find fails if a descriptor is closed meanwhile, so the volume shows that it has listed those of the daemon.
        says "$here/volume.img" find /proc/[0-9]*/fd -type l -printf '%l\n'
        lacks "$here/(input|output|errors|other)" echo "$said"
        lunfs umount a
        "##,
    );
}

#[test]
fn any_name_works_as_a_mount_point_and_in_a_remedy() {
    isolated(
        "ask-names",
        r##"
        for name in "my data" "it's \\" $'two\nlines' $'donn\351es'; do
            mkdir "$name"
            lunfs mount volume.img "$name" -o addr=127.0.0.1
            says HEALTHY lunfs status
            lunfs sync "$name"
            lunfs df "$name"
            lunfs freeze "$name"
            eval "$(lunfs status | grep -ao 'lunfs thaw .*')"
            lunfs restart "$name"
            lunfs status --check
            lunfs umount "$name"
        done
        "##,
    );
}

#[test]
fn doctor_finds_its_volumes_and_judges_fstab_as_a_mount_would() {
    isolated("ask-doctor", include_str!("operator_questions/doctor.sh"));
}

#[test]
fn an_event_program_that_cannot_run_or_has_failed_is_a_problem_and_routine_work_is_no_fault() {
    isolated("ask-alerts", include_str!("operator_questions/alerts.sh"));
}

#[test]
fn every_node_names_the_file_the_node_and_the_process_of_a_lock() {
    isolated("ask-locks", include_str!("operator_questions/locks.sh"));
}

#[test]
fn each_change_is_an_event_with_its_user_and_without_secrets() {
    isolated("ask-history", include_str!("operator_questions/history.sh"));
}

#[test]
fn a_report_has_the_state_of_a_hung_mount_and_no_secret() {
    isolated("ask-report", include_str!("operator_questions/report.sh"));
}

#[test]
fn quota_paths_are_not_misread_and_limits_are_metrics_and_can_be_restored() {
    isolated("ask-quotas", include_str!("operator_questions/quotas.sh"));
}

#[test]
fn settings_of_the_volume_apply_to_all_nodes_and_outlive_them() {
    isolated("ask-volume-settings", include_str!("operator_questions/volume_settings.sh"));
}

#[test]
fn a_remount_changes_the_settings_of_a_node_in_use() {
    isolated("ask-node-settings", include_str!("operator_questions/remount.sh"));
}

#[test]
fn one_command_turns_quotas_on_while_three_nodes_write() {
    need::tools(&["setpriv"]);
    isolated("ask-quotas-online", include_str!("operator_questions/quotas_online.sh"));
}

#[test]
fn every_node_names_the_program_that_holds_a_deleted_file() {
    isolated("ask-deleted", include_str!("operator_questions/deleted_files.sh"));
}

#[test]
fn the_only_mount_point_may_be_omitted() {
    isolated(
        "ask-only-volume",
        r##"
        fails "no lunfs" lunfs service list
        node a services
        lunfs service add job -- sleep 600
        says job lunfs service list
        lunfs freeze
        lunfs thaw
        lunfs quota set --user 1000 --limit 1M
        fails typo lunfs freeze typo
        fails typo lunfs service disable ./typo job
        lunfs service disable job
        node b
        fails "$here/b" lunfs freeze
        lunfs umount a
        lunfs umount b
        "##,
    );
}

#[test]
fn doctor_and_restart_report_a_service_that_dies() {
    isolated(
        "ask-dying-service",
        r##"
        node a services
        lunfs service add a job -- sh -c "test ! -e $here/broken || { sleep 0.5; exit 3; }; exec sleep 600"
        lunfs doctor a
        touch broken
        fails job lunfs service restart a job
        soon fails "PROBLEM .*job" lunfs doctor a
        lunfs umount a
        "##,
    );
}

#[test]
fn filefrag_finds_the_extents_of_a_file_on_a_block_device() {
    need::tools(&["losetup", "filefrag"]);
    isolated(
        "ask-filefrag",
        r##"
        device=$(losetup -f --show volume.img)
        trap 'losetup -d "$device"' EXIT
        mkdir a
        lunfs mount "$device" a -o addr=127.0.0.1
        head -c 1M /dev/urandom > a/file
        says "[1-9] extents? found" filefrag a/file
        block=$(filefrag -e -b4096 a/file | awk '$1 == "0:" {print $4 + 0}')
        sync a/file
        cmp -n 4096 a/file <(dd if="$device" bs=4096 skip="$block" count=1 iflag=direct status=none)
        lunfs umount a
        "##,
    );
}

#[test]
fn a_refused_remount_does_not_print_the_password_of_an_agent() {
    isolated(
        "ask-remount",
        r##"
        node a
        remount() { lunfs mount volume.img a -o 'remount,fence="agent:fence_pve,password=hidden"'; }
        fails "cannot be changed by a remount" remount
        test "${said//hidden}" = "$said"
        lunfs umount a
        "##,
    );
}

#[test]
fn stat_shows_at_once_what_a_command_has_changed_in_a_directory() {
    isolated(
        "ask-ctime",
        r##"
        node a services,quota=on
        mkdir a/www
        cached() { stat -c '%z %y %b %s' a a/www; }
        is_current() { test "$(cached)" = "$(stat --cached=never -c '%z %y %b %s' a a/www)"; }
        cached && lunfs quota a set --dir "$here/a/www" --limit 4M && is_current || false
        cached && lunfs standby a a && is_current || false
        cached && lunfs unstandby a a && is_current || false
        lunfs umount a
        "##,
    );
}

#[test]
fn top_lists_a_scrub() {
    isolated(
        "ask-top-scrub",
        r##"
        node a
        node b
        head -c 64M /dev/zero > b/big
        lunfs scrub b --data --rate 1M &
        soon says '^b +- +[(]scrub[)] .* [0-9.]+ [KM]iB ' lunfs top a
        lunfs scrub b --cancel
        wait $! || true
        lunfs umount a
        lunfs umount b
        "##,
    );
}

#[test]
fn a_full_quota_is_a_warning_on_every_node() {
    isolated(
        "ask-full-quota",
        r##"
        node a
        node b
        mkdir a/www
        lunfs quota a set --dir "$here/a/www" --limit 4M
        lacks "quota is full" lunfs status a
        fails "quota exceeded" dd if=/dev/zero of=a/www/big bs=1M count=8 conv=fsync
        says "HEALTHY, 2 nodes; 1 quota is full" lunfs status a
        lunfs status --check a
        soon says "1 quota is full: dir [0-9]+.*EDQUOT" lunfs status b
        rm a/www/big
        soon lacks "quota is full" lunfs status a
        soon lacks "quota is full" lunfs status b
        lunfs umount a
        lunfs umount b
        "##,
    );
}

#[test]
fn fstab_with_cr_line_ends_is_reported_and_no_message_has_a_control_sequence() {
    isolated(
        "ask-cr",
        r##"
        printf '# volumes\r%s /mydata lunfs _netdev 0 2\r' "$here/volume.img" > fstab
        fails "line 1 has CR line ends" lunfs doctor
        fails "line 1 has CR line ends" lunfs doctor volume.img
        says "line 1 has CR line ends" lunfs report volume.img
        : > fstab
        node a
        mkdir a/$'\e[2J'
        says '\\u\{1b\}' lunfs sync a/$'\e[2J'
        fails '\\u\{1b\}' lunfs sync a/$'\e[2J'/missing
        lunfs umount a
        "##,
    );
}

#[test]
fn every_node_knows_the_last_scrub_and_the_timer_skips_a_recent_one() {
    isolated("ask-scrub", include_str!("operator_questions/scrub.sh"));
}

#[test]
fn a_new_node_has_its_name_at_once_and_a_forgotten_one_leaves_nothing() {
    isolated("ask-nodes", include_str!("operator_questions/nodes.sh"));
}

#[test]
fn a_private_layer_on_either_host_keeps_the_second_host_out() {
    need::tools(&["losetup", "nsenter"]);
    isolated("ask-private-layers", include_str!("operator_questions/private_layers.sh"));
}

#[test]
fn blocked_writes_reach_the_local_disk_only_encrypted() {
    need::tools(&["fio"]);
    isolated("ask-spill", include_str!("operator_questions/spill.sh"));
}

#[test]
fn no_process_of_a_mount_dumps_core() {
    need::tools(&["python3", "setpriv"]);
    isolated("ask-core-dumps", include_str!("operator_questions/core_dumps.sh"));
}

#[test]
fn a_file_that_gets_a_password_or_a_key_becomes_private() {
    need::tools(&["python3", "setpriv"]);
    isolated("ask-secrets", include_str!("operator_questions/secrets.sh"));
}

//! The guards and the answers that an operator relies on, as shell scripts: alerts, history, locks and bug reports.
#![allow(clippy::unwrap_used, missing_docs)] // A failed check panics.

use std::process::Command;

use lunfs_tests::command::finish;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::watchdog::Watchdog;

/// `node NAME [OPTIONS]` mounts the volume on the directory NAME. `says TEXT COMMAND...` requires TEXT in the output,
/// `lacks` its absence, and `fails` also a failure of the command. `soon` repeats a command until it succeeds.
const PRELUDE: &str = r##"
    set -euo pipefail
    trap 'echo "line $LINENO: $BASH_COMMAND; the last output was: ${said:-}" >&2' ERR
    here=$1
    cd "$here"
    ip link set lo up
    mount -t tmpfs -o mode=755 run /run
    mkdir /run/bin /run/alerts
    ln -s "$2" /run/bin/lunfs
    PATH=/run/bin:$PATH
    export LUNFS_NOTIFY=/run/alerts/notify LIBMOUNT_FSTAB=$here/fstab SUDO_USER=ann
    touch fstab
    lunfs mkfs -q -j 3 -J 8M volume.img 256M
    node() { mkdir -p "$1"; lunfs mount volume.img "$1" -o "node=$1,addr=127.0.0.1,dead_after=120,${2:-}"; }
    says() { said=$("${@:2}" 2>&1) || true; grep -qaE -- "$1" <<< "$said"; }
    lacks() { ! says "$@"; }
    fails() { ! said=$("${@:2}" 2>&1) && grep -qaE -- "$1" <<< "$said"; }
    soon() { for _ in $(seq 600); do "$@" && return; sleep 0.1; done; false; }
    program() { printf "$2" > $LUNFS_NOTIFY; chmod "$1" $LUNFS_NOTIFY; }
"##;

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
        lacks "$here/(input|output|errors|other)" find /proc/[0-9]*/fd -type l -printf '%l\n'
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
    isolated(
        "ask-doctor",
        r##"
        says "no volume" lunfs doctor
        line() { echo "$here/volume.img $here/a $1 _netdev,x-systemd.mount-timeout=900,$2 0 2" > fstab; }
        line lunfs services
        says "ok +fstab" lunfs doctor
        for options in servces dead-after=30 lease=never single,services metrics_token=/none fence=agent:x,password=hidden; do
            line lunfs $options
            fails "PROBLEM +fstab" lunfs doctor
            lacks hidden lunfs doctor
        done
        line gfs2 rw
        says "WARNING +fstab .*type gfs2" lunfs doctor volume.img
        line lunfs cache=500T
        says "WARNING +fstab .*memory" lunfs doctor
        mkdir a
        says "warning: cache=" lunfs mount -f -o cache=500T volume.img a
        node a
        says "\"volumes\":\{\"$here/a\":" lunfs doctor --json
        lunfs umount a
        "##,
    );
}

#[test]
fn an_event_program_that_cannot_run_or_has_failed_is_a_problem_and_routine_work_is_no_fault() {
    isolated(
        "ask-alerts",
        r##"
        node a
        program 644 '#!/bin/sh\n'
        fails "chmod \+x" lunfs status --check a
        rm $LUNFS_NOTIFY
        ln -s "$here/a/notify" $LUNFS_NOTIFY
        fails "on a lunfs volume" lunfs status --check a
        rm $LUNFS_NOTIFY
        program 755 '#!/bin/sh\r\n'
        fails CRLF lunfs doctor a
        program 755 "#!/bin/sh\necho \$LUNFS_EVENT >> $here/kinds\necho hidden >&2\ntest \$LUNFS_EVENT != volume_frozen\n"
        lunfs status --check a
        lunfs scrub a
        lunfs freeze a
        lunfs thaw a
        soon grep -q volume_thawed kinds
        grep -q scrub_finished kinds
        lacks fault cat kinds
        fails "has failed for the event volume_frozen: exit status: 1" lunfs status --check a
        lacks hidden lunfs status a
        lunfs clear a
        lunfs status --check a
        lunfs umount a
        "##,
    );
}

#[test]
fn every_node_names_the_file_the_node_and_the_process_of_a_lock() {
    isolated(
        "ask-locks",
        r##"
        for name in a b c; do node $name; done
        mkdir a/many
        # More locks than a reply lists, on inodes that sort first.
        (for number in $(seq 300); do exec {file}> b/many/$number; flock $file; done; touch taken; exec sleep 600) & many=$!
        soon test -e taken
        flock -o b/nightly.lock sh -c 'touch held; until [ -e done ]; do sleep 0.1; done' & holder=$!
        soon test -e held
        flock a/nightly.lock true & waiter=$!
        soon says "a +$waiter +flock +waits +exclusive flock +$here/a/nightly.lock" lunfs locks a
        says "b +$holder +flock +holds +exclusive flock +$here/a/nightly.lock" lunfs locks a
        says "left out +102 " lunfs locks a
        says "b +$holder +flock +holds .*/c/nightly.lock" lunfs locks --path c/nightly.lock
        says "a +$waiter +flock +waits" lunfs locks --path c/nightly.lock
        lacks many lunfs locks --path c/nightly.lock
        install -m 755 "$2" /run/copy
        chmod a+rx .
        says "b +$holder +- +holds +exclusive flock +inode " setpriv --reuid 65534 /run/copy locks a
        daemon=$(grep -l '/b"' /run/lunfs/*.json | xargs grep -o '"pid":[0-9]*' | cut -d: -f2)
        kill -STOP "$daemon"
        says "no reply from +b " lunfs locks a
        kill -CONT "$daemon"
        touch done
        kill $many
        wait
        for name in a b c; do lunfs umount $name; done
        "##,
    );
}

#[test]
fn each_change_is_an_event_with_its_user_and_without_secrets() {
    isolated(
        "ask-history",
        r##"
        lunfs label volume.img offline
        lunfs journals volume.img add
        node a services,metrics=127.0.0.1:9745
        node b
        mkdir a/private
        lunfs quota b/private set --dir "$here/b/private" --limit 1M
        lunfs fence set a reservation
        lunfs fence set a reservation
        lunfs service add a app --env KEY=hidden -- sh -c 'exec sleep 600' hidden
        fails "no service" lunfs service rm a typo
        lunfs status a
        lunfs events --changes b | sed -n 's/.* user ann on \(.*\) ran: lunfs /\1 /p' | diff - <(printf '%s\n' \
            "$(uname -n) label volume.img offline" \
            "$(uname -n) journals volume.img add" \
            "b quota b/private set --dir $here/b/private --limit 1M" \
            "a fence set a reservation" \
            "a fence set a reservation" \
            "a service add a app --env ... -- ...")
        page() { curl -s --noproxy '*' "$@" http://127.0.0.1:9745/status.json; }
        soon says "lunfs quota b/private" page
        says "ran: lunfs quota" page -H "Via: proxy"
        lacks "private|user ann" page -H "Via: proxy"
        for name in a b; do lunfs umount $name; done
        lunfs fsck -n volume.img
        "##,
    );
}

#[test]
fn a_report_has_the_state_of_a_hung_mount_and_no_secret() {
    isolated(
        "ask-report",
        r##"
        echo "/dev/none /none lunfs metrics_token=hidden,fence=agent:fence_pve,password=hidden 0 0" > fstab
        node a services
        echo hidden > a/file
        fails hidden lunfs service add a app --env KEY=hidden -- sh -c 'echo hidden; exit 1'
        says hidden lunfs status a
        lunfs report > report
        for text in "$(uname -r)" "service app has failed" "node a joined" "fstab: /dev/none" "dead_after=120"; do
            says "$text" cat report
        done
        lacks hidden cat report
        daemon=$(grep -oh '"pid":[0-9]*' /run/lunfs/*.json | cut -d: -f2)
        kill -STOP "$daemon"
        lunfs report > report
        kill -CONT "$daemon"
        says "UNKNOWN" cat report
        says "node a joined" cat report
        lunfs umount a
        "##,
    );
}

#[test]
fn quota_paths_are_not_misread_and_limits_are_metrics_and_can_be_restored() {
    isolated(
        "ask-quotas",
        r##"
        node a quota=on,quota_quantum=1,metrics=127.0.0.1:9745
        odd=$'it\'s $(odd)\n\351'
        mkdir -p a/www a/home/ann/www a/home/bob "a/$odd"
        in_dir() { (cd "$1" && "${@:2}"); }
        for path in ./www www . ../bob; do
            fails "could mean" in_dir a/home/ann lunfs quota "$here/a" set --dir $path --limit 1M
        done
        fails "could mean" in_dir a/home/bob lunfs quota "$here/a" set --dir ./www --limit 1M
        fails "could mean" lunfs quota a/home/ann set --dir /www --limit 1M
        in_dir a/home/bob lunfs quota "$here/a" set --dir www --limit 1M
        lunfs quota a set --dir "./$odd" --limit 2M --warn 1M
        lunfs quota a set --user 33 --limit 3M
        head -c 900K /dev/zero > a/www/site
        metrics() { curl -s --noproxy '*' http://127.0.0.1:9745/metrics; }
        soon says 'lunfs_quota_used_bytes.*kind="dir".* 9[0-9]{5}' metrics
        says 'lunfs_quota_limit_bytes.*kind="user",id="33". 3145728' metrics
        lacks www metrics
        lunfs quota a export > limits
        test "$(grep -ac '^limit -' limits)" = 3
        lunfs umount a
        lunfs mkfs -q -f -j 3 -J 8M volume.img
        node a quota=on
        mkdir a/www
        fails "cannot open directory" sh limits a
        mkdir "a/$odd"
        sh limits a
        lunfs quota a export | cmp - limits
        lunfs umount a
        "##,
    );
}

#[test]
fn every_node_knows_the_last_scrub_and_the_timer_skips_a_recent_one() {
    isolated(
        "ask-scrub",
        r##"
        node a
        says "last scrub +none" lunfs status a
        node b metrics=127.0.0.1:9745
        lunfs install --destdir root --prefix /run/installed > /dev/null
        cp -a root/run/installed /run
        timer() { eval "$(sed -n "s|%f|$1|; s/^ExecStart=//p" /run/installed/lib/systemd/system/lunfs-scrub@.service)"; }
        says "state +finished" timer a
        says "state +skipped" timer b
        soon says 'lunfs_last_scrub_timestamp_seconds.* [1-9][0-9]{9}' curl -s --noproxy '*' http://127.0.0.1:9745/metrics
        for name in a b; do lunfs umount $name; done
        node c
        says "last scrub +20.* on a, 0 bad blocks" lunfs status c
        says "state +finished" lunfs scrub --older-than 0 c
        says "last scrub +20.* on c, 0 bad blocks" lunfs status c
        lunfs umount c
        "##,
    );
}

#[test]
fn a_new_node_has_its_name_at_once_and_a_forgotten_one_leaves_nothing() {
    isolated(
        "ask-nodes",
        r##"
        program 755 "#!/bin/sh\necho \$LUNFS_EVENT \$LUNFS_EVENT_NODE >> $here/kinds\n"
        for name in a b; do node $name services; done
        for round in 1 2 3 4 5 6; do
            node c$round services
            lunfs standby b c$round
            lunfs unstandby a c$round
            lunfs umount c$round
        done
        lacks "node_joined [0-9]" cat kinds
        node c services
        lunfs service add a app --nodes a,b,c -- sleep 600
        lunfs service move a app c
        lunfs standby a c
        lunfs umount c
        soon says "lunfs service set $here/a app --nodes a,b$" lunfs forget a c
        lacks "standby|moved to" lunfs service list b
        for name in a b; do lunfs umount $name; done
        "##,
    );
}

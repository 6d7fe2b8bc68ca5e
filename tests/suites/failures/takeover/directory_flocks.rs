//! flock(2) on a directory excludes other nodes, also while daemons are replaced.

use lunfs_tests::command::Outcome;

use super::program::Program;
use super::*;

const PLAIN: &str = "fd('dir', os.O_RDONLY)";
/// The flags of Python programs that insist on a directory, and those of opendir(3).
const LISTINGS: [&str; 2] = ["fd('dir', os.O_DIRECTORY)", "fd('dir', os.O_DIRECTORY | os.O_NONBLOCK)"];
const CLOSE: &str = "os.close(files.pop('dir'))";

fn locking(descriptor: &str, mode: &str) -> String {
    format!("fcntl.flock({descriptor}, fcntl.LOCK_{mode} | fcntl.LOCK_NB)")
}

/// Locks exclusively. An open for a listing does not wait for the keeper to drop the blocker of an earlier one.
fn lock_when_unblocked(program: &mut Program, descriptor: &str) {
    until("the blocker is gone", WAIT_MAX, || {
        let is_granted = program.eval(&locking(descriptor, "EX")) == "None";
        if !is_granted {
            program.succeeds(&[CLOSE]);
        }
        is_granted
    });
}

fn pair_with_directory(name: &'static str) -> Pair {
    let pair = Pair::new(name);
    fs::create_dir(pair.peer.path("dir")).unwrap();
    pair.file("dir/count", "0");
    pair
}

fn try_flock(mode: &str, path: &Path) -> Outcome {
    run("flock", [mode.as_ref(), "-n".as_ref(), path.as_os_str(), "true".as_ref()])
}

fn waits_for_lock(waiter: &Child) -> bool {
    let pid = waiter.id().to_string();
    let locks = fs::read_to_string("/proc/locks").unwrap();
    locks.lines().any(|line| line.contains("->") && line.split_whitespace().any(|word| word == pid))
}

#[test]
fn jobs_under_the_lock_of_a_directory_run_one_at_a_time() {
    let pair = pair_with_directory("dirlock-jobs");
    let script = r#"job() { for _ in $(seq 10); do
            flock "$1" sh -c 'read -r n <"$0"; sleep 0.01; echo $((n + 1)) 1<>"$0"' "$1/count"
        done; }
        job "$1" & job "$1" & job "$2" & job "$2"; wait"#;
    bash(script, [pair.node.path("dir"), pair.peer.path("dir")]).ok();
    assert_eq!(fs::read_to_string(pair.node.path("dir/count")).unwrap(), "40\n");
    pair.end();
}

#[test]
fn shared_locks_of_a_directory_coexist_and_exclude_an_exclusive_one() {
    let pair = pair_with_directory("dirlock-modes");
    let (here, there) = (pair.node.path("dir"), pair.peer.path("dir"));
    let (mut program, mut peer) = (Program::on(pair.node.dir()), Program::on(pair.peer.dir()));
    program.succeeds(&[&locking(PLAIN, "EX")]);
    try_flock("-x", &there).status_is(&[1]);
    try_flock("-s", &there).status_is(&[1]);
    assert_eq!(names(&there), ["count"]);
    program.succeeds(&[&locking(PLAIN, "SH")]);
    peer.succeeds(&[&locking(PLAIN, "SH")]);
    for dir in [&here, &there] {
        try_flock("-x", dir).status_is(&[1]);
        try_flock("-s", dir).ok();
    }
    program.succeeds(&[CLOSE]);
    try_flock("-x", &here).status_is(&[1]);
    peer.succeeds(&["fcntl.flock(fd('dir'), fcntl.LOCK_EX)"]);
    try_flock("-s", &here).status_is(&[1]);
    drop((program, peer));
    try_flock("-x", &here).ok();
    // The root has a node ID of its own.
    let root = File::open(pair.peer.dir()).unwrap();
    flock(&root, FlockOperation::LockExclusive).unwrap();
    try_flock("-x", pair.node.dir()).status_is(&[1]);
    drop(root);
    pair.end();
}

#[test]
fn a_directory_that_is_only_open_starves_no_lock_and_can_be_locked_later() {
    let pair = pair_with_directory("dirlock-idle");
    let mut programs = [pair.node.dir(), pair.peer.dir()].map(Program::on);
    for program in &mut programs {
        program.succeeds(&[PLAIN]);
    }
    for dir in [pair.node.path("dir"), pair.peer.path("dir"), pair.node.path("dir")] {
        try_flock("-x", &dir).ok();
    }
    for (holder, other) in [(1, 0), (0, 1)] {
        programs[holder].succeeds(&["fcntl.flock(fd('dir'), fcntl.LOCK_EX)"]);
        programs[other].gets("EAGAIN", &[&locking(PLAIN, "SH")]);
        programs[holder].succeeds(&["fcntl.flock(fd('dir'), fcntl.LOCK_UN)"]);
    }
    drop(programs);
    pair.end();
}

#[test]
fn a_second_holder_that_has_opened_the_directory_for_a_listing_cannot_write() {
    let pair = pair_with_directory("dirlock-listing");
    let (mut first, mut second) = (Program::on(pair.peer.dir()), Program::on(pair.node.dir()));
    let mut bystander = Program::on(pair.node.dir());
    second.succeeds(&["fd('dir/count')"]);
    for (one, other) in [(PLAIN, LISTINGS[0]), (LISTINGS[0], LISTINGS[1]), (LISTINGS[1], LISTINGS[0])] {
        lock_when_unblocked(&mut first, one);
        first.succeeds(&["write('dir/first', '')"]);
        lock_when_unblocked(&mut second, other);
        second.gets("ENOLCK", &["os.write(fd('dir/count'), b'1')", "write('dir/second', '')"]);
        second.gets("False", &["shell(f'touch {ROOT}/dir/child') == 0"]);
        bystander.succeeds(&["write('other', '')"]);
        first.succeeds(&["write('dir/first', '')", CLOSE]);
        second.gets("ENOLCK", &["write('dir/second', '')"]);
        second.succeeds(&[CLOSE]);
        until("the program may write", WAIT_MAX, || second.eval("write('other', '')") == "None");
        // Without a peer's lock it works, and excludes the peer.
        lock_when_unblocked(&mut second, other);
        second.succeeds(&["write('other', '')"]);
        try_flock("-s", &pair.peer.path("dir")).status_is(&[1]);
        second.succeeds(&[CLOSE]);
    }
    assert_eq!(names(&pair.peer.path("dir")), ["count", "first"]);
    assert_eq!(fs::read(pair.peer.path("dir/count")).unwrap(), b"0");
    drop((first, second, bystander));
    pair.end();
}

#[test]
fn a_second_holder_cannot_write_however_late_it_locks_and_wherever_its_descriptor_is() {
    let pair = pair_with_directory("dirlock-late");
    let mut first = Program::on(pair.peer.dir());
    first.succeeds(&[&locking(PLAIN, "EX")]);
    let write = "os.pwrite(fd('dir/count'), b'0', 0)";
    let set_ups = [
        "None",
        "[os.open('/dev/null', os.O_RDONLY) for _ in range(200)]",
        "files.update(dir=os.dup2(old := files['dir'], 500)) or os.close(old)",
        "[os.dup(os.open(at('dir'), flags)) for flags in (os.O_DIRECTORY, os.O_PATH)]",
    ];
    for set_up in set_ups {
        // One expression leaves no time between the permitted write and the one under the lock.
        let steps = [LISTINGS[0], write, set_up, write, &locking(LISTINGS[0], "EX"), "os.write(fd('dir/count'), b'1')"];
        // The blocker of the previous holder may still refuse the lock itself.
        until("the lock is granted", WAIT_MAX, || {
            let result = Program::on(pair.node.dir()).eval(&format!("[({})]", steps.join("), (")));
            assert!(["EAGAIN", "ENOLCK"].contains(&&*result), "{set_up}: {result}");
            result == "ENOLCK"
        });
    }
    assert_eq!(fs::read(pair.peer.path("dir/count")).unwrap(), b"0");
    drop(first);
    pair.end();
}

#[test]
fn a_thread_that_lists_directories_without_o_directory_stops_asking_for_their_locks() {
    let pair = pair_with_directory("dirlock-walker");
    let (mut holder, mut walker) = (Program::on(pair.peer.dir()), Program::on(pair.node.dir()));
    holder.succeeds(&[&locking(PLAIN, "EX")]);
    // Only an open that has asked the peer blocks the lock.
    until("the open does not ask", WAIT_MAX, || {
        walker.gets("['count']", &[&format!("os.listdir({PLAIN})")]);
        walker.succeeds(&[CLOSE]);
        let is_granted = walker.eval(&locking(PLAIN, "EX")) == "None";
        if is_granted {
            walker.gets("ENOLCK", &["write('dir/count', '1')"]);
        }
        walker.succeeds(&[CLOSE]);
        is_granted
    });
    drop((holder, walker));
    pair.end();
}

#[test]
fn a_waiter_for_a_directory_waits_through_a_restart_and_a_crash_of_its_daemon() {
    let pair = pair_with_directory("dirlock-waiter");
    let mut holder = Program::on(pair.peer.dir());
    holder.succeeds(&[&locking(PLAIN, "EX")]);
    let mut waiter = Command::new("flock").arg(pair.node.path("dir")).arg("true").spawn().unwrap();
    until("it waits", WAIT_MAX, || waits_for_lock(&waiter));
    pair.restart();
    pair.node.crash();
    try_flock("-x", &pair.node.path("dir")).status_is(&[1]);
    assert!(waiter.try_wait().unwrap().is_none());
    drop(holder);
    assert!(waiter.wait().unwrap().success());
    pair.end();
}

#[test]
fn the_lock_of_a_directory_outlives_its_daemon_unless_a_peer_has_had_it() {
    let pair = pair_with_directory("dirlock-holder");
    let there = pair.peer.path("dir");
    let mut holder = Program::on(pair.node.dir());
    holder.succeeds(&[&locking(PLAIN, "EX")]);
    pair.node.crash();
    holder.succeeds(&["write('dir/count', '1')"]);
    let mut waiter = Command::new("flock").arg(&there).arg("true").spawn().unwrap();
    until("it waits", WAIT_MAX, || waits_for_lock(&waiter));
    pair.restart();
    holder.succeeds(&["write('dir/count', '2')", "os.fsync(fd('dir/count'))"]);
    try_flock("-x", &there).status_is(&[1]);
    assert!(waiter.try_wait().unwrap().is_none());

    pair.without_daemon(|| assert!(waiter.wait().unwrap().success()));
    holder.gets("EIO", &["write('dir/count', '3')"]);
    assert_eq!(pair.lost_paths().len(), 1);
    drop(holder);
    until("the refusal has ended", WAIT_MAX, || fs::write(pair.node.path("other"), "").is_ok());
    pair.end();
}

#[test]
fn the_lock_of_a_directory_outlives_a_daemon_that_dies_just_after_its_reply_to_the_open() {
    let pair = pair_with_directory("dirlock-unconfirmed");
    let mut holder = Program::on(pair.node.dir());
    let daemon = daemon_at(pair.node.dir()).to_string();
    // Each thread stops for a second after each of its replies.
    let arguments = ["-f", "-o", "/dev/null", "--trace=writev", "--inject=writev:delay_exit=1s", "-p", &daemon];
    let mut tracer = Command::new("strace").args(arguments).stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = BufReader::new(tracer.stderr.take().unwrap()).lines();
    assert!(messages.next().unwrap().unwrap().contains("attached"));
    holder.succeeds(&[&locking(PLAIN, "EX")]);
    pair.node.crash();
    tracer.kill().and_then(|()| tracer.wait()).unwrap();
    holder.succeeds(&["write('dir/count', '1')"]);
    try_flock("-x", &pair.peer.path("dir")).status_is(&[1]);
    drop(holder);
    pair.end();
}

#[test]
fn a_node_that_caches_the_locks_of_directories_leaves_cleanly() {
    let mut pair = Pair::new("dirlock-leave");
    for number in 0..16 {
        let dir = pair.node.path(&number.to_string());
        fs::create_dir(&dir).unwrap();
        try_flock("-x", &dir).ok();
    }
    pair.node.umount();
    pair.node = Detached::mount(pair.volume.image(), pair.scratch.path("again"), "node=node");
    let mut events = String::new();
    until("the log has the end of the first mount", WAIT_MAX, || {
        events = run(need::lunfs(), ["events".as_ref(), pair.peer.dir().as_os_str()]).ok().stdout;
        events.contains("node node left") || events.contains("without leaving cleanly")
    });
    assert!(!events.contains("without leaving cleanly"), "{events}");
    pair.end();
}

//! A program sees every change and lock that it was granted, or gets errors until it is restarted.

use lunfs_tests::cgroup::Cgroup;
use lunfs_tests::command::finish;
use lunfs_tests::nodes::{Io, Nodes};

use super::program::Program;
use super::*;

/// Runs a script as a program that ends with it.
pub(super) fn session<const N: usize>(script: &str, paths: [&Path; N]) -> lunfs_tests::command::Outcome {
    let group = Cgroup::create();
    let mut command = group.command("bash");
    command.args(["-ec", script, "-"]).args(paths);
    finish(command)
}

impl Pair {
    pub(super) fn lunfs(&self, command: &str) -> lunfs_tests::command::Outcome {
        run(need::lunfs(), [command.as_ref(), "--json".as_ref(), self.node.dir().as_os_str()])
    }

    /// Waits until `is_current` accepts the node's loss as status shows it, and returns the loss.
    #[track_caller]
    pub(super) fn loss(&self, is_current: impl Fn(&Value) -> bool) -> Value {
        let mut loss = Value::Null;
        until("status shows the loss", WAIT_MAX, || {
            let status: Value = serde_json::from_str(&self.lunfs("status").stdout).unwrap();
            let reports = status["volumes"][self.node.dir().to_str().unwrap()]["faults"]["reports"].as_array();
            loss = reports.and_then(|all| all.first()).map_or(Value::Null, |report| report["loss"].clone());
            is_current(&loss)
        });
        loss
    }

    pub(super) fn lost_paths(&self) -> Vec<String> {
        let files = &self.loss(Value::is_object)["files"];
        files.as_array().unwrap().iter().map(|file| file["path"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns when the peer has recovered the node, and so its locks are free.
    fn await_recovery(&self) {
        run("flock", [self.peer.path("probe").as_os_str(), "true".as_ref()]).ok();
    }

    /// A program that holds the lock for [`Pair::await_recovery`], and so always loses one.
    fn holder_of_probe(&self) -> Program {
        self.file("probe", "");
        let mut program = Program::on(self.node.dir());
        program.succeeds(&["fcntl.flock(fd('probe'), fcntl.LOCK_EX)"]);
        program
    }
}

#[test]
fn lost_changes_fail_and_the_node_refuses_changes_until_the_program_and_its_children_have_exited() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-changes");
    fs::create_dir(pair.peer.path("dir")).unwrap();
    for name in ["written", "chmod", "log", "dir/removed", "dir/moved", "dir/kept"] {
        pair.file(name, "original");
    }
    let mut program = Program::on(pair.node.dir());
    program.succeeds(&[
        "fd('log')",
        "write('written', 'new')",
        "os.chmod(at('chmod'), 0o600)",
        "write('dir/made', '')",
    ]);
    program.succeeds(&["os.unlink(at('dir/removed'))", "os.rename(at('dir/moved'), at('dir/target'))"]);
    pair.node.crash();

    let check = |program: &mut Program| {
        program.gets("EIO", &["read('written')", "os.stat(at('chmod'))", "os.listdir(at('dir'))"]);
        for name in ["made", "removed", "moved", "target"] {
            program.gets("EIO", &[&format!("os.stat(at('dir/{name}'))")]);
        }
        program.gets("original", &["read('dir/kept')", "read('log')"]);
        program.gets("ENOENT", &["read('dir/never')"]);
        program.gets("EIO", &["os.write(fd('log'), b'x')", "write('other', '')", "os.unlink(at('log'))"]);
        program.gets("False", &["shell(f'mkdir {ROOT}/child') == 0"]);
    };
    check(&mut program);
    let lost = ["/chmod", "/dir/made", "/dir/moved", "/dir/removed", "/dir/target", "/written"];
    assert_eq!(pair.lost_paths(), lost);
    assert_eq!(pair.loss(Value::is_object)["processes"][0]["pid"], program.pid());
    fs::write(pair.peer.path("from the peer"), "").unwrap();
    pair.restart();
    check(&mut program);
    pair.node.crash();
    check(&mut program);

    let child: u32 = program.eval("subprocess.Popen(['sleep', '600']).pid").parse().unwrap();
    pair.loss(|loss| loss["process_count"] == 2);
    program.kill();
    pair.loss(|loss| loss["process_count"] == 1 && loss["processes"][0]["pid"] == child);
    check(&mut program.sibling(pair.node.dir()));
    drop(program);
    assert_eq!(fs::read(pair.node.path("written")).unwrap(), b"original");
    writable(&pair.node.path("written")).sync_all().unwrap();
    assert_eq!(names(&pair.node.path("dir")), ["kept", "moved", "removed"]);
    fs::write(pair.node.path("other"), "").unwrap();
    pair.loss(|loss| loss["is_refusing"] == false);
    assert_eq!(pair.lost_paths(), lost);
    pair.lunfs("clear").ok();
    pair.loss(Value::is_null);
    pair.end();
}

#[test]
fn an_author_without_open_files_is_refused_until_the_operator_clears_the_loss() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-author");
    pair.file("file", "original");
    let mut program = Program::on(pair.node.dir());
    program
        .succeeds(&["(t := __import__('threading').Thread(target=write, args=('file', 'new')), t.start(), t.join())"]);
    pair.node.crash();
    program.gets("EIO", &["read('file')", "write('other', '')"]);
    pair.lunfs("clear").ok();
    program.gets("original", &["read('file')"]);
    program.succeeds(&["write('other', '')", "os.fsync(fd('file'))"]);
    drop(program);
    pair.end();
}

#[test]
fn an_author_without_open_files_is_refused_after_the_loss_of_its_stores() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-mapper");
    pair.file("file", "original");
    let mut program = Program::on(pair.node.dir());
    program
        .succeeds(&["(m := mmap.mmap(fd('file'), 8), m.write(b'replaced'), m.close(), os.close(files.pop('file')))"]);
    pair.node.crash();
    program.gets("EIO", &["read('file')", "write('other', '')"]);
    drop(program);
    pair.end();
}

#[test]
fn a_loss_without_users_fails_fsync_until_its_writer_has_noticed_and_refuses_nothing() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-no-users");
    let path = pair.file("file", "original");
    session(r#"echo new >"$1""#, [&path]).ok();
    pair.node.crash();
    let file = writable(&path);
    assert_eq!((errno(file.sync_all()), read(&file).unwrap().as_str()), (EIO, "original"));
    assert_eq!(errno(file.sync_all()), EIO);
    file.write_all_at(b"new", 0).and_then(|()| file.sync_all()).unwrap();
    run("sync", [&path]).status_is(&[1]);
    assert_eq!(pair.lost_paths(), ["/file"]);
    drop(file);
    pair.end();
}

#[test]
fn the_sync_of_a_lost_copy_fails_although_another_program_has_noticed_the_loss() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-copy");
    let [overwritten, replaced, _] = ["overwritten", "replaced", "log"].map(|name| pair.file(name, "original"));
    let mut bystander = Program::on(pair.node.dir());
    bystander.succeeds(&["os.write(fd('log'), b'x')"]);
    session(r#"echo new >"$1"; echo new >"$2.tmp"; mv "$2.tmp" "$2""#, [&overwritten, &replaced]).ok();
    pair.node.crash();
    bystander.gets("EIO", &["os.write(fd('log'), b'x')"]);
    drop(bystander);
    pair.loss(|loss| loss["is_refusing"] == false);
    for path in [overwritten, replaced] {
        assert_eq!(fs::read(&path).unwrap(), b"original");
        run("sync", [&path]).status_is(&[1]);
        bash(r#"echo again >"$1"; sync "$1""#, [&path]).ok();
    }
    pair.end();
}

#[test]
fn the_sync_of_an_old_file_fails_if_the_replacement_of_its_directory_was_lost() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-path");
    let shell = |dir: &Path, script| session(&format!(r#"cd "$1"; {script}"#), [dir]);
    shell(pair.peer.dir(), "mkdir old new; touch old/file new/file; ln -s old link; sync .").ok();
    for (change, check) in [("ln -sfn new link", "sync link/file"), ("mv old gone; mv new old", "sync old/file")] {
        // A peer that caches a moved directory looks it up, and that commits the move.
        pair.peer.evict_unused();
        shell(pair.node.dir(), change).ok();
        pair.node.crash();
        pair.loss(|loss| loss["is_refusing"] == false);
        for dir in [pair.node.dir(), pair.peer.dir(), pair.node.dir()] {
            shell(dir, check).status_is(&[1]);
        }
        pair.lunfs("clear").ok();
        shell(pair.peer.dir(), check).ok();
    }
    pair.end();
}

#[test]
fn every_sync_of_lost_content_fails_on_each_node_until_it_is_rewritten_or_cleared() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-syncs");
    let shell = |dir: &Path, script: &str| session(&format!(r#"cd "$1"; {script}"#), [dir]);
    let (node, peer) = (pair.node.dir(), pair.peer.dir());
    shell(peer, "mkdir a b c c/gone; for f in here there kept a/old cleared; do echo old >$f; done; sync . a b kept")
        .ok();
    shell(node, "for f in here there cleared b/new a/tmp; do echo new >$f; done; mv a/tmp a/old; rmdir c/gone").ok();
    pair.node.crash();
    pair.loss(|loss| loss["is_refusing"] == false);
    let lunfs_sync = format!("{} sync .", need::lunfs().display());
    let check = |lost: &[&str], intact: &[&str]| {
        for dir in [peer, node, peer, node] {
            for name in lost {
                shell(dir, &format!("sync {name}")).status_is(&[1]);
            }
            for name in intact {
                shell(dir, &format!("sync {name}")).ok();
            }
            shell(dir, &lunfs_sync).status_is(&[u8::from(!lost.is_empty()).into()]);
        }
    };
    check(&["here", "there", "cleared", "a/old", "a", "b"], &["kept", "."]);
    for dir in [node, peer] {
        shell(dir, "echo >b/later$$; sync b/later$$ b || sync b/later$$ b").ok();
        shell(dir, "sync kept b").status_is(&[1]);
    }
    let on_node = |command: &str| run(need::lunfs(), [command.as_ref(), node.as_os_str()]).ok();
    // A loss must not prevent a snapshot. On the older path this test has no anchor, so syncfs(2) cannot report it.
    assert_eq!(on_node("freeze").stderr.contains("has lost changes"), need::linux() >= (6, 18));
    on_node("thaw");
    pair.restart();
    check(&["here", "there", "cleared", "a/old", "a", "b"], &["kept", "."]);
    shell(node, "echo again >here; echo again >a/tmp; mv a/tmp a/old").ok();
    shell(peer, "echo again >there; echo again >b/new").ok();
    check(&["cleared"], &["here", "there", "a/old", "a", "b"]);
    pair.lunfs("clear").ok();
    check(&[], &["cleared"]);
    pair.end();
}

#[test]
fn the_sync_of_a_lost_file_still_fails_after_its_node_has_unmounted() {
    need::uncommitted_changes();
    let mut pair = Pair::new("loss-unmounted");
    let [lost, _] = ["lost", "kept"].map(|name| pair.file(name, "original"));
    session(r#"echo new >"$1""#, [&lost]).ok();
    pair.node.crash();
    pair.loss(|loss| loss["is_refusing"] == false);
    let check = |dir: &Path, status: i32| {
        run("sync", [dir.join("lost")]).status_is(&[status]);
        run(need::lunfs(), ["sync".as_ref(), dir.as_os_str()]).status_is(&[status]);
        run("sync", [dir.join("kept")]).ok();
    };
    check(pair.peer.dir(), 1);
    pair.node.umount();
    check(pair.peer.dir(), 1);
    let [lost, moved] = ["lost", "moved"].map(|name| pair.peer.path(name));
    fs::rename(&lost, &moved).unwrap();
    run("sync", [&moved]).status_is(&[1]);
    fs::rename(&moved, &lost).unwrap();
    pair.node = Detached::mount(pair.volume.image(), pair.scratch.path("again"), "node=node");
    check(pair.node.dir(), 1);
    pair.lunfs("clear").ok();
    for dir in [pair.node.dir(), pair.peer.dir()] {
        check(dir, 0);
    }
    pair.end();
}

/// PostgreSQL's checkpointer syncs what other processes have recovered, and stops the server at an error.
#[test]
fn a_restarted_program_syncs_what_it_has_lost_and_other_commands_still_get_the_error() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-restarted");
    fs::create_dir(pair.peer.path("dir")).unwrap();
    let file = pair.file("dir/table", "original");
    let mut program = Program::on(pair.node.dir());
    program.succeeds(&["write('dir/table', 'new')", "write('dir/made', '')"]);
    pair.node.crash();
    pair.loss(|loss| loss["is_refusing"] == true);
    drop(program);
    for dir in [pair.node.dir(), pair.peer.dir()] {
        let [mut server, mut checkpointer] = [(); 2].map(|()| Program::on(dir));
        server.succeeds(&["os.fsync(fd('dir/table'))"]);
        checkpointer.succeeds(&["os.fsync(fd('dir', os.O_RDONLY))"]);
    }
    run("sync", [&file]).status_is(&[1]);
    run("sync", [pair.node.path("dir")]).status_is(&[1]);
    pair.end();
}

/// An SQLite reader locks a mark in the index, and then reads only the database.
#[test]
fn a_process_that_loses_a_lock_cannot_read_the_other_files_that_it_has_locked() {
    let pair = Pair::new("loss-dependants");
    for name in ["database", "index"] {
        pair.file(name, "original");
    }
    let (mut reader, mut peer) = (Program::on(pair.node.dir()), Program::on(pair.peer.dir()));
    reader.succeeds(&["lock('database', fcntl.F_RDLCK, 0, 1)", "lock('index', fcntl.F_RDLCK, 0, 1)"]);
    pair.without_daemon(|| peer.succeeds(&["lock('index', fcntl.F_WRLCK, 0, 1, fcntl.F_SETLKW)"]));
    reader.gets("EIO", &["os.pread(fd('database'), 8, 0)"]);
    drop((reader, peer));
    pair.end();
}

#[test]
fn locks_that_no_peer_has_contested_and_completed_writes_survive_without_an_error() {
    let pair = Pair::new("loss-none");
    for name in ["flock", "ranges", "ofd", "closed", "image", "probe", "elsewhere"] {
        pair.file(name, vec![0; 16384]);
    }
    let (mut program, mut peer) = (Program::on(pair.node.dir()), Program::on(pair.peer.dir()));
    // A use before the crash contests nothing.
    peer.succeeds(&["fcntl.flock(fd('flock'), fcntl.LOCK_EX)", "os.close(files.pop('flock'))"]);
    program
        .succeeds(&["fcntl.flock(fd('flock'), fcntl.LOCK_EX)", "lock('ofd', fcntl.F_RDLCK, 5, 1, fcntl.F_OFD_SETLK)"]);
    program.succeeds(&["lock('ranges', fcntl.F_WRLCK, 0, 100)", "lock('ranges', fcntl.F_UNLCK, 10, 80)"]);
    program.succeeds(&["lock('closed', fcntl.F_WRLCK, 0, 0)", "fd('image', os.O_RDWR | os.O_DIRECT)"]);
    program.succeeds(&["write('made', 'synced')", "os.fsync(fd('made'))"]);
    program.succeeds(&["os.pwrite(fd('image'), page(b'first'), 0)", "os.fdatasync(fd('image'))"]);
    program.succeeds(&["os.pwrite(fd('image'), page(b'unflushed'), 4096)"]);
    let holder = pair.holder_of_probe();
    pair.without_daemon(|| {
        drop(holder);
        program.succeeds(&["os.close(os.dup(fd('closed')))"]);
        pair.await_recovery();
        peer.succeeds(&["lock('ofd', fcntl.F_RDLCK, 5, 1)", "lock('ranges', fcntl.F_WRLCK, 200, 1)"]);
        peer.succeeds(&["lock('ofd', fcntl.F_UNLCK, 0, 0)", "fcntl.flock(fd('elsewhere'), fcntl.LOCK_EX)"]);
    });
    for is_last in [false, true] {
        program.gets("b'unflushed'", &["os.pread(os.open(at('image'), os.O_RDONLY), 9, 4096)"]);
        program.succeeds(&["os.pwrite(fd('flock'), b'x', 0)", "os.pwrite(fd('image'), page(b'x'), 0)"]);
        program.succeeds(&["write('other', read('made'))", "os.fsync(fd('flock'))", "os.fsync(fd('other'))"]);
        peer.gets(
            "EAGAIN",
            &["fcntl.flock(fd('flock'), fcntl.LOCK_SH | fcntl.LOCK_NB)", "lock('ofd', fcntl.F_WRLCK, 5, 1)"],
        );
        peer.gets("(1, 0, 10)", &["lock('ranges', fcntl.F_WRLCK, 0, 50, fcntl.F_GETLK)"]);
        peer.gets("(1, 90, 10)", &["lock('ranges', fcntl.F_WRLCK, 10, 100, fcntl.F_GETLK)"]);
        peer.succeeds(&["lock('closed', fcntl.F_WRLCK, 0, 0)"]);
        if !is_last {
            pair.node.crash();
        }
    }
    pair.loss(Value::is_null);
    drop(program);
    peer.succeeds(&["fcntl.flock(fd('flock'), fcntl.LOCK_EX)", "lock('ranges', fcntl.F_WRLCK, 0, 0, fcntl.F_SETLKW)"]);
    drop(peer);
    pair.end();
}

#[test]
fn a_lock_is_lost_if_a_peer_has_held_or_tested_it_or_has_deleted_its_file() {
    let pair = Pair::new("loss-locks");
    for name in ["tested", "deleted", "kept"] {
        pair.file(name, "original");
    }
    let (mut program, mut peer) = (pair.holder_of_probe(), Program::on(pair.peer.dir()));
    program.succeeds(&["lock('tested', fcntl.F_RDLCK, 100, 1, fcntl.F_OFD_SETLK)"]);
    program.succeeds(&["fcntl.flock(fd('deleted'), fcntl.LOCK_EX)", "fcntl.flock(fd('kept'), fcntl.LOCK_EX)"]);
    pair.without_daemon(|| {
        pair.await_recovery();
        peer.gets("(2, 100, 1)", &["lock('tested', fcntl.F_WRLCK, 100, 1, fcntl.F_OFD_GETLK)"]);
        peer.succeeds(&["os.unlink(at('deleted'))"]);
    });
    assert_eq!(pair.lost_paths(), ["/deleted", "/probe", "/tested"]);
    program.gets("EIO", &["os.pread(fd('probe'), 1, 0)", "read('tested')", "os.write(fd('kept'), b'x')"]);
    peer.gets("EAGAIN", &["fcntl.flock(fd('kept'), fcntl.LOCK_EX | fcntl.LOCK_NB)"]);
    peer.succeeds(&["lock('tested', fcntl.F_WRLCK, 0, 0)"]);
    program.succeeds(&["fcntl.flock(fd('kept'), fcntl.LOCK_UN)"]);
    peer.succeeds(&["fcntl.flock(fd('kept'), fcntl.LOCK_EX | fcntl.LOCK_NB)"]);
    pair.lunfs("clear").ok();
    program.gets("EIO", &["os.write(fd('probe'), b'x')"]);
    program.succeeds(&["os.write(fd('kept'), b'x')", "write('probe', '')"]);
    drop((program, peer));
    pair.end();
}

#[test]
fn locks_are_lost_if_a_node_has_come_and_gone_and_kept_if_it_has_stayed() {
    let pair = Pair::new("loss-membership");
    let image = pair.scratch.path("link.img");
    fs::hard_link(pair.volume.image(), &image).unwrap();
    let (mut program, mut third) = (Program::on(pair.node.dir()), None);
    pair.file("file", "");
    program.succeeds(&["fcntl.flock(fd('file'), fcntl.LOCK_EX)"]);
    pair.without_daemon(|| third = Some(Detached::mount(&image, pair.scratch.path("third"), "node=third")));
    program.succeeds(&["os.write(fd('file'), b'x')", "os.fsync(fd('file'))"]);
    pair.without_daemon(|| {
        let third = third.take().unwrap();
        run("flock", [third.path("file").as_os_str(), "true".as_ref()]).ok();
        third.umount();
    });
    program.gets("EIO", &["os.write(fd('file'), b'x')"]);
    drop(program);
    pair.end();
}

#[test]
fn a_node_that_mounts_during_a_restart_takes_no_lock_and_frees_no_deleted_file() {
    let pair = Pair::new("restart-joiner");
    pair.file("deleted", "content");
    let mut program = pair.holder_of_probe();
    program.succeeds(&["fd('deleted')", "os.unlink(at('deleted'))"]);
    let (hidden, old) = (pair.scratch.path("hidden.img"), daemon_at(pair.node.dir()));
    fs::rename(pair.volume.image(), &hidden).unwrap();
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| pair.node.restart());
        until("the old daemon has exited", WAIT_MAX, || matches!(process_state(old), None | Some('Z')));
        let third = Detached::mount(&hidden, pair.scratch.path("third"), "node=third");
        let mut waiter = Command::new("flock").arg(third.path("probe")).arg("true").spawn().unwrap();
        until("it waits", WAIT_MAX, || waits_for_the_mount(&waiter) || waiter.try_wait().unwrap().is_some());
        fs::hard_link(&hidden, pair.volume.image()).unwrap();
        restart.join().unwrap().ok();
        program.gets("b'content'", &["os.pread(fd('deleted'), 9, 0)"]);
        program.succeeds(&["os.write(fd('probe'), b'x')"]);
        assert!(waiter.try_wait().unwrap().is_none());
        drop(program);
        assert!(waiter.wait().unwrap().success());
        third.umount();
    });
    pair.end();
}

#[test]
fn a_direct_write_that_was_not_flushed_is_lost_with_the_disk() {
    let _watchdog = Watchdog::minutes("loss-disk", 5);
    need::root_and_fuse();
    let scratch = Scratch::new("loss-disk");
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8"]);
    let hosts = Nodes::new(1, volume.image());
    let node = Detached::mount(hosts[0].disk().path(), scratch.path("node"), "node=node,commit=600");
    let (mut program, old) = (Program::on(node.dir()), daemon_at(node.dir()));
    program.succeeds(&["write('image', 'x' * 8192)", "os.fsync(fd('image', os.O_RDWR | os.O_DIRECT))"]);
    program.succeeds(&["os.pwrite(fd('image'), page(b'unflushed'), 0)"]);
    hosts[0].disk().set(Io::Fails);
    until("the lease has expired", WAIT_MAX, || {
        run(need::lunfs(), ["status".as_ref(), node.dir().as_os_str()]).text().contains("SUSPENDED")
    });
    node.kill();
    hosts[0].disk().set(Io::Works);
    wait_for_successor(node.dir(), old);
    program.gets("EIO", &["os.fdatasync(fd('image'))"]);
    drop(program);
    node.umount();
    volume.assert_clean();
}

#[test]
fn a_mapping_never_rolls_back_a_store_that_the_refusal_keeps_from_the_disk() {
    need::linux_at_least((5, 14), "shared mappings");
    let pair = Pair::new("loss-refused-store");
    for name in ["early", "late", "read"] {
        pair.file(name, "original");
    }
    let mut program = pair.holder_of_probe();
    program.succeeds(&["maps.setdefault('early', mmap.mmap(fd('early'), 8))[:]", "fd('late')"]);
    program.succeeds(&["maps.setdefault('read', mmap.mmap(fd('read'), 8, prot=mmap.PROT_READ))[:]"]);
    pair.without_daemon(|| pair.await_recovery());

    // The kernel reports EFAULT where the program itself would get SIGBUS.
    program.gets("EFAULT", &["os.write(os.pipe()[1], maps['early'])"]);
    program.gets("b'original'", &["maps['read'][:]"]);
    program.succeeds(&["maps.setdefault('late', mmap.mmap(fd('late'), 8)).write(b'DIRTY')"]);
    assert_eq!(fs::read(pair.peer.path("late")).unwrap(), b"original");
    fs::write(pair.peer.path("late"), "the peer").unwrap();
    program.gets("EFAULT", &["os.write(os.pipe()[1], maps['late'])"]);
    pair.loss(|loss| loss["file_count"] == 2);
    assert_eq!(pair.lost_paths(), ["/late", "/probe"]);
    drop(program);
    until("the refusal has ended", WAIT_MAX, || fs::write(pair.node.path("early"), "").is_ok());
    pair.end();
}

#[test]
fn a_program_in_a_new_control_group_works_unless_it_descends_from_a_refused_one() {
    let pair = Pair::new("loss-cgroup");
    pair.file("mapped", "original");
    let mut user = Program::on(pair.node.dir());
    let mut database = user.sibling(pair.node.dir());
    user.succeeds(&["os.chdir(ROOT)"]);
    database.succeeds(&["files.update(map=mmap.mmap(fd('mapped'), 8))", "files['map'].write(b'DIRTY')"]);
    pair.node.crash();
    database.gets("EIO", &["files['map'].flush()"]);

    user.sibling(pair.node.dir()).gets("EIO", &["write('new', '')"]);
    let mut restarted = Program::on(pair.node.dir());
    restarted.succeeds(&["write('new', 'text')"]);
    restarted.gets("EIO", &["read('mapped')"]);
    drop(database);
    until("the old mapping is gone", WAIT_MAX, || restarted.eval("read('mapped')") == "original");
    restarted.succeeds(&["(map := mmap.mmap(fd('mapped'), 8)).write(b'restarts') and map.flush()"]);
    assert_eq!(fs::read(pair.peer.path("mapped")).unwrap(), b"restarts");
    user.gets("EIO", &["read('mapped')", "os.stat('mapped')", "write('new', '')"]);
    let group = Cgroup::create();
    user.gets("False", &[&format!("shell(f'echo $$ >{} && touch {{ROOT}}/new') == 0", group.procs().display())]);
    drop((user, restarted));
    pair.end();
}

#[test]
fn a_service_writes_again_although_another_user_keeps_the_refusal_in_force() {
    let pair = Pair::with_options("loss-service", "services");
    let script = r#"while :; do echo $$ >"$LUNFS_MOUNT/pid" && sync "$LUNFS_MOUNT/pid"; sleep 0.2; done"#;
    bash(r#""$1" service add "$2" writer -- sh -c "$3""#, [need::lunfs(), pair.node.dir(), Path::new(script)]).ok();
    let (mut user, mut old) = (Program::on(pair.node.dir()), String::new());
    // No commit saves a store before the kernel has written it back.
    pair.file("mapped", "original");
    let pid = || fs::read_to_string(pair.peer.path("pid")).unwrap_or_default();
    until("the service writes", WAIT_MAX, || {
        old = pid();
        !old.is_empty()
    });
    user.succeeds(&["maps.setdefault(0, mmap.mmap(fd('mapped'), 8)).write(b'DIRTY')"]);
    pair.node.crash();
    until("the restarted service writes", WAIT_MAX, || ![String::new(), old.clone()].contains(&pid()));
    user.gets("EIO", &["write('other', '')"]);
    drop(user);
    pair.end();
}

#[test]
fn a_server_is_refused_for_its_exited_workers_and_other_programs_go_on() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-programs");
    for name in ["pushed", "log"] {
        pair.file(name, "original");
    }
    let [mut server, mut idle] = [(); 2].map(|()| Program::on(pair.node.dir()));
    idle.succeeds(&["os.chdir(ROOT)", "fd('log')"]);
    let worker = r#"shell(f'sh -c "echo new >{ROOT}/pushed"; exit') == 0"#;
    server.gets("True", &[worker]);
    pair.node.crash();

    server.gets("False", &[worker, "shell(f'setsid cat {ROOT}/pushed') == 0"]);
    idle.succeeds(&["os.write(fd('log'), b'x')", "write('other', '')"]);
    idle.gets("original", &["read('pushed')"]);
    server.gets("EIO", &["read('pushed')", "os.stat(at('pushed'))"]);
    assert_eq!(pair.loss(|loss| loss["process_count"] == 1)["processes"][0]["pid"], server.pid());
    drop(server);
    pair.loss(|loss| loss["is_refusing"] == false);
    drop(idle);
    pair.end();
}

#[test]
fn a_kernel_thread_keeps_no_refusal_in_force() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-loop");
    let image = pair.file("image", vec![0; 1 << 20]);
    let device = session(r#"losetup --find --show "$1""#, [&image]).ok().stdout.trim().to_owned();
    let attached = writable(device.as_ref());
    run("losetup", ["--detach", &device]).ok();
    let write = r#"dd if=/dev/zero of="$1" bs=4k count=1 oflag=direct"#;
    session(write, [device.as_ref()]).ok();
    pair.node.crash();
    session(write, [device.as_ref()]).status_is(&[1]);
    fs::write(pair.node.path("other"), "").unwrap();
    drop(attached);
    pair.loss(|loss| loss["is_refusing"] == false);
    pair.end();
}

#[test]
fn a_quota_query_is_no_change_that_could_be_lost() {
    need::uncommitted_changes();
    let pair = Pair::with_options("loss-query", "quota=on");
    let script = r#"touch "$2/file"; "$1" quota "$2" report; "$1" quota "$2" report --dir"#;
    session(script, [need::lunfs(), pair.node.dir()]).ok();
    pair.node.crash();
    assert_eq!(pair.lost_paths(), ["/file"]);
    pair.end();
}

#[test]
fn a_script_is_refused_for_an_orphan_of_its_session() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-orphan");
    pair.file("file", "original");
    let mut script = Program::on(pair.node.dir());
    script.succeeds(&[
        "subprocess.getoutput(f'(while grep -q . /proc/$$/cmdline; do :; done; echo >{ROOT}/file) &')[:0]",
    ]);
    pair.node.crash();
    script.gets("EIO", &["read('file')"]);
    drop(script);
    pair.end();
}

/// A script records the success of its step, and PostgreSQL's checkpointer syncs the files of its backends.
#[test]
fn a_program_stays_refused_when_the_worker_that_has_lost_a_change_exits() {
    need::uncommitted_changes();
    let pair = Pair::new("loss-worker");
    for (name, start) in [("group", Program::on as fn(&Path) -> Program), ("tree", Program::in_tree)] {
        pair.file(name, "original");
        let mut parent = start(pair.node.dir());
        let worker = format!("['setsid', 'sh', '-c', f'echo new >{{ROOT}}/{name}; echo; exec cat']");
        parent.succeeds(&[&format!("(worker := subprocess.Popen({worker}, stdin=-1, stdout=-1)).stdout.readline()")]);
        let worker: u32 = parent.eval("worker.pid").parse().unwrap();
        pair.node.crash();
        let is_listed = |loss: &Value| loss["processes"].as_array().unwrap().iter().any(|it| it["pid"] == worker);
        // The tree includes the processes of all concurrent tests, and status lists only the first of them.
        let is_truncated = |loss: &Value| loss["process_count"] != loss["processes"].as_array().unwrap().len();
        pair.loss(|loss| loss["is_refusing"] == true && (is_listed(loss) || is_truncated(loss)));
        parent.succeeds(&["worker.communicate()"]);
        assert_eq!(pair.loss(|loss| !is_listed(loss))["is_refusing"], true);
        parent.gets("EIO", &[&format!("read('{name}')"), "write('status', 'ok')"]);
        Program::on(pair.peer.dir()).succeeds(&["write('peer', '')"]);
        pair.lunfs("clear").ok();
    }
    pair.end();
}

/// As with `flock LOCK docker run`.
#[test]
fn a_lost_lock_refuses_every_program_of_the_node_until_its_holder_has_exited() {
    let pair = Pair::new("loss-other-program");
    pair.file("log", "original");
    let (mut holder, mut job) = (pair.holder_of_probe(), Program::on(pair.node.dir()));
    job.succeeds(&["fd('log', os.O_WRONLY)"]);
    pair.without_daemon(|| pair.await_recovery());
    let changes = ["os.write(fd('log'), b'x')", "write('other', '')"];
    job.gets("EIO", &changes);
    job.gets("original", &["read('log')"]);
    pair.restart();
    job.gets("EIO", &changes);
    // The child inherits the description.
    holder.succeeds(&["subprocess.Popen(['sleep', '600'], pass_fds=[fd('probe')]).pid"]);
    holder.kill();
    Program::on(pair.node.dir()).gets("EIO", &["write('other', '')"]);
    drop(holder);
    pair.loss(|loss| loss["is_refusing"] == false);
    job.succeeds(&changes);
    drop(job);
    pair.end();
}

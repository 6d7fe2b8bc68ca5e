//! A survivor never keeps shared memory that describes a failed peer's lost writes.

use super::program::Program;
use super::*;

const ACCOUNTS: &str = "create table accounts(id integer primary key, balance)";
const FILL: &str =
    "with n(i) as (select 1 union all select i + 1 from n where i < 2000) insert into accounts select i, 100 from n";
const TOTAL: &str = "select sum(balance) from accounts";

impl Program {
    /// The first value of the last result.
    #[track_caller]
    fn sql(&mut self, statements: &[&str]) -> String {
        let mut result = String::new();
        for statement in statements {
            result = self.eval(&format!("sql({statement:?})"));
            assert!(!result.starts_with('E'), "{statement}: {result}");
        }
        result
    }
}

impl Pair {
    fn sync(&self) {
        run(need::lunfs(), ["sync".as_ref(), self.node.dir().as_os_str()]).ok();
    }

    /// The node fails with its writer. The survivor's connection must then find the `total`, or fail.
    fn fail_and_check(self, writer: Program, mut survivor: Program, total: &str) {
        self.without_daemon(|| drop(writer));
        let found = survivor.try_eval(&format!("sql({TOTAL:?})"));
        assert!(found.as_ref().is_none_or(|it| it == total || it == "ESQLITE"), "the survivor has read {found:?}");
        drop(survivor);
        let mut last = Program::on(self.peer.dir());
        assert_eq!([last.sql(&["pragma integrity_check"]), last.sql(&[TOTAL])], ["ok", total]);
        drop(last);
        self.end();
    }
}

#[test]
fn the_index_of_a_log_never_outlives_its_frames() {
    need::uncommitted_changes();
    let pair = Pair::new("survivor-frames");
    let (mut writer, mut survivor) = (Program::on(pair.node.dir()), Program::on(pair.peer.dir()));
    writer.sql(&["pragma journal_mode=wal", "pragma synchronous=normal", ACCOUNTS, FILL]);
    writer.sql(&["create table settings as select 1", "create table notes(x)"]);
    writer.sql(&["create table orders as select id, 'new' as state from accounts"]);
    writer.sql(&["pragma wal_checkpoint(truncate)", "update orders set state = 'old'"]);
    writer.sql(&["pragma wal_checkpoint(restart)", "insert into notes values (1)"]);
    survivor.sql(&["select * from notes"]);
    pair.sync();
    writer.sql(&["update accounts set balance = balance + 1 - id % 2 * 2"]);
    survivor.sql(&["select * from settings"]);
    pair.fail_and_check(writer, survivor, "200000");
}

#[test]
fn the_index_of_a_log_never_outlives_a_checkpoint() {
    need::uncommitted_changes();
    let pair = Pair::new("survivor-checkpoint");
    let mut writer = Program::on(pair.node.dir());
    let (mut report, mut survivor) = (Program::on(pair.peer.dir()), Program::on(pair.peer.dir()));
    let jobs = "select count(*) from jobs";
    writer.sql(&["pragma journal_mode=wal", "pragma synchronous=extra", "create table jobs(x)", ACCOUNTS, FILL]);
    writer.sql(&["pragma wal_checkpoint(truncate)", "update accounts set balance = 101"]);
    report.sql(&["begin", jobs]);
    writer.sql(&["insert into jobs values (1)"]);
    survivor.sql(&[jobs]);
    pair.sync();
    writer.sql(&["pragma wal_checkpoint(passive)"]);
    report.sql(&["commit"]);
    survivor.sql(&[jobs]);
    drop(report);
    pair.fail_and_check(writer, survivor, "202000");
}

/// Each process has found the failed node's lock, and so assumes that the shared memory is valid.
#[test]
fn a_process_that_was_attaching_at_the_failure_cannot_use_the_memory() {
    need::linux_at_least((5, 14), "shared mappings");
    let pair = Pair::new("survivor-attaching");
    let (mut program, mut peer) = (Program::on(pair.node.dir()), Program::on(pair.peer.dir()));
    for name in ["unmapped", "read-only"] {
        pair.file(name, "original");
        program.succeeds(&[&format!("lock('{name}', fcntl.F_RDLCK, 0, 1)")]);
    }
    peer.succeeds(&["lock('unmapped', fcntl.F_RDLCK, 0, 1)"]);
    peer.succeeds(&["fd('read-only', os.O_RDONLY)", "lock('read-only', fcntl.F_RDLCK, 0, 1)"]);
    peer.succeeds(&["maps.setdefault('read-only', mmap.mmap(fd('read-only'), 8, prot=mmap.PROT_READ))[:]"]);
    for name in ["unmapped", "read-only"] {
        program.succeeds(&[&format!("maps.setdefault('{name}', mmap.mmap(fd('{name}'), 8)).write(b'DIRTY')")]);
    }
    pair.without_daemon(|| drop(program));

    peer.succeeds(&["type(maps.setdefault('unmapped', mmap.mmap(fd('unmapped'), 8)))"]);
    for name in ["unmapped", "read-only"] {
        // The kernel reports EFAULT where the program itself would get SIGBUS.
        peer.gets("EFAULT", &[&format!("os.write(os.pipe()[1], maps['{name}'])")]);
        Program::on(pair.peer.dir()).succeeds(&[&format!("lock('{name}', fcntl.F_WRLCK, 0, 1, fcntl.F_SETLKW)")]);
    }
    drop(peer);
    pair.end();
}

#[test]
fn a_survivor_loses_only_locked_mappings_that_a_failed_node_may_have_dirtied() {
    need::linux_at_least((5, 14), "shared mappings");
    let pair = Pair::new("loss-shared-memory");
    let (mut program, mut peer) = (Program::on(pair.node.dir()), Program::on(pair.peer.dir()));
    let attach = |program: &mut Program, name: &str| {
        program.succeeds(&[&format!("lock('{name}', fcntl.F_RDLCK, 0, 1)")]);
        program.succeeds(&[&format!("maps.setdefault('{name}', mmap.mmap(fd('{name}'), 8))[:]")]);
    };
    for name in ["shared", "exclusive", "private", "unmapped"] {
        pair.file(name, "original");
    }
    attach(&mut peer, "shared");
    attach(&mut peer, "private");
    peer.succeeds(&["lock('unmapped', fcntl.F_RDLCK, 0, 1)", "os.pread(fd('unmapped'), 8, 0)"]);
    let mut busy = Program::on(pair.peer.dir());
    attach(&mut busy, "exclusive");
    busy.succeeds(&["lock('exclusive', fcntl.F_WRLCK, 1, 1)", "lock('private', fcntl.F_RDLCK, 0, 1)"]);
    attach(&mut program, "exclusive");
    attach(&mut program, "shared");
    program.succeeds(&["os.pwrite(fd('unmapped'), b'synced..', 0)", "os.fsync(fd('unmapped'))"]);
    program.succeeds(&["maps['shared'].write(b'DIRTY')"]);
    pair.node.crash();

    peer.gets("b'original'", &["maps['private'][:]"]);
    peer.gets("b'synced..'", &["os.pread(fd('unmapped'), 8, 0)"]);
    // The kernel reports EFAULT where the program itself would get SIGBUS.
    peer.gets("EFAULT", &["os.write(os.pipe()[1], maps['shared'])"]);
    peer.gets("EIO", &["lock('shared', fcntl.F_RDLCK, 1, 1)"]);
    Program::on(pair.peer.dir()).gets("EAGAIN", &["lock('exclusive', fcntl.F_WRLCK, 1, 1)"]);
    // Neither node keeps a shared lock, so the next process knows that it has to rebuild the shared memory.
    Program::on(pair.peer.dir()).succeeds(&["lock('shared', fcntl.F_WRLCK, 0, 1, fcntl.F_SETLKW)"]);
    // The failed node has reclaimed its lock of the file that it had not changed.
    drop(program);
    Program::on(pair.peer.dir()).succeeds(&["lock('exclusive', fcntl.F_WRLCK, 0, 1, fcntl.F_SETLKW)"]);
    // Its work in progress may rely on the lock that it has lost.
    busy.gets("EIO", &["os.pread(fd('private'), 8, 0)"]);
    drop((peer, busy));
    pair.end();
}

#[test]
fn a_survivor_keeps_a_mapping_that_the_failed_node_has_only_read() {
    need::linux_at_least((5, 14), "shared mappings");
    let pair = Pair::new("loss-idle-database");
    let (path, mut peer) = (pair.file("index", "original"), Program::on(pair.peer.dir()));
    peer.succeeds(&["lock('index', fcntl.F_RDLCK, 0, 1)", "maps.setdefault(0, mmap.mmap(fd('index'), 8))[:]"]);
    assert_eq!(fs::read(path).unwrap(), b"original");
    pair.node.crash();
    peer.gets("8", &["os.write(os.pipe()[1], maps[0])"]);
    drop(peer);
    pair.end();
}

/// The kernel reports EFAULT where the program itself would get SIGBUS.
const READ_INDEX: &str = "os.write(os.pipe()[1], maps['index'])";
const MAP_INDEX: &str = "type(maps.setdefault('index', mmap.mmap(fd('index'), 8)))";
const TEST_INDEX: &str = "lock('index', fcntl.F_WRLCK, 0, 1, fcntl.F_GETLK)";
const LOCK_INDEX: &str = "lock('index', fcntl.F_RDLCK, 0, 1)";

impl Pair {
    /// A program of the node with an unwritten store to the shared memory `index`.
    fn writer_of_index(&self) -> Program {
        let mut writer = Program::on(self.node.dir());
        writer.succeeds(&[LOCK_INDEX, MAP_INDEX, "maps['index'].write(b'DIRTY')"]);
        writer
    }

    /// Waits until the peer's status lists exactly `programs` for a restart, and returns its first line.
    #[track_caller]
    fn peer_lists(&self, programs: &[&Program]) -> String {
        let mut text = String::new();
        until("status lists the holders", WAIT_MAX, || {
            text = run(need::lunfs(), ["status".as_ref(), self.peer.dir().as_os_str()]).stdout;
            let is_listed = |program: &&Program| text.contains(&format!("(PID {})", program.pid()));
            text.matches("(PID ").count() == programs.len()
                && programs.iter().all(is_listed)
                && text.contains("revoked") != programs.is_empty()
        });
        text.lines().next().unwrap().to_owned()
    }
}

#[test]
fn a_program_that_has_lost_a_shared_lock_changes_nothing_until_it_has_closed_the_file() {
    need::linux_at_least((5, 14), "shared mappings");
    let pair = Pair::new("survivor-holders");
    for name in ["index", "log"] {
        pair.file(name, "original");
    }
    let [mut mapper, mut reader, mut bystander] = [(); 3].map(|()| Program::on(pair.peer.dir()));
    mapper.succeeds(&[LOCK_INDEX, MAP_INDEX, READ_INDEX, "fd('log')"]);
    reader.succeeds(&["fd('index', os.O_RDONLY)", LOCK_INDEX]);
    let writer = pair.writer_of_index();
    pair.without_daemon(|| drop(writer));
    bystander.succeeds(&["lock('index', fcntl.F_WRLCK, 0, 1, fcntl.F_SETLKW)", "write('other', '')"]);

    let changes = ["os.write(fd('log'), b'x')", "write('other', 'x')", "os.mkdir(at('made'))"];
    for program in [&mut mapper.sibling(pair.peer.dir()), &mut mapper, &mut reader] {
        program.gets("EIO", &changes);
        program.gets("original", &["read('log')"]);
    }
    assert!(pair.peer_lists(&[&mapper, &reader]).contains("DEGRADED"));
    // The pages of another process would revive the revoked mapping.
    bystander.succeeds(&[MAP_INDEX]);
    bystander.gets("EFAULT", &[READ_INDEX]);
    mapper.gets("EFAULT", &[READ_INDEX]);
    bystander.gets("EIO", &["os.pwrite(fd('index'), b'x' * 4096, 0)"]);
    until("the page of the failed write is gone", WAIT_MAX, || mapper.eval(READ_INDEX) == "EFAULT");

    drop(reader);
    pair.peer_lists(&[&mapper]);
    for close in ["maps.pop('index').close()", "os.close(files.pop('index'))"] {
        mapper.eval(close);
    }
    mapper.succeeds(&changes);
    bystander.gets("8", &[READ_INDEX]);
    pair.peer_lists(&[]);
    drop((mapper, bystander));
    pair.end();
}

#[test]
fn the_refusal_of_a_holder_outlasts_a_restart_of_the_daemon_and_ends_with_clear() {
    need::linux_at_least((5, 14), "shared mappings");
    let pair = Pair::new("survivor-restart");
    pair.file("index", "original");
    let third = Detached::mount(pair.volume.image(), pair.scratch.path("third"), "node=third");
    let mut holder = Program::on(third.dir());
    holder.succeeds(&[LOCK_INDEX, MAP_INDEX, READ_INDEX]);
    let writer = pair.writer_of_index();
    pair.without_daemon(|| drop(writer));
    pair.peer_lists(&[&holder]);
    third.restart().ok();
    holder.gets("EIO", &["write('other', '')"]);
    pair.peer_lists(&[&holder]);
    run(need::lunfs(), ["clear".as_ref(), third.dir().as_os_str()]).ok();
    holder.succeeds(&["write('other', '')"]);
    pair.peer_lists(&[]);
    drop(holder);
    third.umount();
    pair.end();
}

#[test]
fn a_process_that_stalls_after_it_has_found_the_lock_of_a_failed_node_cannot_use_the_memory() {
    need::linux_at_least((5, 14), "shared mappings");
    let pair = Pair::new("survivor-stalled");
    pair.file("index", "original");
    let (mut writer, mut stalled) = (pair.writer_of_index(), Program::on(pair.peer.dir()));
    stalled.gets("(0, 0, 1)", &[TEST_INDEX]);
    writer.succeeds(&["maps['index'].write(b'!')"]);
    pair.without_daemon(|| drop(writer));
    // The recovery window ends by time alone.
    std::thread::sleep(Duration::from_millis(2500));
    stalled.succeeds(&[LOCK_INDEX, MAP_INDEX]);
    stalled.gets("EFAULT", &[READ_INDEX]);
    drop(stalled);
    pair.end();
}

#[test]
fn a_process_that_maps_cached_pages_of_outdated_memory_gets_no_further_lock() {
    need::linux_at_least((5, 14), "shared mappings");
    let pair = Pair::new("survivor-cached");
    pair.file("index", "original");
    let [mut attaching, mut reader] = [(); 2].map(|()| Program::on(pair.peer.dir()));
    attaching.succeeds(&["fd('index', os.O_RDONLY)", LOCK_INDEX]);
    // It is opened before the contention, so its reads are cached.
    reader.succeeds(&["fd('index', os.O_RDONLY)"]);
    let writer = pair.writer_of_index();
    pair.without_daemon(|| drop(writer));
    reader.succeeds(&["os.pread(fd('index'), 8, 0)"]);
    attaching.succeeds(&["type(maps.setdefault('index', mmap.mmap(fd('index'), 8, prot=mmap.PROT_READ)))"]);
    attaching.gets("EIO", &["lock('index', fcntl.F_RDLCK, 2, 1)"]);
    until("the cached pages are gone", WAIT_MAX, || attaching.eval(READ_INDEX) == "EFAULT");
    drop((attaching, reader));
    pair.end();
}

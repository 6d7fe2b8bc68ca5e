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

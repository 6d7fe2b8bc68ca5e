//! Runs pgbench on PostgreSQL while the daemon is killed or restarted. The database keeps every acknowledged commit.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lunfs_tests::command::{Outcome, finish, until};
use lunfs_tests::detached::Detached;
use lunfs_tests::mount::{Mount, process_state};
use lunfs_tests::need;
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::scratch::{Scratch, kill};
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::{Watchdog, step};

use super::process::Process;
use super::workspace::Workspace;

const CLIENTS: usize = 4;
/// The transaction of pgbench, which in addition inserts a row that records the commit.
const TRANSACTION: &str = "\
\\set account random(1, 100000 * :scale)
\\set teller random(1, 10 * :scale)
\\set amount random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :amount WHERE aid = :account;
UPDATE pgbench_tellers SET tbalance = tbalance + :amount WHERE tid = :teller;
UPDATE pgbench_branches SET bbalance = bbalance + :amount WHERE bid = 1;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:teller, 1, :account, :amount, now());
INSERT INTO done (client) VALUES (:client_id);
COMMIT;
";

/// A database cluster in `data`, with its socket in `run`. It runs as the user `postgres` of Debian's package.
struct Server {
    programs: PathBuf,
    data: PathBuf,
    run: PathBuf,
}

impl Server {
    fn command(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=postgres", "--regid=postgres", "--init-groups"]).arg(self.programs.join(program));
        command.args(args).env("PGHOST", &self.run).env("LC_ALL", "C").env("HOME", &self.run).current_dir(&self.run);
        command
    }

    #[track_caller]
    fn run(&self, program: &str, args: &[&str]) -> Outcome {
        finish(self.command(program, args)).ok()
    }

    /// Runs a query that returns one value.
    #[track_caller]
    fn query(&self, sql: &str) -> String {
        self.run("psql", &["-XAtq", "-d", "postgres", "-c", sql]).stdout.trim().to_owned()
    }

    fn data(&self) -> &str {
        self.data.to_str().unwrap()
    }

    /// Starts the server, and waits until its recovery has ended.
    #[track_caller]
    fn start(&self) -> Process {
        let mut server = Process::start(self.command("postgres", &["-D", self.data()]));
        server.wait_until("PostgreSQL answers", || {
            finish(self.command("psql", &["-XAtq", "-d", "postgres", "-c", "SELECT 1"])).status == 0
        });
        server
    }

    /// Sends SIGKILL to all processes of a server that has lost its filesystem.
    fn kill(server: Process) {
        let children = children_of(server.pid());
        server.kill();
        children.iter().for_each(|pid| kill(*pid));
        until("all processes of PostgreSQL are gone", Duration::from_secs(120), || {
            children.iter().all(|pid| matches!(process_state(*pid), None | Some('Z')))
        });
    }
}

fn children_of(parent: u32) -> Vec<u32> {
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    let is_child = |pid: &u32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let words = stat.rsplit(')').next().unwrap_or_default();
        words.split_whitespace().nth(1).is_some_and(|word| word == parent.to_string())
    };
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_child).collect()
}

/// The directory in which Debian installs the programs of the newest version.
fn programs() -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let newest = versions.map(|entry| entry.path().join("bin")).filter(|bin| bin.join("initdb").is_file()).max();
    newest.expect("this test needs Debian's package postgresql; `tests/run --full` installs it")
}

fn folder_for_postgres(dir: &Path) {
    std::fs::create_dir(dir).unwrap();
    finish({
        let mut command = Command::new("chown");
        command.arg("postgres:postgres").arg(dir);
        command
    })
    .ok();
}

#[test]
#[ignore = "only with --full"]
fn postgresql_keeps_every_commit() {
    let _watchdog = Watchdog::minutes("postgresql_keeps_every_commit", 120);
    let rounds = 10;
    let workspace = Workspace::new("postgres", "4G", &["setpriv", "chown"]);
    std::fs::set_permissions(workspace.scratch.dir(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let seed = seed();
    println!("{rounds} rounds; repeat with LUNFS_SEED={seed}");
    let mut rng = Rng::new(seed);
    let server = Server { programs: programs(), data: workspace.path("data"), run: workspace.scratch.path("run") };
    folder_for_postgres(&server.run);
    let script = server.run.join("transaction.sql");
    std::fs::write(&script, TRANSACTION).unwrap();
    let mut mount = workspace.mount();
    folder_for_postgres(&server.data);
    server.run("initdb", &["-D", server.data(), "-k", "--auth=trust"]);
    let settings = format!(
        "listen_addresses = ''\nunix_socket_directories = '{}'\nmax_wal_size = 128MB\ncheckpoint_timeout = 30s\n",
        server.run.display()
    );
    std::fs::write(server.data.join("postgresql.auto.conf"), settings).unwrap();
    let mut running = server.start();
    server.run("pgbench", &["-q", "-i", "-s", "5", "postgres"]);
    server.query("CREATE TABLE done (client int); CREATE EXTENSION amcheck");
    let mut known = [0; CLIENTS];
    for round in 0..rounds {
        let _step = step(&format!("round {round} of seed {seed}"));
        let clients = CLIENTS.to_string();
        let args = ["-n", "-c", &clients, "-j", "2", "-t", "1000000", "-l", "--log-prefix"];
        let prefix = server.run.join(format!("round{round}"));
        let more = [prefix.to_str().unwrap(), "-f", script.to_str().unwrap(), "postgres"];
        let bench = Process::start(server.command("pgbench", &[&args[..], &more[..]].concat()));
        let target = rng.below(3000) + known.iter().sum::<u64>();
        until("enough has been committed", Duration::from_secs(600), || {
            server.query("SELECT count(*) FROM done").parse::<u64>().unwrap() >= target
        });
        mount.kill();
        // pgbench loses its connections, writes its log and exits.
        bench.wait();
        Server::kill(running);
        // The log has a line "client transaction microseconds script epoch microseconds" for each acknowledged commit.
        for entry in std::fs::read_dir(&server.run).unwrap().flatten() {
            if entry.file_name().to_str().unwrap().starts_with(&format!("round{round}.")) {
                for line in std::fs::read_to_string(entry.path()).unwrap().lines() {
                    known[line.split(' ').next().unwrap().parse::<usize>().unwrap()] += 1;
                }
            }
        }
        mount = workspace.mount();
        running = server.start();
        for (client, known) in known.iter_mut().enumerate() {
            let found =
                server.query(&format!("SELECT count(*) FROM done WHERE client = {client}")).parse::<u64>().unwrap();
            assert!(
                (*known..=*known + 1).contains(&found),
                "client {client} was told of {known} commits, and {found} are there"
            );
            *known = found;
        }
        let balanced = "SELECT count(DISTINCT sum) FROM (SELECT sum(abalance) FROM pgbench_accounts UNION ALL \
            SELECT sum(tbalance) FROM pgbench_tellers UNION ALL SELECT sum(bbalance) FROM pgbench_branches UNION ALL \
            SELECT sum(delta) FROM pgbench_history) AS sums(sum)";
        assert_eq!(
            server.query(balanced),
            "1",
            "the sums of all accounts, tellers, branches and of the history differ"
        );
        server.run("pg_amcheck", &["--all", "--heapallindexed", "--parent-check"]);
    }
    server.run("pg_ctl", &["-D", server.data(), "-m", "fast", "-W", "stop"]);
    running.wait();
    workspace.umount(mount);
    let mount = workspace.mount();
    server.run("pg_checksums", &["--check", "-D", server.data()]);
    workspace.umount(mount);
    println!("{rounds} kills, {} commits acknowledged, none lost", known.iter().sum::<u64>());
}

#[test]
#[ignore = "only with --full"]
fn pgbench_runs_through_restarts() {
    let _watchdog = Watchdog::minutes("pgbench_runs_through_restarts", 30);
    need::root_and_fuse();
    need::tools(&["setpriv", "chown"]);
    let scratch = Scratch::new("pgbench-restart");
    let volume = Volume::make(scratch.path("volume.img"), "2G", &["-j", "2"]);
    std::fs::set_permissions(scratch.dir(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let peer = Mount::foreground(&volume, &scratch.path("peer"), "node=peer");
    let node = Detached::mount(volume.image(), scratch.path("node"), "node=database");
    let server = Server { programs: programs(), data: node.path("data"), run: scratch.path("run") };
    [&server.run, &server.data].into_iter().for_each(|dir| folder_for_postgres(dir));
    server.run("initdb", &["-D", server.data(), "-k", "--auth=trust"]);
    let settings = format!("listen_addresses = ''\nunix_socket_directories = '{}'\n", server.run.display());
    std::fs::write(server.data.join("postgresql.auto.conf"), settings).unwrap();
    let running = server.start();
    server.run("pgbench", &["-q", "-i", "-s", "5", "postgres"]);
    let prefix = server.run.join("latency");
    let args = ["-n", "-c", "4", "-j", "2", "-T", "60", "-l", "--log-prefix", prefix.to_str().unwrap(), "postgres"];
    let mut bench = Process::start(server.command("pgbench", &args));
    let committed = || server.query("SELECT count(*) FROM pgbench_history").parse::<u64>().unwrap();
    let mut pauses = Vec::new();
    for _ in 0..10 {
        let before = committed();
        bench.wait_until("transactions are committed", || committed() > before + 100);
        let report: serde_json::Value = serde_json::from_str(&node.restart().ok().stdout).unwrap();
        pauses.push(report["pause_ms"].as_u64().unwrap());
    }
    let before = committed();
    bench.wait_until("it outlasts the restarts", || committed() > before);
    let summary = bench.wait();
    assert!(summary.contains("number of failed transactions: 0 "), "{summary}");
    // "client transaction microseconds …" for each transaction.
    let logs = std::fs::read_dir(&server.run)
        .unwrap()
        .flatten()
        .filter(|it| it.file_name().to_string_lossy().starts_with("latency"));
    let logs: String = logs.map(|log| std::fs::read_to_string(log.path()).unwrap()).collect();
    let latencies: Vec<u64> = logs.lines().map(|line| line.split(' ').nth(2).unwrap().parse().unwrap()).collect();
    assert_eq!(latencies.len() as u64, committed(), "{summary}");
    println!(
        "{} transactions, the slowest {} ms; pauses in ms: {pauses:?}",
        latencies.len(),
        latencies.iter().max().unwrap() / 1000
    );
    server.run("pg_ctl", &["-D", server.data(), "-m", "fast", "-W", "stop"]);
    running.wait();
    server.run("pg_checksums", &["--check", "-D", server.data()]);
    node.umount();
    peer.umount();
    volume.assert_clean();
}

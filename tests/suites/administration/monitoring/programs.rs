//! The programs, waits and paths that `lunfs top`, `lunfs locks` and the metrics show.

use lunfs_tests::detached;

use super::*;

fn top(mount: &Mount) -> Value {
    serde_json::from_str(&lunfs(&[&"top", &"--json", &mount.dir()]).ok().stdout).unwrap()
}

/// The row of the program `name` on `node`, or null.
fn row(sample: &Value, node: &str, name: &str) -> Value {
    let programs = sample["usage"]["programs"].as_array().unwrap();
    programs.iter().find(|it| it["node"] == node && it["name"] == name).cloned().unwrap_or_default()
}

impl Site {
    /// Runs a shell script with `path` as its argument.
    fn script(&self, script: &str, path: &Path) -> Background {
        Background::start(Command::new("bash").args(["-c", script, "bash"]).arg(path), &self.scratch.path("script.log"))
    }
}

#[test]
fn top_names_the_programs_of_a_peer_and_what_they_wait_for() {
    need::tools(&["setpriv", "flock"]);
    let site = Site::new("monitor-programs");
    let [a, b] = ["a", "b"].map(|node| site.mount(node, "rw"));
    fs::create_dir(b.path("data")).unwrap();
    let held = File::create(a.path("lock")).unwrap();
    held.lock().unwrap();
    // It waits from before the first query.
    let mut waiter = site.script(r#"exec flock "$1" true"#, &b.path("lock"));
    // Each of its processes lasts only for one write.
    let writer = site.scratch.path("w\x1b[2J");
    std::os::unix::fs::symlink("/bin/dd", &writer).unwrap();
    let script =
        r#"while "$1" if=/dev/zero of="${1%/*}/b/data/big" bs=64k count=1 conv=fsync; do :; done; [ ! -e "$1" ]"#;
    let mut writers = site.script(script, &writer);

    let shown = r"w\u{1b}[2J";
    eventually("both programs and the disk requests of b are listed", || {
        let sample = top(&a);
        let [writer, flock] = [shown, "flock"].map(|name| row(&sample, "b", name));
        let disks = sample["usage"]["disks"].as_array().unwrap();
        writer["bytes"].as_f64() > Some(0.0)
            && writer["path"] == a.path("data/big").to_str().unwrap()
            && flock["wait"].as_f64().is_some_and(|wait| (0.99..=1.01).contains(&wait))
            && flock["call"] == "SETLKW"
            && flock["process"] == waiter.0.id()
            && flock["path"] == a.path("lock").to_str().unwrap()
            && disks.len() == 2
            && disks.iter().any(|disk| disk["requests"].as_f64() > Some(0.0) && disk["seconds"].is_number())
    });
    eventually("the screen names them too", || {
        let screen = lunfs(&[&"top", &a.dir()]).ok().stdout;
        assert!(!screen.contains('\x1b'), "{screen}");
        screen.contains(shown) && screen.contains("/a/data/big")
    });
    let script = r#"cp "$1" "$2/lunfs"; chmod a+rx "$2"; setpriv --reuid 65534 "$2/lunfs" top --json "$3""#;
    let unprivileged = bash(script, [need::lunfs(), site.scratch.dir(), a.dir()]).ok().stdout;
    assert!(unprivileged.contains("SETLKW"), "{unprivileged}");
    assert!(["flock", "[2J", "/lock", "/big"].iter().all(|name| !unprivileged.contains(name)), "{unprivileged}");

    drop(held);
    fs::remove_file(writer).unwrap();
    assert!(waiter.0.wait().unwrap().success() && writers.0.wait().unwrap().success());
    [a, b].into_iter().for_each(Mount::umount);
}

#[test]
fn shipped_calls_count_as_lock_wait_and_a_spool_has_no_iopen_rows() {
    let (site, ports) = (Site::new("monitor-shipped"), [free_port(), free_port()]);
    let mounts = [0, 1].map(|node| site.mount(&format!("n{node}"), &format!("metrics=127.0.0.1:{}", ports[node])));
    fs::create_dir(mounts[0].path("spool")).unwrap();
    let seconds = |port: u16| {
        let (_, text) = get(port, "/metrics");
        let value = |name: &str| text.lines().find(|it| it.starts_with(name))?.rsplit(' ').next()?.parse::<f64>().ok();
        value("lunfs_shipped_wait_seconds_total").zip(value("lunfs_glock_wait_seconds_total")).unwrap_or_default()
    };
    let mut job = 0;
    until("a node has spent most of its lock wait in shipped calls", WAIT_MAX, || {
        for _ in 0..50 {
            job += 1;
            let [submitted, claimed] = [job, job + 1].map(|node| mounts[node % 2].path(&format!("spool/{job}")));
            File::create(submitted).unwrap();
            fs::remove_file(claimed).unwrap();
            std::thread::sleep(Duration::from_millis(10));
        }
        ports.map(seconds).iter().any(|(shipped, all)| *all > 0.0 && *shipped > all / 2.0)
    });
    for (mount, port) in mounts.iter().zip(ports) {
        // A scrape reads the two counters at different moments.
        let (shipped, _) = seconds(port);
        eventually("the lock wait includes the shipped calls", || seconds(port).1 >= shipped);
        let text = lunfs(&[&"locks", &"--top", &mount.dir()]).ok().stdout;
        assert!(!text.contains("iopen"), "{text}");
    }
    mounts.into_iter().for_each(Mount::umount);
}

#[test]
fn files_keep_their_paths_when_the_daemon_is_replaced() {
    let site = Site::new("monitor-paths");
    let a = Mount::new(&site.volume, &site.scratch.path("a"), "node=a");
    let b = site.mount("b", "rw");
    fs::create_dir_all(a.path("db/run")).unwrap();
    let bound = site.scratch.path("bound");
    fs::create_dir(&bound).unwrap();
    run("mount", [Path::new("--bind"), &a.path("db"), &bound]).ok();
    let bind_mount = Guard::new(Leftover::Mount(bound.clone()));
    // One file stays open behind a bind mount. The kernel only caches the dentry of the other.
    let open = File::create(bound.join("run/open.lock")).unwrap();
    open.lock().unwrap();
    File::create(a.path("db/cached.lock")).unwrap().sync_all().unwrap();
    lunfs(&[&"sync", &a.dir()]).ok();

    for is_crash in [false, true] {
        let old = detached::daemon_at(a.dir());
        match is_crash {
            true => signal(old, Signal::KILL),
            false => _ = lunfs(&[&"restart", &a.dir()]).ok(),
        }
        detached::wait_for_successor(a.dir(), old);
        let cached = File::open(a.path("db/cached.lock")).unwrap();
        cached.lock().unwrap();
        eventually("both nodes name both files", || {
            [&a, &b].iter().all(|mount| {
                let text = lunfs(&[&"locks", &mount.dir()]).stdout;
                ["db/run/open.lock", "db/cached.lock"].iter().all(|it| text.contains(mount.path(it).to_str().unwrap()))
            })
        });
    }
    drop(open);
    run("umount", [&bound]).ok();
    drop(bind_mount);
    [a, b].into_iter().for_each(Mount::umount);
}

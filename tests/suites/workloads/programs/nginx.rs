//! Has nginx serve a tree while it changes. Each response is one complete version of a file.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lunfs_tests::command::until;
use lunfs_tests::data;
use lunfs_tests::detached::{daemon_at, wait_for_successor};
use lunfs_tests::files::write_data;
use lunfs_tests::mount::process_state;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::nodes::Cut;
use lunfs_tests::rng::{Rng, mix, seed};
use lunfs_tests::scratch::kill;
use lunfs_tests::watchdog::Watchdog;

use super::process::Process;
use super::workspace::Workspace;

const FILES: u64 = 40;

/// The length of a version of a file, in bytes.
fn len(version: u64) -> u64 {
    mix(version) % 300_000
}

/// Sends a GET request to the server at `socket`, and returns the status line and the body.
fn get(socket: &Path, path: &str) -> std::io::Result<(String, Vec<u8>)> {
    let mut stream = UnixStream::connect(socket)?;
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n").unwrap_or(answer.len());
    let head = String::from_utf8_lossy(&answer[..end]).into_owned();
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse::<usize>().ok());
    let body = answer.split_off((end + 4).min(answer.len()));
    if let Some(length) = length {
        assert_eq!(body.len(), length, "the body is as long as its head says");
    }
    Ok((head.lines().next().unwrap_or_default().to_owned(), body))
}

/// Replaces a file atomically. Its first eight bytes are the version, from which the rest is derived.
fn write_version(dir: &Path, file: u64, version: u64) {
    let temporary = dir.join(format!(".new{file}"));
    write_data(&temporary, version, len(version), 65536).unwrap();
    let mut with_head = version.to_le_bytes().to_vec();
    with_head.extend(std::fs::read(&temporary).unwrap());
    std::fs::write(&temporary, with_head).unwrap();
    std::fs::rename(&temporary, dir.join(format!("file{file}"))).unwrap();
}

/// Asserts that `body` is one complete version, and returns its number.
#[track_caller]
fn version_of(body: &[u8]) -> u64 {
    let (head, rest) = body.split_at(8);
    let version = u64::from_le_bytes(head.try_into().unwrap());
    assert_eq!(rest.len() as u64, len(version), "version {version} is not whole");
    if let Some(at) = data::first_difference(version, 0, rest) {
        panic!("byte {at} of version {version} is wrong");
    }
    version
}

/// Starts nginx as the argument of `wrapper`, with its own files in `scratch`. Returns it and its socket.
fn start(scratch: &Path, root: &Path, mut wrapper: Command) -> (Process, PathBuf) {
    let (socket, config) = (scratch.join("socket"), scratch.join("nginx.conf"));
    let text = format!(
        "daemon off; master_process off; user root; pid {0}/pid; error_log stderr;\n\
         events {{ worker_connections 256; }}\n\
         http {{ access_log off; sendfile on; client_body_temp_path {0}; proxy_temp_path {0}; fastcgi_temp_path {0};\n\
         uwsgi_temp_path {0}; scgi_temp_path {0};\n\
         server {{ listen unix:{1}; root {2}; }} }}\n",
        scratch.display(),
        socket.display(),
        root.display()
    );
    std::fs::write(&config, text).unwrap();
    wrapper.args(["/usr/sbin/nginx", "-c"]).arg(&config).arg("-e").arg("stderr");
    let server = Process::start(wrapper);
    until("nginx answers", Duration::from_secs(60), || get(&socket, "/file0").is_ok());
    (server, socket)
}

#[test]
#[ignore = "only with --full"]
fn nginx_serves_whole_files_while_they_change() {
    let _watchdog = Watchdog::minutes("nginx_serves_whole_files_while_they_change", 60);
    let workspace = Workspace::new("nginx", "1G", &["nginx"]);
    let mount = workspace.mount();
    let root = workspace.path("www");
    std::fs::create_dir(&root).unwrap();
    (0..FILES).for_each(|file| write_version(&root, file, 1));
    let (server, socket) = start(workspace.scratch.dir(), &root, Command::new("env"));

    let seed = seed();
    println!("repeat with LUNFS_SEED={seed}");
    let (done, answers) = (AtomicBool::new(false), AtomicU64::new(0));
    // The newest version of each file whose rename has completed. No later response may be older.
    let newest: Vec<AtomicU64> = (0..FILES).map(|_| AtomicU64::new(1)).collect();
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..4_u64)
            .map(|reader| {
                let (done, answers, newest, socket) = (&done, &answers, &newest, &socket);
                scope.spawn(move || {
                    let mut rng = Rng::new(mix(seed ^ reader));
                    while !done.load(Ordering::Acquire) {
                        let file = rng.below(FILES);
                        let least = newest[file as usize].load(Ordering::Acquire);
                        let (status, body) = get(socket, &format!("/file{file}")).unwrap();
                        assert!(status.contains("200"), "file{file}: {status}");
                        let version = version_of(&body);
                        assert!(version >= least, "file{file}: version {version} after version {least}");
                        answers.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        let mut rng = Rng::new(seed);
        for version in 2..4000 {
            let file = rng.below(FILES);
            write_version(&root, file, version);
            newest[file as usize].store(version, Ordering::Release);
            if readers.iter().any(|reader| reader.is_finished()) {
                break;
            }
        }
        done.store(true, Ordering::Release);
    });
    let answers = answers.into_inner();
    assert!(answers > 1000, "only {answers} answers");
    server.kill();
    println!("{answers} answers");
    workspace.umount(mount);
}

#[test]
#[ignore = "only with --full"]
fn nginx_on_a_bind_mount_outlives_daemon_kills_and_evictions() {
    let _watchdog = Watchdog::minutes("nginx_on_a_bind_mount_outlives_daemon_kills_and_evictions", 30);
    need::tools(&["nginx"]);
    let Some(nodes) = Mounts::apart("nginx-takeover", 3) else { return };
    let (node, published, bound) = (nodes.dir(0), nodes.dir(1).join("www"), nodes.path("bound"));
    [&published, &bound].into_iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
    write_version(&published, 0, 1);
    let mut container = Command::new("unshare");
    container.args(["-m", "sh", "-c", r#"mount --bind "$0/www" "$1" && shift && exec "$@""#]).args([&node, &bound]);
    let (server, socket) = start(&nodes.path(""), &bound, container);
    let served = || {
        let (status, body) = get(&socket, "/file0").unwrap();
        assert!(status.contains("200"), "{status}");
        version_of(&body)
    };
    let (is_done, answers) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                served();
                answers.fetch_add(1, Ordering::Relaxed);
            }
        });
        let rounds = scope.spawn(|| {
            for version in 2..27 {
                let (old, began, is_eviction) = (daemon_at(&node), std::time::Instant::now(), version % 5 == 0);
                if is_eviction {
                    nodes.hosts().cut(Cut::Node(0))
                } else {
                    kill(old)
                }
                // The previous version keeps a name, because an open file that is deleted meanwhile is stale.
                std::fs::hard_link(published.join("file0"), published.join(format!("before{version}"))).unwrap();
                write_version(&published, 0, version);
                until("the daemon is gone", Duration::from_secs(120), || {
                    matches!(process_state(old), None | Some('Z'))
                });
                nodes.hosts().heal_all();
                assert_eq!(served(), version);
                println!(
                    "{}: serves again after {:.1?}",
                    if is_eviction { "eviction" } else { "kill" },
                    began.elapsed()
                );
                wait_for_successor(&node, old);
            }
        });
        let ended = rounds.join();
        is_done.store(true, Ordering::Release);
        ended.and(client.join()).unwrap();
    });
    println!("{} answers, none failed", answers.into_inner());
    server.kill();
    nodes.end();
}

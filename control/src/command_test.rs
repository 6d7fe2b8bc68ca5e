//! Pins the JSON of the commands to that of 0.5.0, and tests the client against a daemon that lacks a command.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;

use crate::{Client, Command, Request, VERSION};

/// Each request after its version, and whether it needs root. `commit` and the last four are newer than 0.5.0.
const REQUESTS: &[(&str, bool)] = &[
    (r#""volume""#, false),
    (r#""nodes""#, false),
    (r#""locks""#, false),
    (r#""bury","node":"a""#, true),
    (r#""freeze""#, true),
    (r#""thaw""#, true),
    (r#""journals","add":0"#, false),
    (r#""journals","add":1"#, true),
    (r#""label","label":"a""#, true),
    (r#""trim","start_bytes":1,"len_bytes":2,"min_bytes":3"#, true),
    (r#""read_only","read_only":true"#, true),
    (r#""sync""#, false),
    (r#""commit","is_sync":true"#, true),
    (r#""grow_checked","assume_rescanned":true"#, true),
    (r#""failure""#, false),
    (r#""fencing""#, false),
    (r#""set_fencing","methods":["agent"]"#, true),
    (r#""rotate_key","reset":true"#, true),
    (r#""test_fencing","node":"a""#, true),
    (r#""service","request":"drain""#, true),
    (r#""service","request":"resume""#, true),
    (r#""services""#, false),
    (r#""edit_services","edit":{"restart":"web"},"dry_run":true"#, true),
    (r#""request_counts""#, false),
    (r#""activity""#, false),
    (r#""contention","inode":null"#, false),
    (r#""restart","program":"/bin/lunfs","ledger_versions":[1,2,3]"#, true),
    (r#""restart","program":[255],"ledger_versions":[1,2,3]"#, true),
    (r#""takeover""#, false),
    (r#""faults""#, false),
    (r#""clear""#, true),
    (r#""space""#, false),
    (r#""roster""#, false),
    (r#""symptoms""#, false),
    (r#""forget","node":"a""#, true),
    (r#""readiness""#, false),
    (r#""scrub","request":{"start":{"data":true,"rate_bytes_per_s":1}}"#, true),
    (r#""scrub","request":{"status":{"first":0}}"#, false),
    (r#""scrub","request":"cancel""#, true),
    (r#""lock_directory","inode":1,"holder":2,"is_sole":true"#, true),
    (r#""unlock_directory","holder":2"#, true),
    (r#""affected","directories":[1]"#, true),
    (r#""copy_tree","source":1,"scratch":2,"is_point_in_time":true"#, true),
    (r#""file_locks","inode":1"#, false),
    (r#""quotas""#, true),
    (r#""record_command","user":"root","line":"lunfs thaw""#, true),
    (r#""usage""#, false),
    (r#""settings""#, false),
    (r#""set","assignments":["quota=on"],"are_options":true"#, true),
    (r#""recount_quotas""#, true),
    (r#""deleted_files""#, true),
];

/// The message with which every release refuses the command `name` if it lacks it.
fn refusal_of(name: &str) -> String {
    let line = format!(r#"{{"version":{VERSION},"command":"{name}"}}"#);
    format!("not understood: {}", serde_json::from_str::<Request>(&line).unwrap_err())
}

#[test]
fn every_command_keeps_its_json_and_its_permission() {
    for (rest, needs_root) in REQUESTS {
        let line = format!(r#"{{"version":1,"command":{rest}}}"#);
        let request: Request = serde_json::from_str(&line).unwrap();
        assert_eq!(serde_json::to_string(&request).unwrap(), line);
        assert_eq!((request.version, request.command.needs_root()), (VERSION, *needs_root), "{line}");
    }
    // serde quotes the unknown name, and then all names that it knows.
    let refusal = refusal_of("unknown");
    let names: Vec<&str> = refusal.split('`').skip(3).step_by(2).collect();
    assert!(names.contains(&"usage"), "{refusal}");
    for name in names {
        assert!(REQUESTS.iter().any(|(rest, _)| rest.starts_with(&format!("\"{name}\""))), "{name} is not pinned");
    }
}

#[test]
fn only_the_refusal_of_an_unknown_command_asks_for_an_upgrade() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let listener = UnixListener::bind(&socket).unwrap();
    let truncated = "not understood: EOF while parsing a string";
    let daemon = std::thread::spawn(move || {
        for message in [refusal_of("unknown"), truncated.to_owned()] {
            let (stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).read_line(&mut String::new()).unwrap();
            let reply = serde_json::json!({"version": 1, "error": {"errno": 22, "message": message}});
            writeln!(&stream, "{reply}").unwrap();
        }
    });
    let client = Client::new(socket, "/dev/sdb".into());
    let error = client.call(Command::Usage).unwrap_err().to_string();
    assert!(error.starts_with("the daemon of /dev/sdb is older than lunfs 0.5.0; unmount"), "{error}");
    assert_eq!(client.call(Command::Usage).unwrap_err().to_string(), truncated);
    daemon.join().unwrap();
}

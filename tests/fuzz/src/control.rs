//! Lines of the control protocol, and the service definitions in them. No command is executed.

use std::fmt::Debug;

use control::{Command, Outcome, Request, Response, VERSION};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{from_slice, json, to_vec};
use service::catalog::{Catalog, Change};
use service::definition::{Definition, Program};
use service::edit::Edit;
use service::options::{Options, Spec};

pub const TARGET: crate::Target = crate::Target { seeds, run };

fn definition(program: Program, check: &str, address: &str) -> Definition {
    let (nodes, addresses) = (vec!["one".into(), "two".into()], vec![address.parse().unwrap()]);
    Definition { name: "app".into(), nodes, addresses, failback: true, check: Some(check.into()), program }
}

fn seeds() -> Vec<Vec<u8>> {
    let command = definition(Program::Command(vec!["true".into()]), "tcp://localhost:80", "192.0.2.1/24");
    let unit = definition(Program::Unit("a@b.service".into()), "http://[::1]:80/path", "2001:db8::1/64");
    let options = Options {
        after: vec!["db".into()],
        user: Some("user".into()),
        stop_timeout_ms: Some(5000),
        env: [("NAME".into(), "value".into())].into(),
        ..Options::default()
    };
    let spec = Spec::new(command.clone(), options);
    let edits = [
        Edit::Add(spec.clone().into()),
        Edit::Apply { services: vec![(spec, Some(true))], prune: true },
        Edit::Standby { node: "one".into(), is_standby: true },
    ];
    let changes = [Change::Add(command), Change::Add(unit), Change::Move { name: "app".into(), node: "one".into() }];
    let mut commands = vec![
        Command::Contention { inode: Some(1) },
        Command::Grow { assume_rescanned: true },
        Command::Restart { program: "lunfs".into(), ledger_versions: vec![1] },
        Command::SetFencing { methods: vec!["agent".into(), "watchdog".into()] },
        Command::Journals { add: 1 },
        Command::Label { label: "label".into() },
        Command::Trim { start_bytes: 0, len_bytes: u64::MAX, min_bytes: 4096 },
    ];
    commands.extend(
        edits
            .into_iter()
            .chain(changes.map(Edit::Change))
            .map(|edit| Command::EditServices { edit: json!(edit), dry_run: false }),
    );
    let outcomes = [
        Outcome::Result(json!(control::Grown { added_bytes: 1, size_bytes: 2 })),
        Outcome::Error(control::ErrorReply { errno: 1, message: "text".into() }),
    ];
    let lines = commands.into_iter().map(|command| to_vec(&Request { version: VERSION, command }));
    lines.chain(outcomes.map(|outcome| to_vec(&Response { version: VERSION, outcome }))).map(Result::unwrap).collect()
}

fn assert_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T) {
    assert_eq!(&from_slice::<T>(&to_vec(value).unwrap()).unwrap(), value);
}

fn run(line: &[u8]) {
    if let Ok(request) = from_slice::<Request>(line) {
        validate(request);
    } else {
        drop(from_slice::<Response>(line));
    }
}

fn validate(request: Request) {
    // An edit is any JSON value, and a float in it need not survive a round trip.
    if let Command::EditServices { edit, .. } = request.command {
        return serde_json::from_value(edit).into_iter().for_each(validate_edit);
    }
    assert_round_trip(&request);
    if let Command::SetFencing { methods } = request.command {
        drop(node::linux::fence::methods::parse(&methods));
    }
}

fn validate_edit(edit: Edit) {
    assert_round_trip(&edit);
    match edit {
        Edit::Add(spec) => drop(spec.validate()),
        Edit::Change(change) => {
            // Every node must be able to read the catalog that an accepted change stores.
            let Ok(catalog) = Catalog::default().edited(&Edit::Change(change.clone())) else { return };
            let Ok(stored) = catalog.encode() else { return };
            assert_eq!(Catalog::decode(&stored), Ok(catalog));
        }
        _ => {}
    }
}

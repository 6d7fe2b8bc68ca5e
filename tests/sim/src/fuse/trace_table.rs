//! The parser of `traces.txt`. The test on a real kernel includes this file too.

/// The opcodes that a trace lists. The others are asynchronous, or concern ACLs and capabilities, which the model
/// lacks.
pub(crate) const OPCODES: [&str; 14] = [
    "CREATE",
    "FLUSH",
    "FSYNC",
    "GETATTR",
    "LOOKUP",
    "OPEN",
    "OPENDIR",
    "READ",
    "READDIR",
    "READDIRPLUS",
    "RENAME",
    "SETATTR",
    "UNLINK",
    "WRITE",
];

/// A system call, and the requests that it causes.
pub(crate) type Step = (&'static str, String);

/// `generation` numbers the columns from 0.
pub(crate) fn traces(generation: usize) -> Vec<Vec<Step>> {
    let step = |line: &'static str| {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        (columns[0], columns[(generation + 1).min(columns.len() - 1)].to_owned())
    };
    include_str!("../../traces.txt").split("\n\n").skip(1).map(|trace| trace.lines().map(step).collect()).collect()
}

/// Requests as the table lists them.
pub(crate) fn column(count: impl Fn(&str) -> u64) -> String {
    OPCODES.iter().flat_map(|opcode| (0..count(opcode)).map(move |_| *opcode)).collect::<Vec<_>>().join(" ")
}

//! The counter check on two mounts of one volume: `cache_counter WRITER_DIR READERS_DIR SECONDS [CHANGE...]`.
//!
//! Checks each kind of change, by default all, for SECONDS, and prints a line that starts with `ok` or `FAILED`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use lunfs_tests::coherence::counter::{Change, Sides, check_counter};
use lunfs_tests::rng::seed;

fn parse(args: &[String]) -> Option<(Sides<'_>, Duration, Vec<Change>)> {
    let [writer, readers, seconds, names @ ..] = args else { return None };
    let duration = Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?;
    let named = names.iter().map(|name| Change::ALL.into_iter().find(|change| change.name() == name));
    let changes = if names.is_empty() { Change::ALL.to_vec() } else { named.collect::<Option<_>>()? };
    Some((Sides { writer: Path::new(writer), readers: Path::new(readers) }, duration, changes))
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let Some((sides, duration, changes)) = parse(&args) else {
        eprintln!("usage: cache_counter WRITER_DIR READERS_DIR SECONDS [CHANGE...]");
        eprintln!("changes: {}", Change::ALL.map(Change::name).join(" "));
        return ExitCode::from(2);
    };
    let (seed, mut status) = (seed(), ExitCode::SUCCESS);
    println!("LUNFS_SEED={seed}");
    for change in changes {
        match check_counter(sides, change, duration, seed) {
            Ok(report) => println!("ok {}: {report}", change.name()),
            Err(error) => {
                println!("FAILED {}: {error}", change.name());
                status = ExitCode::FAILURE;
            }
        }
    }
    status
}

//! Runs seeds of the cluster simulation on one thread, or replays one with its log.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use lunfs_sim::{Counts, current_step, fuse, run, run_crowded};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;

/// Simulates lunfs clusters under faults, one for each seed
#[derive(Parser)]
struct Arguments {
    /// Run consecutive seeds for this long. Without it, run one seed and print its log; RUST_LOG sets the level
    #[arg(long)]
    seconds: Option<u64>,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Simulate whole mounts: system calls on a model of the kernel, served by the real FUSE handlers
    #[arg(long)]
    fuse: bool,
    /// Run programs whose operations the nodes mostly ship to each other
    #[arg(long, conflicts_with = "fuse")]
    crowded: bool,
    /// Enable these mutants, separated by commas
    #[arg(long, default_value = "")]
    mutant: String,
    /// Run only the seeds whose setup, as it is printed, contains all of these words
    #[arg(long, requires = "fuse", value_delimiter = ',')]
    only: Vec<String>,
    /// Run the scripts whose name and kernel contain this text, such as "Follow on Current", in place of seeds
    #[arg(long, requires = "fuse")]
    script: Option<String>,
}

fn run_scripts(text: &str, mutants: &str) -> ExitCode {
    let mut status = ExitCode::SUCCESS;
    for (name, script, generation) in fuse::named_scripts().filter(|(name, ..)| name.contains(text)) {
        if let Err(violation) = fuse::check_script(script, generation, mutants) {
            println!("{name}: {violation}");
            status = ExitCode::FAILURE;
        }
    }
    status
}

fn write_step(writer: &mut Writer<'_>) -> std::fmt::Result {
    let (micros, process) = current_step();
    write!(writer, "{:3}.{:06} p{process:<2}", micros / 1_000_000, micros % 1_000_000)
}

fn main() -> ExitCode {
    let Arguments { seconds, seed: first, fuse, crowded, mutant, only, script } = Arguments::parse();
    if !fuse {
        lunfs_sim::prepare();
        mutant::enable(&mutant);
    }
    if seconds.is_none() {
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
        let timer: fn(&mut Writer<'_>) -> std::fmt::Result = write_step;
        tracing_subscriber::fmt().with_env_filter(filter).with_timer(timer).with_target(false).with_ansi(false).init();
    }
    if let Some(text) = script {
        return run_scripts(&text, &mutant);
    }
    let (started, limit) = (Instant::now(), Duration::from_secs(seconds.unwrap_or(0)));
    let (mut counts, mut seeds, mut violations) = (Counts::default(), 0, 0);
    let describe = |seed| if fuse { format!(" ({:?})", fuse::setup(seed)) } else { String::new() };
    for seed in (first..).filter(|seed| only.iter().all(|word| describe(*seed).contains(word))) {
        if seeds > 0 && started.elapsed() >= limit {
            break;
        }
        let run = if fuse {
            fuse::run(seed, &mutant)
        } else if crowded {
            run_crowded(seed)
        } else {
            run(seed)
        };
        counts.add(&run.counts);
        seeds += 1;
        if let Some(violation) = run.violation {
            println!("seed {seed}: {violation}{}", describe(seed));
            violations += 1;
        }
    }
    println!("{counts}");
    println!("{seeds} seeds from {first} in {} s, {violations} violations", started.elapsed().as_secs());
    if violations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

//! Measures the time without service in the [failover scenario](lunfs_tests::failover). As root:
//!
//! `cargo build --workspace --bin lunfs --bin failover && target/debug/failover [ROUNDS [MOUNT-OPTIONS]]`
#![allow(clippy::expect_used)] // A tool for developers: an error ends it.

use std::time::Duration;

fn main() {
    let mut arguments = std::env::args().skip(1);
    let rounds: usize = arguments.next().map_or(3, |rounds| rounds.parse().expect("ROUNDS is a number"));
    let options = arguments.next().unwrap_or_else(|| "rw".to_owned());
    let results: Vec<_> = (0..rounds).map(|_| lunfs_tests::failover::run(&options)).collect();
    println!("{:28} seconds without service, sorted", "event");
    for (index, (event, _)) in results.first().into_iter().flatten().enumerate() {
        let mut times: Vec<Duration> = results.iter().map(|round| round[index].1).collect();
        times.sort();
        let times: Vec<String> = times.iter().map(|time| format!("{:6.2}", time.as_secs_f64())).collect();
        println!("{event:28}{}", times.join(""));
    }
}

//! `mixed_agent DIR`: makes the system calls of the suite `mixed_oracle` on the mount in `DIR`.
#![allow(clippy::unwrap_used, clippy::expect_used)] // A tool of the tests: an error ends it.

fn main() {
    std::env::set_current_dir(std::env::args_os().nth(1).expect("usage: mixed_agent DIR")).unwrap();
    lunfs_tests::mixed::serve_agent();
}

//! Kubernetes volumes on a shared disk. One lunfs volume is a *pool*, and each PersistentVolume is a directory in it.
//!
//! The `driver` serves the CSI calls on a mounted pool. The `agent` keeps the pool mounted on its host. Neither is on
//! the data path, so both can be killed at any time.

pub mod agent;
mod demand;
pub mod driver;
mod status;

/// Makes the property tests repeatable.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    proptest::test_runner::Config { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() }
}

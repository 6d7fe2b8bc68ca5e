//! One node of a lunfs cluster. `engine` is its state machine without I/O, `runtime` drives that and connects it to the
//! filesystem, `linux` supplies clock, network and fencing, and `admin` has the commands on unmounted volumes.

#[macro_use(mutant)]
extern crate mutant;

pub mod admin;
pub mod engine;
pub mod error;
pub mod fence;
pub mod linux;
pub mod mutants;
pub mod runtime;

// Under another name, as in the package of mistakes, the example would not compile.
#![cfg_attr(not(mistakes), doc = include_str!("../README.md"))]
#![cfg_attr(mistakes, doc = "The lock manager, with mistakes.")]

// Only the package in tests/mutants can enable a mutant: see `mistakes.rs`.
#[cfg(mistakes)]
#[macro_use(mistake)]
extern crate test_kit;
#[cfg(not(mistakes))]
macro_rules! mistake {
    ($name:ident) => {
        false
    };
}

pub mod flock;
pub mod lockspace;
#[cfg(mistakes)]
pub mod mistakes;
mod mode;
mod name;
pub mod placement;
pub mod ranges;
mod table;
mod value;
pub mod wire;

pub use lockspace::{
    Counts, EpochRecord, Fault, HOLDERS_MAX, Input, Lockspace, Manner, Misuse, Output, RangeInput, RangeListing,
    Reclaiming, Subjects,
};
pub use mode::Mode;
pub use name::{Class, Epoch, GlimpseId, LockId, NodeId, RangeId, ResourceName, Subject};
pub use ranges::{ByteRange, RangeAnswer, RangeLock, RangeManner, RangeOwner};
pub use value::{VALUE_BYTES_MAX, Value};
pub use wire::Refusal;

#![doc = include_str!("../README.md")]

#[macro_use(invariant, mutant)]
extern crate mutant;

mod invariant;
mod lockspace;
mod mode;
pub mod mutants;
mod name;
pub mod placement;
mod previous_release;
pub mod ranges;
mod table;
mod value;
pub mod wire;

pub use lockspace::{
    Counts, EpochRecord, Fault, HOLDERS_MAX, Input, Lockspace, Misuse, Output, RangeInput, RangeListing, Reclaiming,
    RequestFlags, Subjects,
};
pub use mode::Mode;
pub use name::{Class, Epoch, GlimpseId, LockId, NodeId, RangeId, ResourceName, Subject};
pub use ranges::{ByteRange, RangeAnswer, RangeFlags, RangeLock, RangeOwner};
pub use value::{LockValueBlock, VALUE_BYTES_MAX};
pub use wire::Refusal;

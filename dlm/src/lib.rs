#![doc = include_str!("../README.md")]

#[macro_use(mutant)]
extern crate mutant;

pub mod flock;
pub mod lockspace;
mod mode;
#[doc(hidden)]
pub mod mutants;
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

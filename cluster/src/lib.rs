//! Who is a member of the cluster, and who must be fenced.
//!
//! Nodes meet on the disk that they share: each writes its own sectors of the [cluster area](area) and reads everybody's.
//! The [engine] decides what to write, whom to believe and whom to evict; it does no I/O and reads no clock. A driver
//! carries its [inputs and outputs](engine::io).
//!
//! Laws
//! * A sector has one writer. What concerns another node is written in the sender's sectors.
//! * Time is measured from before one's own action, and from after another's: both errors are on the safe side.
//! * An eviction is decided once (Disk Paxos), then made physical (a [proof](epoch::Proof)), and only then recovered.
//! * An identity is slot and generation. Nothing that was said to one generation counts for the next.
//! * A write that failed, or was not answered, may still land.

#[macro_use(mutant)]
extern crate mutant;

pub mod area;
pub mod engine;
pub mod epoch;
pub mod fence;
pub mod id;
pub mod matrix;
#[doc(hidden)]
pub mod mutants;
pub mod paxos;
pub mod times;

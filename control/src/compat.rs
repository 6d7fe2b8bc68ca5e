//! Keeps the public names of earlier releases working. New code uses the names that these stand for.

#[doc(hidden)]
pub use crate::{ErrorReply as Refusal, WaitingRequest as Waiting};

//! Tests directories against a map of names, with an independent check of their structure.

// The tests generate these numbers themselves, or truncate them on purpose.
#![allow(clippy::cast_possible_truncation)]

mod check;
mod corrupt;
mod deep;
mod double;
mod model;
mod names;
mod readdir;

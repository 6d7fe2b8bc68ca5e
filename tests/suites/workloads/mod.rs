//! Real programs and mixed loads, on one node and on several at once.
//!
//! - `mixed_oracle`: all I/O paths, options and commands at once, compared with a model.
//! - `programs`: real programs such as git and PostgreSQL, each of which verifies its own work.
//! - `round_trips`: the calls to a peer that a rename and an upload take in a served directory.
//! - `several_nodes`: single scenarios of concurrent nodes, such as appends, renames, freezing and a kill.
//! - `shared_load`: a random load on several nodes, with and without node failures.
//! - `shared_programs`: programs that were written for one machine, and synchronise by locks across nodes.
//! - `shared_spool`: nodes that ship their operations on a log and a spool to each other, while nodes fail.

mod mixed_oracle;
mod programs;
mod round_trips;
mod several_nodes;
mod shared_load;
mod shared_programs;
mod shared_spool;

//! Commands, options and monitoring, as an operator uses them.
//!
//! - `control`: commands that a mounted volume receives through its control socket.
//! - `diagnosis`: what a waiting mount and `lunfs doctor` report about the set-up.
//! - `inspection`: the state of the cluster, read from the disk alone.
//! - `journal_log`: messages to the systemd journal.
//! - `wrong_uses`: the message and exit status for each invalid use of mkfs, mount, umount and debug.

mod control;
mod decision_log;
mod device_protection;
mod diagnosis;
mod inspection;
mod journal_log;
mod label_and_trim;
mod manual;
mod monitoring;
mod mount_options;
mod operator_questions;
mod transports;
mod uuid_command;
mod wrong_uses;

//! The one test program of this package. Each file beside this one is a suite.

// A failed check panics, and a wrapped value fails the test that made it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

// For `repair`.
#[path = "../../fs-core/tests/common/mod.rs"]
mod common;

mod adopting;
mod async_io;
mod big_directory;
mod big_files;
mod cache_coherence;
mod cache_protocol;
mod coherence;
mod compatibility;
mod control;
mod csi_driver;
mod dead_nodes;
mod demo;
mod device_faults;
mod device_protection;
mod diagnosis;
mod directory_quotas;
mod durable_sync;
mod end_of_file;
mod endings;
mod fence_command;
mod file_handles;
mod file_locks;
mod file_ranges;
mod format_golden;
mod fsck_command;
mod gfs2_edit;
mod growing;
mod guardian;
mod incidents;
mod inode_flags;
mod inspection;
mod install;
mod isolation;
mod journal_log;
mod kernel_cache;
mod kernel_traces;
mod kernel_volumes;
mod key_rotation;
mod kill;
mod label_and_trim;
mod layout;
mod limits;
mod linux_calls;
mod metadata_images;
mod mixed_oracle;
mod mkfs_command;
mod monitoring;
mod mount_options;
mod mount_smoke;
mod nodes_apart;
mod nodes_harness;
mod notifications;
mod open_files;
mod packages;
mod pjdfstest;
mod posix_model;
mod privileges;
mod program_failures;
mod programs;
mod quotas;
mod removed_elsewhere;
mod repair;
mod scale;
mod scrub;
mod semantics;
mod service_addresses;
mod service_database;
mod service_operations;
mod service_supervision;
mod service_units;
mod service_upgrade;
mod services;
mod several_nodes;
mod shared_load;
mod shared_memory;
mod shared_programs;
mod sixteen_nodes;
mod snapshots;
mod stalls;
mod takeover;
mod throttled_disk;
mod transports;
mod trim;
mod uuid_command;
mod wrong_uses;
mod xattrs;

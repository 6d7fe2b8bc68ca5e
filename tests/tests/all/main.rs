//! The test files of this package as one program, which `tests/run` builds in a fraction of the time of the separate
//! ones. Each file remains a test target of its own. `tests/run` builds a file that is not listed here separately.
#![allow(missing_docs, dead_code, unused_imports, unfulfilled_lint_expectations)] // Checked in the separate targets.

// Not listed: `nodes_harness`, which starts its own program with the exact name of a test, and `repair`, whose modules
// refer to each other from the crate root.

// `format_golden` refers to these from the crate root.
#[path = "../format_golden/made.rs"]
mod made;
#[path = "../format_golden/walk.rs"]
mod walk;

#[path = "../adopting.rs"]
mod adopting;
#[path = "../async_io.rs"]
mod async_io;
#[path = "../big_directory.rs"]
mod big_directory;
#[path = "../big_files.rs"]
mod big_files;
#[path = "../cache_coherence.rs"]
mod cache_coherence;
#[path = "../cache_protocol.rs"]
mod cache_protocol;
#[path = "../coherence.rs"]
mod coherence;
#[path = "../compatibility.rs"]
mod compatibility;
#[path = "../control.rs"]
mod control;
#[path = "../csi_driver.rs"]
mod csi_driver;
#[path = "../dead_nodes.rs"]
mod dead_nodes;
#[path = "../demo.rs"]
mod demo;
#[path = "../device_faults.rs"]
mod device_faults;
#[path = "../device_protection.rs"]
mod device_protection;
#[path = "../diagnosis.rs"]
mod diagnosis;
#[path = "../directory_quotas.rs"]
mod directory_quotas;
#[path = "../durable_sync.rs"]
mod durable_sync;
#[path = "../end_of_file.rs"]
mod end_of_file;
#[path = "../endings.rs"]
mod endings;
#[path = "../fence_command.rs"]
mod fence_command;
#[path = "../file_handles.rs"]
mod file_handles;
#[path = "../file_locks.rs"]
mod file_locks;
#[path = "../file_ranges.rs"]
mod file_ranges;
#[path = "../format_golden.rs"]
mod format_golden;
#[path = "../fsck_command.rs"]
mod fsck_command;
#[path = "../gfs2_edit.rs"]
mod gfs2_edit;
#[path = "../growing.rs"]
mod growing;
#[path = "../guardian.rs"]
mod guardian;
#[path = "../inode_flags.rs"]
mod inode_flags;
#[path = "../inspection.rs"]
mod inspection;
#[path = "../install.rs"]
mod install;
#[path = "../journal_log.rs"]
mod journal_log;
#[path = "../kernel_cache.rs"]
mod kernel_cache;
#[path = "../kernel_traces.rs"]
mod kernel_traces;
#[path = "../kernel_volumes.rs"]
mod kernel_volumes;
#[path = "../key_rotation.rs"]
mod key_rotation;
#[path = "../kill.rs"]
mod kill;
#[path = "../label_and_trim.rs"]
mod label_and_trim;
#[path = "../layout.rs"]
mod layout;
#[path = "../limits.rs"]
mod limits;
#[path = "../linux_calls.rs"]
mod linux_calls;
#[path = "../metadata_images.rs"]
mod metadata_images;
#[path = "../mkfs_command.rs"]
mod mkfs_command;
#[path = "../monitoring.rs"]
mod monitoring;
#[path = "../mount_options.rs"]
mod mount_options;
#[path = "../mount_smoke.rs"]
mod mount_smoke;
#[path = "../nodes_apart.rs"]
mod nodes_apart;
#[path = "../notifications.rs"]
mod notifications;
#[path = "../open_files.rs"]
mod open_files;
#[path = "../packages.rs"]
mod packages;
#[path = "../pjdfstest.rs"]
mod pjdfstest;
#[path = "../posix_model.rs"]
mod posix_model;
#[path = "../privileges.rs"]
mod privileges;
#[path = "../programs.rs"]
mod programs;
#[path = "../quotas.rs"]
mod quotas;
#[path = "../removed_elsewhere.rs"]
mod removed_elsewhere;
#[path = "../scrub.rs"]
mod scrub;
#[path = "../semantics.rs"]
mod semantics;
#[path = "../service_addresses.rs"]
mod service_addresses;
#[path = "../service_database.rs"]
mod service_database;
#[path = "../service_operations.rs"]
mod service_operations;
#[path = "../service_supervision.rs"]
mod service_supervision;
#[path = "../service_units.rs"]
mod service_units;
#[path = "../service_upgrade.rs"]
mod service_upgrade;
#[path = "../services.rs"]
mod services;
#[path = "../several_nodes.rs"]
mod several_nodes;
#[path = "../shared_load.rs"]
mod shared_load;
#[path = "../shared_programs.rs"]
mod shared_programs;
#[path = "../sixteen_nodes.rs"]
mod sixteen_nodes;
#[path = "../stalls.rs"]
mod stalls;
#[path = "../takeover.rs"]
mod takeover;
#[path = "../throttled_disk.rs"]
mod throttled_disk;
#[path = "../transports.rs"]
mod transports;
#[path = "../trim.rs"]
mod trim;
#[path = "../uuid_command.rs"]
mod uuid_command;
#[path = "../wrong_uses.rs"]
mod wrong_uses;
#[path = "../xattrs.rs"]
mod xattrs;

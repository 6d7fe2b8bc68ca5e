//! The on-disk format: making, checking and repairing volumes, and agreement with kernel GFS2 and gfs2-utils.

mod adopting;
mod foreign_tools;
mod format_golden;
mod fsck_command;
mod gfs2_edit;
mod kernel_volumes;
mod metadata_images;
mod mkfs_command;
mod repair;
mod scrub;

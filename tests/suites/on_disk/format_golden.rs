//! Checks the on-disk format against gfs2-utils: `fsck.gfs2` checks volumes of lunfs, the parsers of lunfs read volumes
//! of `mkfs.gfs2`, and the two kinds are compared.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::cast_possible_truncation)]

mod comparison;
mod fsck_gfs2;
mod volumes;
mod walk;

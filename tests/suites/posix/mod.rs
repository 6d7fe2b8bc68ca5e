//! The results of system calls, compared with ext4, a model and the documented semantics.

mod async_io;
mod file_handles;
mod file_locks;
mod file_ranges;
mod inode_flags;
mod linux_calls;
mod mount_smoke;
mod pjdfstest;
mod posix_model;
mod privileges;
mod semantics;
mod xattrs;

//! Examines a volume from outside its daemon, and prints nothing.
//!
//! Every item is `#[doc(hidden)]`: this crate is internal to the `lunfs` program and may change in any release. The
//! stable interfaces are the commands, their JSON output and the image format.

#[doc(hidden)]
pub mod access;
#[doc(hidden)]
pub mod cluster_area;
#[doc(hidden)]
pub mod device;
#[doc(hidden)]
pub mod doctor;
#[doc(hidden)]
pub mod health;
#[doc(hidden)]
pub mod image;
#[doc(hidden)]
pub mod presence;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod volume;

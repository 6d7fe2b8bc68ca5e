//! Examines a volume from outside its daemon, and prints nothing.
//!
//! The stable interfaces are the commands, their JSON output and the image format.

pub mod access;
pub mod cluster_area;
pub mod device;
pub mod doctor;
pub mod health;
pub mod image;
pub mod presence;
pub mod stored_faults;
pub mod text;
pub mod volume;

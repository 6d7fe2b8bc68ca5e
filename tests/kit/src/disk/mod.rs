//! Disks in memory. `block::faulty` injects errors into any of them.

mod fork;
mod scratched;
mod volatile;
mod yielding;

pub use fork::ForkDisk;
pub use scratched::ScratchedDisk;
pub use volatile::VolatileDisk;
pub use yielding::YieldingDisk;

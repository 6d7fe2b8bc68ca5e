//! Mounts a volume on Linux: the FUSE transport, the daemon behind a mount, and the helpers of mount(8) and umount(8).
//!
//! From the bottom: [`kernel`] speaks FUSE, `takeover` lets a connection outlive its daemon, `coherence` keeps the
//! kernel's caches correct, and `file_locks` implements flock(2) and fcntl(2) locks across nodes. The `node` crate
//! reaches the last two through `frontend`. [`handlers`] serve requests, and [`daemon`] and `guardian` are the
//! processes. `caller` inspects the thread that waits for a request.
//!
//! Invariants:
//! * [`kernel`] is the only module that knows a FUSE library. It decodes requests into calls of [`handlers`], and
//!   encodes their replies.
//! * A handler calls the filesystem and tells `coherence` what the kernel is about to cache. Filesystem rules belong in
//!   `fs-core`; a handler adds only what the kernel's behaviour requires.
//! * A request that waits holds no FUSE thread.
//! * A mount appears only when its filesystem can serve requests, and the daemon exits only when all changes are on
//!   disk.

#[macro_use(invariant, mutant)]
extern crate mutant;

mod bounded;
mod caller;
mod coherence;
pub mod daemon;
mod file_locks;
mod frontend;
mod guardian;
pub mod handlers;
pub mod kernel;
pub mod mount;
pub mod mutants;
mod programs;
mod proxy;
pub mod quota;
pub mod simulation;
mod system;
mod takeover;

pub use node::error;

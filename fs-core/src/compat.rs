//! Keeps the public paths and method names of earlier releases working.

pub use crate::glock::demote as share;
pub use crate::types::{addr, attr};

impl crate::glock::Glocks {
    /// Waits out the minimum hold time of `name`, which a peer has requested. `pause` waits for the time without work
    /// that ends the hold.
    pub async fn linger<P: Future<Output = ()>>(&self, name: crate::glock::service::Name, pause: impl Fn() -> P) {
        self.defer_demotion(name, |_| pause()).await;
    }
}

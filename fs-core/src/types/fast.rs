//! Cheaper forms of standard types, for the code that runs in each request.

use std::pin::Pin;

use foldhash::fast::RandomState;

/// The standard map with a faster hash. It is seeded but not cryptographic, so users must not choose the keys.
pub type HashMap<K, V> = std::collections::HashMap<K, V, RandomState>;

/// [`Box::pin`] without a copy. The future of an operation has up to 20 KiB, nearly all unused at its start; allocating
/// first lets the compiler build it in place.
#[inline(always)]
pub fn boxed<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}

/// Frees most of a large map that has become mostly empty. To be called after a removal.
#[doc(hidden)]
pub fn shrink<K: Eq + std::hash::Hash, V>(map: &mut HashMap<K, V>) {
    if map.capacity() > 8 * map.len().max(1024) {
        map.shrink_to(2 * map.len());
    }
}

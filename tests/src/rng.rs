//! Seeded random numbers for the tests on mounts.

pub use test_kit::mix;

/// [`test_kit::Rng`], with a `pick` that accepts an empty slice.
#[derive(Debug, Clone)]
pub struct Rng(test_kit::Rng);

impl Rng {
    /// Starts at `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(test_kit::Rng::from_state(seed))
    }

    /// One of `items`; `None` if there is none.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        (!items.is_empty()).then(|| self.0.pick(items))
    }
}

impl std::ops::Deref for Rng {
    type Target = test_kit::Rng;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl std::ops::DerefMut for Rng {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// The seed of a test on a mount. The caller prints it.
#[must_use]
pub fn seed() -> u64 {
    test_kit::seeds::setting("LUNFS_SEED", test_kit::seeds::first())
}

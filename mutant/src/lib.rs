//! Mutants are deliberate faults that show that the tests can fail.
//!
//! A crate lists them with [`declare!`] in its module `mutants`, and marks each place with [`mutant!`]. Without debug
//! assertions that macro is the literal `false`, so a release build contains no mutant.
//!
//! Each thread starts with the switches in `LUNFS_MUTANT`, a comma-separated list of names.

use std::cell::{Cell, RefCell};

/// Whether this switch of the calling crate is enabled.
#[cfg(debug_assertions)]
#[macro_export]
#[allow(clippy::crate_in_macro_def)] // Each crate has its own list.
macro_rules! mutant {
    ($name:ident) => {
        $crate::is_enabled(crate::mutants::$name)
    };
}

/// Whether this switch of the calling crate is enabled.
#[cfg(not(debug_assertions))]
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

/// Panics in a debug build if `condition` is false. The condition must have no side effect, and must hold whatever a
/// disk or a peer supplies.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {
        debug_assert!($condition || $crate::ignores_invariants(), "invariant violated: {}", format_args!($($message)+))
    };
}

/// Declares groups of switches. Each group becomes a public list of names, from which a test takes its mutants.
#[macro_export]
macro_rules! declare {
    ($($(#[doc = $about:literal])+ $group:ident { $($(#[doc = $doc:literal])+ $name:ident,)+ })+) => {$(
        $(#[doc = $about])+
        pub const $group: &[&str] = &[$($name),+];
        $(
            $(#[doc = $doc])+
            #[allow(non_upper_case_globals)]
            pub const $name: &str = stringify!($name);
        )+
    )+};
}

thread_local! {
    static ENABLED: RefCell<Vec<String>> = RefCell::new(parse(&std::env::var("LUNFS_MUTANT").unwrap_or_default()));
    static IGNORES_INVARIANTS: Cell<bool> = Cell::new(is_enabled("IgnoreInvariants"));
}

/// Sets whether [`invariant!`] ignores violations on this thread, so that a mutant can show that a test notices its
/// consequences. `IgnoreInvariants` in `LUNFS_MUTANT` does that for a process.
pub fn ignore_invariants(ignores: bool) {
    IGNORES_INVARIANTS.set(ignores);
}

/// For [`invariant!`]. A second panic would abort the process before the first one is reported.
#[must_use]
pub fn ignores_invariants() -> bool {
    IGNORES_INVARIANTS.get() || std::thread::panicking()
}

fn parse(names: &str) -> Vec<String> {
    names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Replaces the switches of this thread by the comma-separated `names`.
pub fn enable(names: &str) {
    ENABLED.set(parse(names));
}

/// Whether the switch `name` is enabled on this thread.
#[must_use]
pub fn is_enabled(name: &str) -> bool {
    cfg!(debug_assertions) && ENABLED.try_with(|names| names.borrow().iter().any(|it| it == name)) == Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_matches_whole_names_on_its_own_thread() {
        enable("One,Two");
        assert_eq!(["One", "Two", "On", ""].map(is_enabled), [true, true, false, false]);
        assert!(!std::thread::spawn(|| is_enabled("One")).join().unwrap());
        enable("");
        assert!(!is_enabled("One"));
    }
}

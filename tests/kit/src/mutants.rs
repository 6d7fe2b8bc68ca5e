//! The macros of the packages in `tests/mutants`. Elsewhere a crate defines `mistake!` as `false`.

/// Whether the test has enabled this mutant of the calling crate.
#[macro_export]
#[allow(clippy::crate_in_macro_def)] // Each crate has its own list.
macro_rules! mistake {
    ($name:ident) => {
        crate::mistakes::is_made(crate::mistakes::Mistake::$name)
    };
}

/// Declares a crate's mutants in its module `mistakes`: the enum `Mistake`, and `make`, which enables one of them for
/// the calling `thread` or for the whole `process`.
#[macro_export]
macro_rules! mistakes {
    (per $scope:ident; $($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// A mutant.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mistake {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Mistake {
            /// All mutants.
            pub const ALL: &[Self] = &[$(Self::$name,)+];
        }

        $crate::mistakes!(@switch $scope);
    };
    (@switch thread) => {
        thread_local!(static MADE: std::cell::Cell<Option<Mistake>> = const { std::cell::Cell::new(None) });

        /// Enables one mutant, or none, for this thread.
        pub fn make(mistake: Option<Mistake>) {
            MADE.set(mistake);
        }

        pub(crate) fn is_made(mistake: Mistake) -> bool {
            MADE.get() == Some(mistake)
        }
    };
    (@switch process) => {
        static MADE: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(usize::MAX);

        /// Enables one mutant, or none, for this process.
        pub fn make(mistake: Option<Mistake>) {
            MADE.store(mistake.map_or(usize::MAX, |mistake| mistake as usize), std::sync::atomic::Ordering::SeqCst);
        }

        pub(crate) fn is_made(mistake: Mistake) -> bool {
            MADE.load(std::sync::atomic::Ordering::Relaxed) == mistake as usize
        }
    };
}

//! Reports a broken invariant of the lock manager's own tables.

use std::panic::Location;

/// Returns `found`, which the lock manager's own state guarantees to be present, whatever a peer or the caller has
/// supplied. If it is not, a debug build panics. A release build logs an error, and the caller skips its step.
#[track_caller]
pub(crate) fn required<T>(found: Option<T>, what: &'static str) -> Option<T> {
    if found.is_none() {
        report_missing(what);
    }
    found
}

#[cold]
#[track_caller]
fn report_missing(what: &'static str) {
    let location = Location::caller();
    tracing::error!(%location, "internal error, please report this bug: the lock manager cannot find {what}");
    invariant!(false, "the lock manager cannot find {what} at {location}");
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Level, Metadata, Subscriber};

    use crate::table::ResourceTable;
    use crate::{Class, LockId, ResourceName};

    /// Sends the text of each error.
    struct Errors(Sender<String>);

    impl Subscriber for Errors {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *metadata.level() == Level::ERROR
        }
        fn event(&self, event: &Event<'_>) {
            self.0.send(format!("{event:?}")).unwrap();
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    #[test]
    fn a_vacant_index_is_logged_with_its_user_and_panics_only_in_a_debug_build() {
        let mut table = ResourceTable::default();
        let resource = table.find_or_insert(ResourceName { class: Class(2), number: 7, generation: 0 }).unwrap();
        let lock = table.add_lock(resource, 0, LockId(1)).unwrap();
        table.remove_lock(lock).unwrap();
        table.remove_if_unused(resource).unwrap();
        let (sender, errors) = channel();
        let _log = tracing::subscriber::set_default(Errors(sender));

        assert!(table.lock_if_present(lock).is_none() && table.resource_if_present(resource).is_none());
        assert_eq!(errors.try_recv().ok(), None);

        let panic = std::panic::catch_unwind(|| table.lock(lock).is_none()).err();
        let message = panic.map(|panic| *panic.downcast::<String>().unwrap());
        assert_eq!(message.is_some_and(|it| it.starts_with("invariant violated")), cfg!(debug_assertions));
        assert!(errors.try_recv().unwrap().contains("cannot find a lock"));

        // This is the path of a release build.
        mutant::ignore_invariants(true);
        assert!(table.resource(resource).is_none());
        mutant::ignore_invariants(false);
        let error = errors.try_recv().unwrap();
        let location = format!("location: {}:{}", file!(), line!() - 3);
        assert!(error.contains("cannot find a resource") && error.contains(&location), "{error}");
    }
}

//! Queries several volumes concurrently, so that a hung one does not delay the rest.

/// Applies `query` to each item on a thread of its own, and returns the results in the order of the items.
pub(crate) fn concurrently<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    query: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| query(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

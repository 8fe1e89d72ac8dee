//! Queries several members at once.

/// Calls `query` on all items in parallel, so that an unresponsive member does not delay the others. The results are in
/// the order of the items.
pub(crate) fn parallel_map<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    query: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| query(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("queries do not panic"))
            .collect()
    })
}

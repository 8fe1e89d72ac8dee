//! Makes blocking requests concurrently.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

/// At 50 ms a request, this many at a time read 200 backups in 0.4 s, and the 8,640 segments of a day in 14 s.
const CONCURRENT_REQUESTS_MAX: usize = 32;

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

/// Calls `request` on the items, [`CONCURRENT_REQUESTS_MAX`] at a time. The calling thread passes each response to
/// `receive` as soon as all earlier ones have arrived.
///
/// # Errors
/// That of the first item that fails. After a failure, no further request starts, and those in progress end normally.
pub(crate) fn for_each_concurrently<T: Sync, R: Send, E: Send>(
    items: &[T],
    request: impl Fn(&T) -> Result<R, E> + Sync,
    mut receive: impl FnMut(R),
) -> Result<(), E> {
    let next = AtomicUsize::new(0);
    let work = |sender: mpsc::Sender<(usize, Result<R, E>)>| {
        loop {
            let position = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(position) else { return };
            let result = request(item).inspect_err(|_| next.store(items.len(), Ordering::Relaxed));
            sender
                .send((position, result))
                .expect("the receiver waits for all threads");
        }
    };

    std::thread::scope(|scope| {
        let (sender, results) = mpsc::channel();
        for sender in std::iter::repeat_n(sender, CONCURRENT_REQUESTS_MAX.min(items.len())) {
            scope.spawn(|| work(sender));
        }

        let (mut waiting, mut due, mut outcome) = (BTreeMap::new(), 0, Ok(()));
        for (position, result) in results {
            waiting.insert(position, result);
            while let Some(result) = waiting.remove(&due) {
                outcome = outcome.and(result.map(&mut receive));
                due += 1;
            }
        }
        outcome
    })
}

/// Like [`for_each_concurrently`], but returns the responses.
pub(crate) fn map_concurrently<T: Sync, R: Send, E: Send>(
    items: &[T],
    request: impl Fn(&T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let mut responses = Vec::with_capacity(items.len());
    for_each_concurrently(items, request, |response| responses.push(response))?;
    Ok(responses)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn requests_overlap_up_to_the_limit_and_responses_keep_their_order() {
        let items = Vec::from_iter(0..3 * CONCURRENT_REQUESTS_MAX);
        let all_started = Barrier::new(CONCURRENT_REQUESTS_MAX);
        let responses = map_concurrently(&items, |item| {
            all_started.wait();
            Ok::<_, ()>((*item, std::thread::current().id()))
        });
        let (order, threads): (Vec<_>, HashSet<_>) = responses.expect("no failure").into_iter().unzip();
        assert_eq!((order, threads.len()), (items, CONCURRENT_REQUESTS_MAX));
    }

    #[test]
    fn first_failure_is_returned_and_stops_further_requests() {
        let (items, started, mut received) = (Vec::from_iter(0..1000), AtomicUsize::new(0), Vec::new());
        let request = |item: &usize| {
            started.fetch_add(1, Ordering::Relaxed);
            if *item < 100 { Ok(*item) } else { Err(*item) }
        };
        let result = for_each_concurrently(&items, request, |item| received.push(item));
        assert_eq!((result, &received[..]), (Err(100), &items[..100]));
        assert!(started.into_inner() <= 100 + CONCURRENT_REQUESTS_MAX);
    }
}

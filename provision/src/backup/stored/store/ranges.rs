//! Lists a large directory in concurrent ranges of keys. Does no I/O of its own.
//!
//! A store returns a thousand keys for each request, and the token for the next page only with the previous one. So a
//! week of log archive takes 61 requests in sequence. But a listing can also begin at any key. The caller guesses keys
//! that divide the rest, and a bad guess costs only time.

use super::{Object, StoreError};
use crate::client::map_concurrently;

/// Each range reads its last page beyond its end, so more ranges would cost more CPU time.
const RANGES: u64 = 16;

/// One response of a listing.
pub(super) struct Page {
    pub(super) objects: Vec<Object>,
    /// `None` at the end of the directory.
    pub(super) token: Option<String>,
}

/// Consecutive objects, ordered by key.
struct Listed {
    objects: Vec<Object>,
    is_at_end: bool,
}

/// All objects of the directory `prefix`, ordered by key. `None` if the store does not list in that order, or ignores
/// the start of a range. `fetch` gets the key after which the listing starts, and the token of the previous page.
///
/// Most names should begin with a number of `digits` hexadecimal digits. A full page has `page_size` objects.
pub(super) fn list(
    prefix: &str,
    digits: usize,
    page_size: usize,
    fetch: impl Fn(Option<&str>, Option<String>) -> Result<Page, StoreError> + Sync,
) -> Result<Option<Vec<Object>>, StoreError> {
    let Page { mut objects, token } = fetch(None, None)?;
    let page_size = page_size.max(objects.len());
    if token.is_none() {
        objects.sort_by(|left, right| left.key.cmp(&right.key));
        return Ok(Some(objects));
    }
    if objects.is_empty() || !is_ordered_after("", &objects) {
        return Ok(None);
    }

    loop {
        // A store may end any page early, and a few keys say nothing about the pace of their numbers.
        let last = &objects[objects.len() - 1].key;
        let ranges = match objects.len().checked_sub(page_size) {
            Some(first) => ranges_after(prefix, digits, &objects[first].key, last),
            None => vec![(last.clone(), None)],
        };
        for listed in map_concurrently(&ranges, |(after, until)| list_range(after, until.as_deref(), &fetch))? {
            let Some(listed) = listed else { return Ok(None) };
            let last = &objects[objects.len() - 1].key;
            let known = listed.objects.partition_point(|object| object.key <= *last);
            objects.extend(listed.objects.into_iter().skip(known));

            // A later range may have an object that was appended since. Its predecessors would be missing.
            if listed.is_at_end {
                return Ok(Some(objects));
            }
        }
    }
}

/// Adjacent ranges that follow the page from `first` to `last`. If the numbers in the names keep their pace, each
/// range almost fills four pages.
fn ranges_after(prefix: &str, digits: usize, first: &str, last: &str) -> Vec<(String, Option<String>)> {
    let number = |key: &str| u64::from_str_radix(key.strip_prefix(prefix)?.get(..digits)?, 16).ok();
    let mut ends = Vec::new();
    if let (Some(first), Some(last)) = (number(first), number(last)) {
        let stride = (last.saturating_sub(first).saturating_mul(15) / 4).max(1);
        let numbers = (1..=RANGES).map_while(|count| last.checked_add(stride.checked_mul(count)?));
        ends.extend(numbers.map(|number| format!("{prefix}{number:0digits$x}")));
    }

    let mut ranges = Vec::new();
    let mut after = last.to_owned();
    for end in ends {
        // A number with more digits sorts earlier.
        if end > after {
            ranges.push((std::mem::replace(&mut after, end.clone()), Some(end)));
        }
    }
    if ranges.is_empty() {
        ranges.push((after, None));
    }
    ranges
}

/// The objects that follow `after`, up to the end of the page that passes `until`. `None` if they are out of order.
fn list_range(
    after: &str,
    until: Option<&str>,
    fetch: impl Fn(Option<&str>, Option<String>) -> Result<Page, StoreError>,
) -> Result<Option<Listed>, StoreError> {
    let (mut objects, mut token) = (Vec::<Object>::new(), None);
    loop {
        let page = fetch(Some(after), token)?;
        if !is_ordered_after(objects.last().map_or(after, |last| &last.key), &page.objects) {
            return Ok(None);
        }
        objects.extend(page.objects);
        token = page.token;

        let has_passed = objects
            .last()
            .zip(until)
            .is_some_and(|(last, until)| last.key.as_str() > until);
        if has_passed || token.is_none() {
            let is_at_end = token.is_none();
            return Ok(Some(Listed { objects, is_at_end }));
        }
    }
}

fn is_ordered_after(key: &str, objects: &[Object]) -> bool {
    let keys = objects.iter().map(|object| object.key.as_str());
    std::iter::once(key)
        .chain(keys)
        .is_sorted_by(|left, right| left < right)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use proptest::prelude::*;

    use super::*;

    const PAGE_SIZE: usize = 10;

    /// Like a store, whose token is a position.
    fn page(keys: &[String], after: Option<&str>, token: Option<String>) -> Page {
        let start = token.map_or_else(
            || keys.partition_point(|key| Some(key.as_str()) <= after),
            |token| token.parse().expect("our token"),
        );
        let end = keys.len().min(start + PAGE_SIZE);
        let object = |key: &String| Object {
            key: key.clone(),
            size: 0,
        };
        Page {
            objects: keys[start..end].iter().map(object).collect(),
            token: (end < keys.len()).then(|| end.to_string()),
        }
    }

    fn listed(fetch: impl Fn(Option<&str>, Option<String>) -> Page + Sync) -> Option<Vec<String>> {
        let objects = list("log/", 4, PAGE_SIZE, |after, token| Ok(fetch(after, token))).expect("no failure")?;
        Some(objects.into_iter().map(|object| object.key).collect())
    }

    fn steady(count: usize) -> Vec<String> {
        (0..count).map(|number| format!("log/{:04x}-a", 7 * number)).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn every_object_is_listed_once(names in prop::collection::vec("(00|01|ff|[0-9a-g+])[0-9a-f]{2,3}-[a-c]", 0..200)) {
            let keys = Vec::from_iter(BTreeSet::from_iter(names.iter().map(|name| format!("log/{name}"))));
            prop_assert_eq!(listed(|after, token| page(&keys, after, token)), Some(keys.clone()));
        }
    }

    #[test]
    fn steady_names_are_listed_in_concurrent_ranges_with_few_extra_pages() {
        let (keys, starts, pages) = (steady(500), AtomicUsize::new(0), AtomicUsize::new(0));
        let found = listed(|after, token| {
            starts.fetch_add(usize::from(token.is_none()), Ordering::Relaxed);
            pages.fetch_add(1, Ordering::Relaxed);
            page(&keys, after, token)
        });
        assert_eq!(found, Some(keys));
        assert_eq!(starts.into_inner() as u64, 1 + RANGES);
        assert!(pages.into_inner() as u64 <= 1 + 4 * RANGES);
    }

    #[test]
    fn short_first_page_costs_one_request() {
        let (keys, pages) = (steady(500), AtomicUsize::new(0));
        let found = listed(|after, token| {
            let is_first = pages.fetch_add(1, Ordering::Relaxed) == 0;
            let mut page = page(&keys, after, token);
            page.objects.truncate(if is_first { 1 } else { PAGE_SIZE });
            page
        });
        assert_eq!(found, Some(keys));
        assert_eq!(pages.into_inner(), 1 + 500 / PAGE_SIZE);
    }

    #[test]
    fn objects_that_are_appended_meanwhile_leave_no_gap() {
        // The later a range begins, the later the store responds.
        let keys = steady(500);
        let found = listed(|after, token| {
            let is_late = after > Some(keys[100].as_str());
            page(&keys[..if is_late { 500 } else { 90 }], after, token)
        });
        assert_eq!(found.as_deref(), Some(&keys[..90]));
    }

    #[test]
    fn store_without_order_or_offsets_is_detected() {
        let mut keys = steady(50);
        assert_eq!(listed(|_, token| page(&keys, None, token)), None);
        keys.swap(3, 4);
        assert_eq!(listed(|after, token| page(&keys, after, token)), None);
    }
}

//! Finds the known word that is closest to a misspelled one.

/// A candidate is not suggested if the edit distance is more than a third of the word length.
const DISTANCE_DIVISOR: usize = 3;

/// The candidate with the smallest edit distance to `word`, if it is close enough for a typing error.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    candidates
        .into_iter()
        .map(|candidate| (distance(word, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= (candidate.len().max(word.len()) / DISTANCE_DIVISOR).max(1))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// The Levenshtein distance in bytes; a transposition counts as two.
fn distance(left: &str, right: &str) -> usize {
    strsim::generic_levenshtein(&Vec::from(left), &Vec::from(right))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_close_matches() {
        let known = ["quota", "compaction", "snapshot_count"];
        assert_eq!(nearest("quotaa", known), Some("quota"));
        assert_eq!(nearest("snapshot-count", known), Some("snapshot_count"));
        assert_eq!(nearest("zebra_crossing", known), None);
    }
}

//! Says when a member last reclaimed space, for `provision status` and the journal of the defragmentation.

use super::LastDefrag;
use crate::client::{Reclaim, ReclaimRecord};
use crate::config::ByteSize;

/// `last_defrag` adds what the server's record lacks: a gain that is too small for it, or any gain of etcd.
pub(crate) fn describe_last_reclaim(record: ReclaimRecord, last_defrag: Option<LastDefrag>) -> String {
    let of_defrag = last_defrag.map(|last| Reclaim {
        unix_seconds: last.unix_seconds,
        bytes: last.size_before.saturating_sub(last.size_after),
        is_requested: true,
    });
    let of_defrag = of_defrag.filter(|reclaim| reclaim.bytes > 0);

    let unknown = |why: &str| {
        let known = of_defrag.map(|reclaim| format!("; known: {}", describe(reclaim)));
        format!(
            "it is unknown when space was last reclaimed, because {why}{}",
            known.unwrap_or_default()
        )
    };
    let last = match (record, of_defrag) {
        (ReclaimRecord::NotKept, _) => return unknown("etcd does not report it"),
        (ReclaimRecord::Unavailable, _) => return unknown("the server's metrics cannot be read"),
        (ReclaimRecord::Empty, None) => return "no space was reclaimed since the server's record began".to_owned(),
        (ReclaimRecord::Last(reclaim), Some(later)) if later.unix_seconds > reclaim.unix_seconds => later,
        (ReclaimRecord::Last(reclaim), _) | (ReclaimRecord::Empty, Some(reclaim)) => reclaim,
    };
    format!("last reclaimed {}", describe(last))
}

fn describe(reclaim: Reclaim) -> String {
    let cause = if reclaim.is_requested {
        "by a defragmentation"
    } else {
        "by the server itself"
    };
    let time = timespec::format_utc(reclaim.unix_seconds);
    format!("{} at {time}, {cause}", ByteSize::from_bytes(reclaim.bytes).rounded())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BY_SERVER: ReclaimRecord = ReclaimRecord::Last(Reclaim {
        unix_seconds: 60,
        bytes: 120 << 20,
        is_requested: false,
    });

    fn defrag(unix_seconds: u64, gain_mib: u64) -> LastDefrag {
        LastDefrag {
            unix_seconds,
            size_before: (10 + gain_mib) << 20,
            size_after: 10 << 20,
            in_use: 10 << 20,
            took_ms: 1,
        }
    }

    #[test]
    fn newest_gain_is_reported_with_its_cause() {
        let by_server = "last reclaimed 120.0 MiB at 1970-01-01T00:01:00Z, by the server itself";
        let by_defrag = "last reclaimed 5.0 MiB at 1970-01-01T00:02:00Z, by a defragmentation";
        for (record, last_defrag, expected) in [
            (BY_SERVER, None, by_server),
            (BY_SERVER, Some(defrag(1, 5)), by_server),
            (BY_SERVER, Some(defrag(120, 0)), by_server),
            (BY_SERVER, Some(defrag(120, 5)), by_defrag),
            (ReclaimRecord::Empty, Some(defrag(120, 5)), by_defrag),
        ] {
            assert_eq!(describe_last_reclaim(record, last_defrag), expected);
        }
        assert!(describe_last_reclaim(ReclaimRecord::Empty, None).starts_with("no space was reclaimed"));
    }

    #[test]
    fn server_without_a_record_is_unknown() {
        for record in [ReclaimRecord::NotKept, ReclaimRecord::Unavailable] {
            assert!(describe_last_reclaim(record, None).starts_with("it is unknown"));
            let text = describe_last_reclaim(record, Some(defrag(120, 5)));
            assert!(text.starts_with("it is unknown") && text.contains("5.0 MiB"), "{text}");
        }
    }
}

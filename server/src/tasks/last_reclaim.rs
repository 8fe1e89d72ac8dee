//! Publishes in the metrics when space was last reclaimed, and keeps that across restarts.
//!
//! ```text
//! member/last-reclaim    one line, decimal: Unix time, bytes, 1 if requested or else 0; then their CRC-32C in hexadecimal
//! ```
//!
//! The file is optional: a failed write is only logged, and a damaged file counts as none.

use std::path::Path;
use std::time::Duration;

use member::Marker;

use crate::handle::local_member::LocalMember;
use crate::space::reclaim::Reclaim;

/// The pause after a write, because each commit of a compaction may extend the record.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes the record of an earlier process.
pub(crate) fn load(member: &LocalMember, data_dir: &Path) {
    match Marker::last_reclaim(data_dir).read(&*member.wal_location.disk) {
        Ok(line) => {
            if let Some(reclaim) = line.as_deref().and_then(parse) {
                publish(member, reclaim);
            }
        }
        Err(error) => tracing::warn!(%error, "cannot read when space was last reclaimed"),
    }
}

/// Runs until the future is dropped.
pub(crate) async fn run(member: &LocalMember, data_dir: &Path) {
    let mut reclaims = member.space.last_reclaim.subscribe();
    loop {
        let latest = *reclaims.borrow_and_update();
        if let Some(reclaim) = latest {
            // The file comes first, so that a restart does not take back what the metrics have shown.
            let (marker, disk) = (Marker::last_reclaim(data_dir), member.wal_location.disk.clone());
            let written = tokio::task::spawn_blocking(move || marker.write(&*disk, &format_line(reclaim))).await;
            if let Ok(Err(error)) = written {
                tracing::warn!(%error, "cannot store when space was last reclaimed");
            }
            publish(member, reclaim);
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
        reclaims.changed().await.expect("the member has the sender");
    }
}

fn publish(member: &LocalMember, reclaim: Reclaim) {
    let metrics = &member.metrics().space;
    metrics.last_reclaim_bytes.set(reclaim.bytes);
    metrics.last_reclaim_requested.set(reclaim.is_requested.into());
    metrics.last_reclaim_time.set(reclaim.unix_seconds);
}

fn format_line(reclaim: Reclaim) -> String {
    let requested = u8::from(reclaim.is_requested);
    let numbers = format!("{} {} {requested}", reclaim.unix_seconds, reclaim.bytes);
    format!("{numbers} {:08x}", crc32c::crc32c(numbers.as_bytes()))
}

fn parse(line: &str) -> Option<Reclaim> {
    let mut numbers = line.split(' ').map_while(|number| number.parse::<u64>().ok());
    let reclaim = Reclaim {
        unix_seconds: numbers.next()?,
        bytes: numbers.next()?,
        is_requested: numbers.next()? == 1,
    };
    (line == format_line(reclaim)).then_some(reclaim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_round_trips_and_damage_is_detected() {
        let reclaim = Reclaim {
            unix_seconds: 1_800_000_000,
            bytes: 5 << 20,
            is_requested: true,
        };
        let line = format_line(reclaim);
        assert_eq!(parse(&line), Some(reclaim));
        assert_eq!(parse(&line.replacen('8', "9", 1)), None);
        assert_eq!(parse(&line[..line.len() - 1]), None);
    }
}

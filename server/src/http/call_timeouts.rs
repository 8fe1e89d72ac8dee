//! The timeouts of a gRPC call: the one that the client sets, and the server's own for receiving a message.

use std::time::Duration;

/// Timeout for receiving the rest of a partial message, and for the whole request of a call without client streaming.
/// The timeout is needed because partial data occupies memory until the rest arrives.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Parses the value of `grpc-timeout`: up to eight digits, and a unit.
pub(super) fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    let digits = std::str::from_utf8(digits).ok().filter(|it| it.len() <= 8)?;
    let number: u64 = digits.parse().ok()?;
    match unit {
        b'H' => Some(Duration::from_secs(number.saturating_mul(3600))),
        b'M' => Some(Duration::from_secs(number.saturating_mul(60))),
        b'S' => Some(Duration::from_secs(number)),
        b'm' => Some(Duration::from_millis(number)),
        b'u' => Some(Duration::from_micros(number)),
        b'n' => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

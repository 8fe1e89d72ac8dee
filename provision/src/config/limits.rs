//! `[limits]`: the size limits of a request.

use super::ByteSize;
use super::load::Validator;
use super::raw::{RawLimits, span_of, spanned_or};

/// The server's upper bound for the request size limit, which follows from gRPC's 32-bit length.
pub(crate) const REQUEST_MAX: ByteSize = ByteSize::from_bytes(i32::MAX as u64 - (512 << 10));

pub(super) fn check_limits(raw: &RawLimits, validator: &mut Validator<'_>) -> (ByteSize, u64) {
    let request = spanned_or(raw.request.as_ref(), ByteSize::from_bytes(1_572_864));
    if request.bytes() == 0 || request > REQUEST_MAX {
        let message = format!("limits.request = \"{request}\" must be 1B to {REQUEST_MAX}");
        validator.reject(span_of(raw.request.as_ref()), message);
    }
    let operations = spanned_or(raw.operations_per_txn.as_ref(), 128);
    if operations == 0 {
        let message = "limits.operations_per_txn must be at least 1".to_owned();
        validator.reject(span_of(raw.operations_per_txn.as_ref()), message);
    }
    (request, operations)
}

//! Assertions that several tests share.

use std::fmt::Debug;

use tonic::{Code, Status};

#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in: {text}");
}

#[track_caller]
pub fn assert_error<T: Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.expect_err("an error");
    assert_eq!((status.code(), status.message()), (code, text));
}

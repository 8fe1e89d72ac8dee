//! Tests of the state machine's public interface.

mod apply;
mod common;
mod crash;
mod determinism;

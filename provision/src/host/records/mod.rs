//! The files in which commands keep what later commands must know.

pub(crate) mod commands;
pub(crate) mod deployed;
pub(crate) mod state;
pub(crate) mod state_file;

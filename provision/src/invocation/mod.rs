//! What a command starts from: the [`arguments`] that several commands take, and the configuration and the target that they
//! name, which [`prepare`] loads.

pub(crate) mod arguments;
pub(crate) mod prepare;

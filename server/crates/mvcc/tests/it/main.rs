//! Tests of the crate's public interface, with the real storage engine.

mod checksums;
mod compaction;
mod fixture;
mod hash;
mod model;
mod reads;

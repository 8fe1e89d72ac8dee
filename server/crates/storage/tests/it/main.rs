//! Tests of the database file's public interface.

mod crash;
mod database;
mod large;
mod memory;
mod page_map;

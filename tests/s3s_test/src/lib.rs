//! The build script of s3s-fs, the S3 server of our tests, calls one function of the crate s3s-test. For that call,
//! Cargo would compile a second tokio, clap, jiff and backtrace.

pub mod build {
    /// The original records the Git commit for the s3s-fs binary, which we do not build.
    pub fn collect_info() {}
}

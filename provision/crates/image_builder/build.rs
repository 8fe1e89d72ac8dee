//! Tells cargo to rebuild when a directory changes that is embedded in the binary (`src/description/built_in.rs` and
//! `src/description/units.rs`). Cargo would not notice such changes by itself.

fn main() {
    for dir in [
        "../../../images",
        "../../../packer",
        "../../../templates/etc/systemd/system",
    ] {
        println!("cargo::rerun-if-changed={dir}");
    }
}

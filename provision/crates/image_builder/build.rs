//! Tells cargo to rebuild when an image description changes. The descriptions are embedded in the binary
//! (`src/description/built_in.rs`), and cargo would not notice such changes by itself.

fn main() {
    for dir in ["../../../images", "../../../packer"] {
        println!("cargo::rerun-if-changed={dir}");
    }
}

//! The image descriptions are embedded in the binary (`src/built_in.rs`), and cargo does not notice changes to
//! them otherwise.

fn main() {
    for dir in ["../../../images", "../../../packer"] {
        println!("cargo::rerun-if-changed={dir}");
    }
}

//! Whether the boot loader of an image has returned to the previous kernel. The image's `grub.cfg` describes how.

use std::path::Path;

/// Exists while the host runs the previous kernel because the newest one did not boot. Installing a kernel or an initrd
/// removes it.
const MARKER: &str = "/run/holdfast-kernel-fallback";

/// The problem and its remedy, if the newest kernel did not boot.
pub(crate) fn problem() -> Option<String> {
    Path::new(MARKER).exists().then(|| {
        "the newest kernel did not boot, so the previous one runs. The next kernel update is tried again; to retry this one: /usr/lib/holdfast/kernel-fallback retry, then provision update-os".to_owned()
    })
}

//! GRUB. For BIOS it is built with `grub-mkimage`, because `grub-install` needs loop devices. For UEFI it is Debian's
//! build, signed for Secure Boot: the firmware starts the shim, which starts GRUB, which starts Debian's signed kernel.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;

use super::layout::{SECTOR_BYTES, SectorRange};
use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};

/// The size of the boot code that fits before the MBR's disk signature and partition entries.
pub(super) const BOOT_CODE_BYTES: usize = 440;
/// Offset in `boot.img` of the core image's sector number (LE64).
const CORE_SECTOR_FIELD: usize = 0x5c;
/// The offset in `boot.img` of a jump over a workaround for broken BIOSes. Replacing the jump with two no-ops makes
/// GRUB use the drive that it was booted from.
const DRIVE_CHECK_FIELD: usize = 0x66;
/// The offset, within the core image's first sector, of the field that holds the start sector of the rest of the core
/// image (LE64).
const REST_SECTOR_FIELD: usize = 0x1f4;

/// Staging directory in the tree for the signed EFI binaries, until the disk is assembled.
const SIGNED_DIR: &str = "boot/signed";
/// In [`SIGNED_DIR`]: the control fields of the packages that the binaries are from.
const CONTROL_FILE: &str = "control";
/// The packages that the boot loader is from, in the format of dpkg's status. They are not installed.
pub(crate) const BOOT_LOADER_PACKAGES: &str = "/usr/lib/holdfast/boot-loader.packages";

const MODULES: [&str; 17] = [
    "biosdisk",
    "part_gpt",
    "ext2",
    "fat",
    "search",
    "search_label",
    "configfile",
    "linux",
    "normal",
    "serial",
    "terminal",
    "echo",
    "boot",
    "test",
    "minicmd",
    "loadenv",
    "reboot",
];

/// The configuration embedded in GRUB. It finds the root file system by label and loads the real `grub.cfg` from there,
/// so that `grub.cfg` can change without rebuilding the boot loader.
const EMBEDDED_CONFIGURATION: &str =
    "search --no-floppy --label root --set=root\nconfigfile ($root)/boot/grub/grub.cfg\n";

/// One of GRUB's images does not fit its place on the disk.
#[derive(Debug, thiserror::Error)]
enum LoaderSizeError {
    #[error("is too short to be a boot sector")]
    BootSectorTooShort,
    #[error("GRUB's core image has {bytes} bytes, but the BIOS boot partition has only {available}")]
    CoreTooLarge { bytes: usize, available: u64 },
    #[error("GRUB's core image is shorter than a sector")]
    CoreTooShort,
}

/// The two stages of the BIOS boot loader.
pub(super) struct BiosLoader {
    pub(super) boot_code: [u8; BOOT_CODE_BYTES],
    pub(super) core: Vec<u8>,
}

/// Builds both BIOS stages, patched with their positions on the disk.
pub(super) fn build_bios_loader(work: &Path, partition: SectorRange) -> Result<BiosLoader, ImageError> {
    let boot_image = Path::new("/usr/lib/grub/i386-pc/boot.img");
    let core_image = work.join("core.img");
    make_image(&core_image, work)?;
    let boot = fs::read(boot_image).map_err(file_error("read", boot_image))?;
    let core = fs::read(&core_image).map_err(file_error("read", &core_image))?;
    patch(&boot, core, partition).map_err(|error| ImageError::invalid(boot_image, error.to_string()))
}

/// An mmdebstrap hook that extracts the signed EFI binaries into the tree `$1`. The packages are not installed, because
/// their scripts would try to install a boot loader.
pub(super) fn fetch_signed_hook() -> String {
    let grub = format!("grub-efi-{}-signed", Architecture::HOST.debian());
    format!(
        "mkdir -p \"$1/{SIGNED_DIR}\" && cd \"$1/{SIGNED_DIR}\" \
         && APT_CONFIG=\"$MMDEBSTRAP_APT_CONFIG\" apt-get download shim-signed {grub} \
         && for package in *.deb; do dpkg-deb --extract \"$package\" . \
         && dpkg-deb --field \"$package\" >>{CONTROL_FILE} && echo >>{CONTROL_FILE} || exit 1; done && rm -r ./*.deb usr/share"
    )
}

/// Writes [`BOOT_LOADER_PACKAGES`] into the tree. GRUB for BIOS is that of the build host.
pub(super) fn record_packages(tree: &Path) -> Result<(), ImageError> {
    let mut text = fs::read_to_string(tree.join(SIGNED_DIR).join(CONTROL_FILE)).unwrap_or_default();
    if Architecture::HOST.has_bios() {
        let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
        let value = |key: &str| {
            release
                .lines()
                .find_map(|line| line.strip_prefix(key))
                .unwrap_or("unknown")
        };
        let format = "Package: ${Package}\nVersion: ${Version}\nArchitecture: ${Architecture}\nSource: ${Source}\n";
        let query = Subprocess::new("dpkg-query").args(["--show", "--showformat", format, "grub-pc-bin"]);
        text += &query.run()?.stdout_text();
        text += &format!("Distribution: {}/{}\n", value("ID="), value("VERSION_CODENAME="));
    }
    super::tree::write_file(tree, Path::new(&BOOT_LOADER_PACKAGES[1..]), text.as_bytes(), 0o644)
}

/// Makes the image's own kernel the one to which `grub.cfg` returns. Hard links take no space, and outlast the package.
pub(super) fn link_known_good_kernel(tree: &Path) -> Result<(), ImageError> {
    for name in ["vmlinuz", "initrd.img"] {
        if let Ok(file) = fs::read_link(tree.join(name)) {
            let target = Path::new("boot/known-good").join(name);
            super::tree::make_dirs(tree, &target)?;
            let link = tree.join(target);
            fs::hard_link(tree.join(file), &link).map_err(file_error("link", &link))?;
        }
    }
    Ok(())
}

/// Moves the files of the EFI system partition out of the tree. Returns (target, source) pairs.
pub(super) fn take_uefi_files(tree: &Path, work: &Path) -> Result<Vec<(String, PathBuf)>, ImageError> {
    let signed = work.join("signed");
    let dir = tree.join(SIGNED_DIR);
    fs::rename(&dir, &signed).map_err(file_error("move", &dir))?;
    let configuration = work.join("grub.cfg");
    fs::write(&configuration, EMBEDDED_CONFIGURATION).map_err(file_error("write", &configuration))?;
    let (name, grub) = (Architecture::HOST.uefi(), Architecture::HOST.grub_uefi());
    let program = |path: String| signed.join("usr/lib").join(path);
    Ok(vec![
        // The fallback path that firmware boots when it has no boot entry for the disk.
        (
            format!("EFI/BOOT/BOOT{}.EFI", name.to_uppercase()),
            program(format!("shim/shim{name}.efi.signed")),
        ),
        (
            format!("EFI/BOOT/grub{name}.efi"),
            program(format!("grub/{grub}-signed/grub{name}.efi.signed")),
        ),
        // Debian's GRUB looks for its configuration at this path.
        ("EFI/debian/grub.cfg".to_owned(), configuration),
    ])
}

fn make_image(output: &Path, work: &Path) -> Result<(), ImageError> {
    let configuration = work.join("embedded.cfg");
    fs::write(&configuration, EMBEDDED_CONFIGURATION).map_err(file_error("write", &configuration))?;
    Subprocess::new("grub-mkimage")
        .args(["-O", "i386-pc", "-p", "/boot/grub", "-c"])
        .arg(&configuration)
        .arg("-o")
        .arg(output)
        .args(MODULES)
        .run()?;
    Ok(())
}

fn patch(boot: &[u8], mut core: Vec<u8>, partition: SectorRange) -> Result<BiosLoader, LoaderSizeError> {
    let mut boot_code: [u8; BOOT_CODE_BYTES] = boot
        .get(..BOOT_CODE_BYTES)
        .and_then(|code| code.try_into().ok())
        .ok_or(LoaderSizeError::BootSectorTooShort)?;
    if core.len() as u64 > partition.bytes() {
        return Err(LoaderSizeError::CoreTooLarge {
            bytes: core.len(),
            available: partition.bytes(),
        });
    }
    if core.len() < SECTOR_BYTES as usize {
        return Err(LoaderSizeError::CoreTooShort);
    }
    boot_code[CORE_SECTOR_FIELD..CORE_SECTOR_FIELD + 8].copy_from_slice(&partition.start.to_le_bytes());
    boot_code[DRIVE_CHECK_FIELD..DRIVE_CHECK_FIELD + 2].copy_from_slice(&[0x90, 0x90]);
    core[REST_SECTOR_FIELD..REST_SECTOR_FIELD + 8].copy_from_slice(&(partition.start + 1).to_le_bytes());
    Ok(BiosLoader { boot_code, core })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: SectorRange = SectorRange {
        start: 2048,
        count: 2048,
    };

    #[test]
    fn patch_writes_core_image_sector_numbers() {
        let loader = patch(&[0xee; 512], vec![0xee; 1024], PARTITION).expect("it fits");
        assert_eq!(loader.boot_code[0x5b..0x65], [0xee, 0, 8, 0, 0, 0, 0, 0, 0, 0xee]);
        assert_eq!(loader.boot_code[0x65..0x69], [0xee, 0x90, 0x90, 0xee]);
        assert_eq!(loader.core[0x1f3..0x1fd], [0xee, 1, 8, 0, 0, 0, 0, 0, 0, 0xee]);
        assert_eq!(loader.core.len(), 1024);
    }

    #[test]
    fn patch_rejects_wrong_image_sizes() {
        assert!(patch(&[0; 100], vec![0; 1024], PARTITION).is_err());
        assert!(patch(&[0; 512], vec![0; 100], PARTITION).is_err());
        assert!(patch(&[0; 512], vec![0; 2048 * 512 + 1], PARTITION).is_err());
        assert!(patch(&[0; 512], vec![0; 2048 * 512], PARTITION).is_ok());
    }
}

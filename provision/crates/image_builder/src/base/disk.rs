//! Puts a tree, a boot loader and a partition table into one disk file.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use provision_base::subprocess::Subprocess;

use super::boot_loader::{self, BiosLoader};
use super::layout::Layout;
use crate::support::architecture::Architecture;
use crate::support::error::{ImageError, file_error};

/// Copy granularity; an all-zero chunk becomes a hole.
const CHUNK_BYTES: usize = 64 << 10;

/// Builds a qcow2 disk from a tree. `work` holds the intermediate files and needs space for the tree.
pub(super) fn assemble(tree: &Path, disk_bytes: u64, work: &Path, output: &Path) -> Result<(), ImageError> {
    let layout = Layout::for_disk_size(disk_bytes);
    let raw = work.join("disk.raw");
    let esp = work.join("esp.img");

    let disk = sparse_file(&raw, layout.disk_bytes)?;
    make_esp(tree, work, &layout, &esp)?;
    make_root(tree, &layout, &raw)?;
    Subprocess::new("sfdisk")
        .arg("--quiet")
        .arg(&raw)
        .input(layout.sfdisk_script(Architecture::HOST))
        .run()?;
    copy_sparse(&esp, &disk, &raw, layout.esp.offset_bytes())?;
    // Without a BIOS the partition stays empty, so that all disks have the same layout.
    if Architecture::HOST.has_bios() {
        let BiosLoader { boot_code, core } = boot_loader::build_bios_loader(work, layout.bios_boot)?;
        disk.write_all_at(&boot_code, 0).map_err(file_error("write", &raw))?;
        disk.write_all_at(&core, layout.bios_boot.offset_bytes())
            .map_err(file_error("write", &raw))?;
    }
    drop(disk);

    Subprocess::new("qemu-img")
        .args(["convert", "-f", "raw", "-O", "qcow2"])
        .arg(&raw)
        .arg(output)
        .run()?;
    Ok(())
}

/// Creates the root file system at its offset in the disk. The journal and the inode tables are initialised now, so
/// that no kernel thread initialises them while the server starts.
fn make_root(tree: &Path, layout: &Layout, disk: &Path) -> Result<(), ImageError> {
    let offset = layout.root.offset_bytes();
    Subprocess::new("mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-L", "root", "-m", "1", "-E"])
        .arg(format!("lazy_itable_init=0,lazy_journal_init=0,offset={offset}"))
        .arg("-d")
        .arg(tree)
        .arg(disk)
        .arg(format!("{}k", layout.root.bytes() / 1024))
        .run()?;
    Ok(())
}

fn make_esp(tree: &Path, work: &Path, layout: &Layout, image: &Path) -> Result<(), ImageError> {
    let programs = boot_loader::take_uefi_files(tree, work)?;
    sparse_file(image, layout.esp.bytes())?;
    Subprocess::new("mformat")
        .arg("-i")
        .arg(image)
        .args(["-F", "-v", "ESP", "::"])
        .run()?;
    Subprocess::new("mmd")
        .arg("-i")
        .arg(image)
        .args(["::/EFI", "::/EFI/BOOT", "::/EFI/debian"])
        .run()?;
    for (target, program) in programs {
        Subprocess::new("mcopy")
            .arg("-i")
            .arg(image)
            .arg(program)
            .arg(format!("::/{target}"))
            .run()?;
    }
    Ok(())
}

fn sparse_file(path: &Path, bytes: u64) -> Result<File, ImageError> {
    let made = File::create(path).map_err(file_error("create", path))?;
    made.set_len(bytes).map_err(file_error("set the length of", path))?;
    Ok(made)
}

/// Copies a partition image to `offset`, leaving holes for all-zero chunks. The target range must be zeroed.
fn copy_sparse(part: &Path, disk: &File, disk_path: &Path, offset: u64) -> Result<(), ImageError> {
    let mut source = File::open(part).map_err(file_error("open", part))?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = offset;
    loop {
        let read = source.read(&mut chunk).map_err(file_error("read", part))?;
        if read == 0 {
            break;
        }
        if chunk[..read].iter().any(|byte| *byte != 0) {
            disk.write_all_at(&chunk[..read], at)
                .map_err(file_error("write", disk_path))?;
        }
        at += read as u64;
    }
    fs::remove_file(part).map_err(file_error("remove", part))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn copy_sparse_writes_at_offset_and_leaves_holes() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let part = dir.path().join("part");
        let mut content = vec![0_u8; 4 << 20];
        content[3 << 20] = 7;
        fs::write(&part, &content).expect("it can be written");
        let disk_path = dir.path().join("disk");
        let disk = sparse_file(&disk_path, 8 << 20).expect("it can be made");
        copy_sparse(&part, &disk, &disk_path, 1 << 20).expect("it can be copied");

        let got = fs::read(&disk_path).expect("it can be read");
        let at: Vec<usize> = (0..got.len()).filter(|index| got[*index] != 0).collect();
        assert_eq!(at, [4 << 20]);
        let taken = fs::metadata(&disk_path).expect("it is there").blocks() * 512;
        assert!(taken <= 1 << 20, "{taken} bytes taken");
    }
}

//! The partition layout.
//!
//! ```text
//! sector 0          protective MBR with GRUB's boot code
//!        1..33      GPT header and entries
//!        2048..4095 partition 1, BIOS boot: GRUB's core image
//!        4096..     partition 2, EFI system, FAT32
//!        ...        partition 3, root, ext4, to the end: it grows on a larger disk
//!        last 33    backup GPT
//! ```
//!
//! systemd-repart could write this layout only from version 254, which needs no loop devices; Debian 12 has 252.
//!
//! The BIOS boot partition could start at sector 34, right after the table. But systemd-repart (seen with 252) rounds
//! the first usable sector up to 4 KiB, overlooks a partition that starts before that, treats it as free space and
//! discards it: the guest's first boot grows its root partition and erases its boot loader.

use std::fmt::Write;

use crate::support::architecture::Architecture;

/// The sector size that the partition table uses.
pub(crate) const SECTOR_BYTES: u64 = 512;
/// Partitions start at whole MiB, so that no page of a flash disk is shared.
const ALIGNMENT_SECTORS: u64 = 2048;
/// The size of the BIOS boot partition. It holds GRUB's core image, which has a few hundred sectors.
const BIOS_BOOT_SECTORS: u64 = ALIGNMENT_SECTORS;
/// The size of the EFI system partition. FAT32 needs at least 33 MiB; the boot loader takes a quarter of a MiB.
const ESP_SECTORS: u64 = 64 * ALIGNMENT_SECTORS;
/// The size of the backup GPT (header and entries) at the end of the disk.
const BACKUP_TABLE_SECTORS: u64 = 33;

/// A range of `count` sectors from `start`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct SectorRange {
    pub(crate) start: u64,
    pub(crate) count: u64,
}

impl SectorRange {
    pub(crate) fn offset_bytes(self) -> u64 {
        self.start * SECTOR_BYTES
    }

    pub(super) fn bytes(self) -> u64 {
        self.count * SECTOR_BYTES
    }

    fn end(self) -> u64 {
        self.start + self.count
    }
}

/// The three partitions of a disk.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Layout {
    pub(super) disk_bytes: u64,
    pub(super) bios_boot: SectorRange,
    pub(super) esp: SectorRange,
    pub(crate) root: SectorRange,
}

impl Layout {
    /// The layout of a disk of `disk_bytes`, which must be at least 1 GiB.
    pub(crate) fn for_disk_size(disk_bytes: u64) -> Self {
        let total = disk_bytes / SECTOR_BYTES;
        let bios_boot = SectorRange {
            start: ALIGNMENT_SECTORS,
            count: BIOS_BOOT_SECTORS,
        };
        let esp = SectorRange {
            start: bios_boot.end(),
            count: ESP_SECTORS,
        };
        let usable_end = (total - BACKUP_TABLE_SECTORS) / ALIGNMENT_SECTORS * ALIGNMENT_SECTORS;
        assert!(
            usable_end > esp.end(),
            "a disk of {disk_bytes} bytes holds no root partition"
        );
        let root = SectorRange {
            start: esp.end(),
            count: usable_end - esp.end(),
        };
        Self {
            disk_bytes: total * SECTOR_BYTES,
            bios_boot,
            esp,
            root,
        }
    }

    /// The input for `sfdisk`. Partition types are written as GUIDs, because their short names differ between versions
    /// of `sfdisk`.
    pub(super) fn sfdisk_script(&self, architecture: Architecture) -> String {
        let mut script = String::from("label: gpt\nunit: sectors\n");
        for (span, kind, name) in [
            (self.bios_boot, "21686148-6449-6E6F-744E-656564454649", "bios"),
            (self.esp, "C12A7328-F81F-11D2-BA4B-00A0C93EC93B", "esp"),
            (self.root, architecture.root_partition_type(), "root"),
        ] {
            let SectorRange { start, count } = span;
            writeln!(script, "start={start}, size={count}, type={kind}, name={name}")
                .expect("a string takes everything");
        }
        script
    }
}

#[cfg(test)]
mod tests {
    use provision_base::subprocess::Subprocess;

    use super::*;

    #[test]
    fn partitions_are_contiguous_and_end_before_backup_gpt() {
        for disk_bytes in [1 << 30, (1 << 30) + 511, 8 << 30, (8 << 30) - 1, 16 << 40] {
            let layout = Layout::for_disk_size(disk_bytes);
            assert_eq!(layout.bios_boot.start, 2048);
            assert_eq!(layout.bios_boot.end(), layout.esp.start);
            assert_eq!(layout.esp.end(), layout.root.start);
            for span in [layout.bios_boot, layout.esp, layout.root] {
                assert_eq!(span.start % 2048, 0, "{layout:?}");
            }
            let last_usable = disk_bytes / 512 - 34;
            assert!(layout.root.end() - 1 <= last_usable, "{layout:?}");
            assert!(last_usable - layout.root.end() < 2 * 2048, "{layout:?}");
        }
    }

    #[test]
    fn sfdisk_script_lays_out_bios_esp_and_root_partitions_on_1_gib_disk() {
        let script = Layout::for_disk_size(1 << 30).sfdisk_script(Architecture::Amd64);
        let expected = "label: gpt\nunit: sectors\n\
            start=2048, size=2048, type=21686148-6449-6E6F-744E-656564454649, name=bios\n\
            start=4096, size=131072, type=C12A7328-F81F-11D2-BA4B-00A0C93EC93B, name=esp\n\
            start=135168, size=1959936, type=4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709, name=root\n";
        assert_eq!(script, expected);
    }

    #[test]
    #[ignore = "needs sfdisk and systemd-repart"]
    fn systemd_repart_grows_the_root_partition_of_each_architecture() {
        prerequisites::require!("sfdisk", "systemd-repart");
        for (architecture, name) in [
            (Architecture::Amd64, "root-x86-64"),
            (Architecture::Arm64, "root-arm64"),
        ] {
            let dir = tempfile::tempdir().expect("a directory can be made");
            let run = |program: &str| Subprocess::new(program).dir(dir.path());
            let disk = std::fs::File::create(dir.path().join("disk")).expect("it can be made");
            disk.set_len(1 << 30).expect("it can grow");
            let script = Layout::for_disk_size(1 << 30).sfdisk_script(architecture);
            run("sfdisk")
                .arg("disk")
                .input(script)
                .run()
                .expect("a partition table");
            disk.set_len(4 << 30).expect("it can grow");
            std::fs::write(dir.path().join("root.conf"), format!("[Partition]\nType={name}\n")).expect("a file");
            let repart = run("systemd-repart").args(["--definitions=.", "--dry-run=no", "disk"]);
            repart.run().expect("it runs");
            let table = run("sfdisk").args(["--json", "disk"]).run().expect("it runs").text();
            let table: serde_json::Value = serde_json::from_str(&table).expect("it is JSON");
            let root = &table["partitiontable"]["partitions"][2];
            assert!(
                root["size"].as_u64() > Some((3 << 30) / SECTOR_BYTES),
                "{name}: {table}"
            );
        }
    }
}

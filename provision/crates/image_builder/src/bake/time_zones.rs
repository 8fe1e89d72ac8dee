//! Finds the schedules of an image whose time zone is not in its base system.

use std::fs;
use std::path::Path;

use provision_base::hint::Hint;
use provision_base::image_review::ReviewedSetting;
use provision_base::time_zone::{self, ZONE_DIR};

use crate::artifacts::offline_image::OfflineImage;
use crate::description::{ImageDescription, units};
use crate::support::error::{ImageError, file_error};

/// Fails if systemd would refuse a timer of the image, which starts from the disk `base`. `work` is a scratch directory.
pub(super) fn check(
    description: &ImageDescription,
    settings: &[ReviewedSetting],
    base: &Path,
    work: &Path,
) -> Result<(), ImageError> {
    // Each zone, with the setting or the timer that names it.
    let mut zones = Vec::new();
    for setting in settings.iter().filter(|setting| setting.key.ends_with(".on_calendar")) {
        let zone = time_zone::of_schedule(setting.value.trim_matches(['"', '\'']));
        // `provision` renders the current name.
        zones.extend(zone.map(|zone| (time_zone::replacement(zone).unwrap_or(zone), &setting.key)));
    }
    let units = units::read(description)?;
    for unit in &units {
        let schedules = unit.values("Timer", "OnCalendar").into_iter();
        zones.extend(
            schedules
                .filter_map(time_zone::of_schedule)
                .map(|zone| (zone, &unit.name)),
        );
    }

    let added = &description.customization;
    zones.retain(|(zone, _)| !added.files.contains_key(&format!("{ZONE_DIR}/{zone}")));
    let adds_database = added.packages.iter().any(|package| package.starts_with("tzdata"));
    if zones.is_empty() || adds_database {
        return Ok(());
    }

    fs::create_dir_all(work).map_err(file_error("create", work))?;
    let image = OfflineImage::open(base, work)?;
    let root = image.file_system()?;
    for (zone, user) in zones {
        let exists = root.exists(format!("{ZONE_DIR}/{zone}").as_str());
        if !exists.map_err(|error| file_error("read the file system of", base)(error.into()))? {
            let system = &description.system.name;
            let message = format!("{system} lacks the time zone {zone}, so the timer would never run");
            let hint = match time_zone::replacement(zone) {
                Some(current) => format!("write {current}, which is the same zone"),
                None => "check its spelling, or add tzdata to packages in image.toml".to_owned(),
            };
            return Err(ImageError::description(user, message).hint(Hint::text(hint)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::artifacts::offline_image::make_test_image;

    #[test]
    #[ignore = "needs mke2fs, debugfs and other programs"]
    fn zone_of_a_setting_or_an_added_timer_must_be_in_the_base() {
        prerequisites::require!("mke2fs", "debugfs", "sfdisk", "qemu-img");
        let dir = tempfile::tempdir().expect("a directory can be made");
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("it has one")).expect("it can be made");
            fs::write(path, text).expect("it can be written");
        };
        write("tree/usr/share/zoneinfo/America/New_York", "TZif");
        let base = dir.path().join("base.raw");
        make_test_image(&dir.path().join("tree"), &base);

        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../images");
        let files = "files = [{ source = 'a.timer', destination = '/etc/systemd/system/' }]";
        for (setting, timer, keys, expected) in [
            ("daily US/Eastern", "Sat 02:00 America/New_York", "", None),
            ("daily utc", "Mon..Fri *-*-* 02:00", "", None),
            ("daily", "daily US/Eastern", "packages = ['tzdata-legacy']", None),
            (
                "daily",
                "daily US/Eastern",
                "",
                Some("a.timer: debian-13 lacks the time zone US/Eastern"),
            ),
            (
                "daily Asia/Tokyo",
                "daily",
                "",
                Some("defrag.on_calendar: debian-13 lacks the time zone Asia/Tokyo"),
            ),
        ] {
            write("image.toml", &format!("name = 'own'\nlike = 'single'\n{files}\n{keys}"));
            write("a.timer", &format!("[Timer]\nOnCalendar={timer}\n"));
            let description = ImageDescription::read(dir.path(), &images).expect("it is right");
            let settings = [ReviewedSetting {
                key: "defrag.on_calendar".to_owned(),
                value: format!("{setting:?}"),
                file: String::new(),
            }];
            let refusal = check(&description, &settings, &base, dir.path())
                .err()
                .map(|it| it.to_string());
            assert_eq!(refusal.as_deref().and_then(|text| text.split(',').next()), expected);
        }
    }
}

//! Derives the current activity of a long step from the output of its program or guest.

/// The text that Packer prints when an activity begins, and that activity.
const PACKER: [(&str, &str); 11] = [
    ("Retrieving ISO", "copying the base system"),
    ("Starting VM", "booting the guest"),
    ("Running local shell script", "preparing the next step on this host"),
    ("Downloading the packages", "downloading the packages"),
    ("Uploading ", "uploading files to the guest"),
    ("Installing the packages", "installing the packages"),
    ("Running the script ", "running the image's script"),
    ("Installing Holdfast", "installing Holdfast"),
    ("Gracefully halting", "powering off the guest"),
    ("Compressing the image", "compressing the image"),
    ("Writing the manifest", "writing the manifest and the SBOM"),
];

/// The stages of a boot in their order, each with a text that appears on the console when it begins.
const CONSOLE: [(&str, &str); 3] = [
    ("Cloud-init v.", "cloud-init is applying the seed"),
    (" login: ", "starting the services"),
    ("This host is configured by", "checking and setting up the host"),
];

pub(crate) fn of_packer(line: &str) -> Option<String> {
    let (_, activity) = PACKER.iter().find(|(text, _)| line.contains(text))?;
    Some((*activity).to_owned())
}

/// mmdebstrap announces each of its stages as in "I: installing essential packages...".
pub(crate) fn of_mmdebstrap(line: &str) -> Option<String> {
    let stage = line.strip_prefix("I: ")?.strip_suffix("...")?;
    (!stage.contains("hook")).then(|| stage.to_owned())
}

/// The latest stage that the whole output of a console shows.
pub(crate) fn of_console(console: &str) -> &'static str {
    let reached = CONSOLE.iter().rfind(|(text, _)| console.contains(text));
    reached.map_or("booting Linux", |(_, stage)| stage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_lines_name_an_activity() {
        let booting = of_packer("==> qemu.debian: Starting VM, booting disk image");
        assert_eq!(booting.as_deref(), Some("booting the guest"));
        assert_eq!(of_packer("    qemu.debian: Created symlink /etc/x"), None);
        let installing = of_mmdebstrap("I: installing essential packages...");
        assert_eq!(installing.as_deref(), Some("installing essential packages"));
        assert_eq!(of_mmdebstrap("Setting up zstd (1.5.4) ..."), None);
    }

    #[test]
    fn late_login_prompt_does_not_move_the_boot_stage_back() {
        assert_eq!(of_console("[    1.2] some driver"), "booting Linux");
        let console = "provision[9]: This host is configured by a seed\nn1 login: ";
        assert_eq!(of_console(console), "checking and setting up the host");
    }
}

//! Package metadata: the control files and the changelog.

use provision_base::builder::PACKAGE;
use provision_base::elf;

/// The packages needed to bake images. `packaging/tools/install-packages` explains why each package is needed. Signing
/// and comparing images need fewer packages.
const BAKE_DEPS: [&str; 14] = [
    "binutils",
    "debian-archive-keyring",
    "dosfstools",
    "dpkg-dev",
    "e2fsprogs",
    "eatmydata",
    "fdisk",
    "mmdebstrap",
    "mtools",
    "openssh-client",
    "packer",
    "qemu-utils",
    "uidmap",
    "zstd",
];
const BAKE_DEPS_AMD64: [&str; 3] = ["grub-common", "grub-pc-bin", "qemu-system-x86"];
const BAKE_DEPS_ARM64: [&str; 2] = ["qemu-efi-aarch64", "qemu-system-arm"];

/// The control fields that both packages have.
pub(super) struct ControlFields<'a> {
    pub(super) version: &'a str,
    pub(super) architecture: &'a str,
    /// The Debian packages of the libraries that the packaged programs link to.
    pub(super) libraries: Vec<String>,
    /// The installed size.
    pub(super) kibibytes: u64,
}

/// The control file of the package for hosts.
pub(super) fn host_control(facts: &ControlFields<'_>) -> String {
    let mut depends = facts.libraries.clone();
    depends.push("systemd (>= 249)".to_owned());
    format!(
        "\
Package: holdfast
{facts}Depends: {depends}
Recommends: time-daemon
Suggests: etcd-client, {PACKAGE}, mtools, prometheus-node-exporter
Section: database
Priority: optional
Description: drop-in replacement for etcd, and its provisioner
 holdfast serves etcd's v3 API and uses etcd's file formats: clients, data
 directories and backups move between the two without conversion.
 .
 provision turns a plain Debian machine into a Holdfast host: units, timers
 for maintenance and backups, checks of disk, memory, clock and network.
 .
 Installing this package starts nothing.
",
        facts = facts.lines(),
        depends = depends.join(", "),
    )
}

/// The control file of the package with the image builder.
pub(super) fn builder_control(facts: &ControlFields<'_>) -> String {
    let mut depends = vec![format!("holdfast (= {})", facts.version)];
    depends.extend(facts.libraries.iter().cloned());
    let mut recommends = BAKE_DEPS.to_vec();
    recommends.extend(match facts.architecture {
        "arm64" => &BAKE_DEPS_ARM64[..],
        _ => &BAKE_DEPS_AMD64,
    });
    format!(
        "\
Package: {PACKAGE}
{facts}Depends: {depends}
Recommends: {recommends}
Suggests: etcd-client, ovmf
Section: admin
Priority: optional
Description: bakes and tests VM images with Holdfast
 provision image makes bootable images of Debian with Holdfast, boots them in
 QEMU to test them, signs and compares them. Hosts do not need this package.
",
        facts = facts.lines(),
        depends = depends.join(", "),
        recommends = recommends.join(", "),
    )
}

impl ControlFields<'_> {
    fn lines(&self) -> String {
        let ControlFields {
            version,
            architecture,
            kibibytes,
            ..
        } = self;
        let maintainer = maintainer();
        format!(
            "Version: {version}\nArchitecture: {architecture}\nMaintainer: {maintainer}\nInstalled-Size: {kibibytes}\n"
        )
    }
}

/// The publisher of the packages, from `DEBEMAIL` as in Debian's own tools.
fn maintainer() -> String {
    format_maintainer(&std::env::var("DEBEMAIL").unwrap_or_default())
}

fn format_maintainer(email: &str) -> String {
    match email.trim() {
        "" => "Holdfast <holdfast@localhost>".to_owned(),
        with_name if with_name.ends_with('>') => with_name.to_owned(),
        address => format!("Holdfast <{address}>"),
    }
}

/// The Debian packages of the shared libraries that these binaries link to.
pub(super) fn libraries(programs: &[&[u8]]) -> Vec<String> {
    let mut libraries = Vec::new();
    let versions = programs.iter().filter_map(|program| elf::libc_version(program));
    if let Some((major, minor)) = versions.max() {
        libraries.push(format!("libc6 (>= {major}.{minor})"));
    }
    if programs.iter().any(|program| elf::needs_libgcc(program)) {
        libraries.push("libgcc-s1".to_owned());
    }
    libraries
}

/// The changelog in Debian's format, dated SOURCE_DATE_EPOCH or now.
pub(super) fn changelog(version: &str) -> String {
    let time = super::build_time();
    let timestamp = jiff::Timestamp::from_second(time.cast_signed()).unwrap_or(jiff::Timestamp::MAX);
    let date = timestamp.strftime("%a, %d %b %Y %H:%M:%S +0000");
    let maintainer = maintainer();
    format!(
        "holdfast ({version}) unstable; urgency=medium\n\n  * Built from the source of {}; see CHANGELOG.md there for the changes.\n\n -- {maintainer}  {date}\n",
        timestamp.strftime("%F"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_recommended_by_builder_deb_match_install_packages_script() {
        let script = include_str!("../../../../../packaging/tools/install-packages");
        let (_, list) = script.split_once("\nbake=(\n").expect("a list");
        let (list, _) = list.split_once("\n)").expect("its end");
        let names = list.lines().filter_map(|line| line.split('#').next());
        for name in names.flat_map(str::split_whitespace) {
            // systemd is installed on every host, so it need not be listed.
            assert!(BAKE_DEPS.contains(&name) || name == "systemd", "{name}");
        }
        let words: Vec<&str> = script.split([' ', '\n', '=', '(', ')', ':']).collect();
        let all = [&BAKE_DEPS[..], &BAKE_DEPS_AMD64, &BAKE_DEPS_ARM64].concat();
        for name in all {
            assert!(words.contains(&name), "{name}");
        }
    }

    #[test]
    fn maintainer_always_has_a_name_and_an_address() {
        assert_eq!(format_maintainer(""), "Holdfast <holdfast@localhost>");
        assert_eq!(format_maintainer("ops@example.org\n"), "Holdfast <ops@example.org>");
        assert_eq!(format_maintainer("Ops <ops@example.org>"), "Ops <ops@example.org>");
    }

    #[test]
    fn changelog_has_debian_format() {
        let text = changelog("0.2.0");
        assert!(text.starts_with("holdfast ("), "{text}");
        assert!(text.trim_end().ends_with(" +0000"), "{text}");
    }
}

//! Images, seeds and packages, and the first boot of a host from an image. The crate `provision-image` bakes them.

pub(crate) mod booted_checks;
pub(crate) mod builder;
pub(crate) mod commands;
pub(crate) mod first_boot;
pub(crate) mod install;
pub(crate) mod manual;
pub(crate) mod package;
pub(crate) mod seed;

provision_base::command_results! {
    commands::image::BootedCheckResults => ["image check"],
    commands::seeds::WrittenSeeds => ["seeds"],
    first_boot::console::UnconfiguredHost => ["first-boot"],
    install::InstalledImage => ["image install"],
    install::review::ImageReview => ["image review"],
}

//! The commands `build` and `inputs`.

use std::fs;
use std::path::{Path, PathBuf};

use provision_base::hint::{Hint, ShellCommand};
use provision_base::progress::note;
use provision_base::shell_command;
use schemars::JsonSchema;
use serde::Serialize;

use provision_base::builder::{BuildArguments, DEFAULT_IMAGE};
use provision_base::output::{Output, print_stderr};

use crate::artifacts::manifest::{ImageFormat, Manifest};
use crate::bake::build::{self, BakePlan};
use crate::bake::packer::{self, FinishOptions};
use crate::bake::template::needs_init;
use crate::description::built_in;
use crate::description::lookup::{built_in_store, read_description, released_images};
use crate::support::error::{ImageError, file_error};
use crate::support::paths::{absolute, relative};
use crate::support::programs::{find_provisioner, find_server, needed_libc};

/// The manifest of the image.
// The file is passed on as it is, because an image that is up to date may be from another release's builder.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BuiltImage(#[schemars(with = "Manifest")] serde_json::Value);

/// Everything that `packer build` needs is ready.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BakeInputs {
    /// The value for the template's variable `inputs`.
    folder: PathBuf,
}

pub(crate) fn build(arguments: &BuildArguments, output: &Output) -> Result<(), ImageError> {
    let baked = build::build(&bake_plan(arguments)?)?;
    let manifest = baked.manifest();
    let text = fs::read_to_string(&manifest).map_err(file_error("read", &manifest))?;
    output.line(&baked.image(ImageFormat::Qcow2).display().to_string());
    output.result(BuiltImage(serde_json::from_str(&text).unwrap_or_default()));
    Ok(())
}

pub(crate) fn inputs(arguments: &BuildArguments, output: &Output) -> Result<(), ImageError> {
    let template = &arguments.template;
    if template.is_relative() && !template.exists() && std::env::current_dir().is_ok_and(|dir| dir.ends_with(template))
    {
        let remedy = Hint::text("run this command in the directory that contains packer");
        return Err(ImageError::invalid(template, "is the current directory").hint(remedy));
    }

    if !template.exists() && built_in::export(Path::new(""), template)? > 0 {
        note("inputs", format!("Wrote the Packer template to {}", template.display()));
    }
    let dir = build::prepare_inputs(&bake_plan(arguments)?)?;
    output.line(&dir.display().to_string());
    output.result(BakeInputs { folder: dir.clone() });

    print_stderr("The inputs are ready. Next:");
    if needs_init(packer::version().ok()) {
        print_stderr(&format!("  {}", shell_command!["packer", "init", template.display()]));
    }
    print_stderr(&format!(
        "  {}",
        packer_build(relative(&dir), &arguments.image, template)
    ));
    Ok(())
}

/// The command that bakes `image`, with only the variables that differ from the template's defaults.
fn packer_build(inputs: &Path, image: &Path, template: &Path) -> ShellCommand {
    let mut command = shell_command!["packer", "build"];
    if inputs != Path::new("target/images/bake") {
        command = command.args(["-var", &format!("inputs={}", inputs.display())]);
    }
    if image == Path::new("images/cluster") {
        command = command.args(["-var", "image=cluster"]);
    } else if image != Path::new(DEFAULT_IMAGE) && image != Path::new("single") {
        command = command.args(["-var", &format!("image={}", image.display())]);
    }
    command.args([template.display()])
}

fn bake_plan(arguments: &BuildArguments) -> Result<BakePlan, ImageError> {
    let provisioner = match &arguments.provision {
        Some(path) => path.clone(),
        None => find_provisioner()?,
    };
    let store = built_in_store(&arguments.places);
    let server = match &arguments.holdfast {
        Some(path) => path.clone(),
        None => find_server(&provisioner),
    };
    let libc = needed_libc(&[&server, &provisioner]);
    let description = read_description(&arguments.image, &store)?;
    Ok(BakePlan {
        description: description.select_system(libc)?,
        images: released_images(&store)?,
        server,
        provisioner,
        template: built_in::resolve_dir(&arguments.template, &store)?,
        out: arguments.places.out.clone(),
        cache: arguments.places.cache.clone(),
        accelerator: arguments.accelerator,
        force: arguments.force,
        options: FinishOptions {
            formats: (arguments.format.iter().copied())
                .chain(arguments.raw.then_some(ImageFormat::Raw))
                .collect(),
            signing_key: arguments.sign.as_deref().map(absolute).transpose()?,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_command_names_only_other_values_and_quotes_them() {
        for (inputs, image, variables) in [
            ("target/images/bake", DEFAULT_IMAGE, ""),
            ("target/images/bake", "images/cluster", "-var image=cluster "),
            ("my out/bake", "my co", "-var 'inputs=my out/bake' -var 'image=my co' "),
        ] {
            let command = packer_build(Path::new(inputs), Path::new(image), Path::new("packer/image"));
            assert_eq!(command.to_string(), format!("packer build {variables}packer/image"));
        }
    }
}

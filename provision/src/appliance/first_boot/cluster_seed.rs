//! Unpacks the user data of `provision seeds`.

use super::inputs::BootInputs;
use super::seed_files::of_cluster_seed;
use crate::appliance::seed::SeedDocument;
use crate::command::CommandError;
use crate::host::file_error;
use crate::paths::{SEED_FILE, USER_DATA_LAYER};
use crate::setup::first_boot_state::write;

/// The next step for a host whose seed is of no use any more.
pub(super) const DEPLOY_HINT: &str = "If this host was rebuilt, or has come too late for its seed, run on your own machine: provision deploy cluster.toml";

/// Writes the files in the user data, unless cloud-init or an earlier attempt has, and adds the seed's settings to
/// `inputs`. Returns `None` if the host has no seed from `provision seeds`.
pub(super) fn unpack(inputs: &mut BootInputs) -> Result<Option<SeedDocument>, CommandError> {
    let mut stored = match std::fs::read_to_string(SEED_FILE) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        read => Some(read.map_err(file_error("read", SEED_FILE))?),
    };
    let files = inputs.seed.files();
    if let Some((config, seed)) = of_cluster_seed(&files)
        // Only once: `provision deploy` may have changed the configuration since.
        && stored.as_deref() != Some(seed)
    {
        write(USER_DATA_LAYER, config, 0o640)?;
        write(SEED_FILE, seed, 0o600)?;
        stored = Some(seed.to_owned());
    }
    let Some(text) = stored else {
        return Ok(None);
    };
    // The parser's own message could quote the secret.
    let seed: SeedDocument = serde_json::from_str(&text).map_err(|error| {
        CommandError::usage(format!(
            "{SEED_FILE}, line {}: this is not a seed of this version of provision; write the seeds with the image's version",
            error.line()
        ))
    })?;
    inputs.has_cluster_seed = true;
    inputs.has_user_data = true;
    Ok(Some(seed))
}

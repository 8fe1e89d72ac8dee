//! `provision adopt --hook`, which the unit of an adopted member runs. It takes no lock, because the command that starts
//! or stops the unit may hold it.

use super::common::Hook;
use crate::command::CommandError;
use crate::existing_etcd::{AdoptionRecord, ownership};
use crate::exit_code::Exit;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;

/// The server's exit code after it has lost access to its files.
const EXIT_FAILED: &str = "1";

pub(super) fn run(hook: Hook, output: &Output) -> Result<Exit, CommandError> {
    let applied = GlobalArguments::for_this_host(ConfigVersion::Applied);
    let spec = configuration(&applied, WhenMissing::Refuse)?.spec;
    match hook {
        Hook::Start => {
            if let Some(record) = AdoptionRecord::completed()? {
                record.keeper.set_new_manifest_aside(spec.data_dir.as_path())?;
            }
            ownership::before_start(&spec)?;
        }
        Hook::Exit => {
            let has_failed = std::env::var("EXIT_STATUS").is_ok_and(|status| status == EXIT_FAILED);
            if has_failed && ownership::after_failure(&spec)? {
                output.line(&format!(
                    "Another program has changed the owner or the mode of {}. The member has its data back, and starts again. To avoid such restarts, remove this host from the tool that installed etcd.",
                    spec.data_dir
                ));
            }
        }
    }
    Ok(Exit::Done)
}

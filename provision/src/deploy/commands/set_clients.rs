//! `provision set-clients`: converges users, roles and renewals on a host, for `provision deploy`.

use crate::client::{MemberAddress, MemberClient};
use crate::command::CommandError;
use crate::deploy::file::clients::access_changes;
use crate::deploy::plan::applications::WantedClients;
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{WhenMissing, configuration};
use crate::output::Output;
use crate::pki::commands::token::start_signing;
use crate::pki::{Applications, CertDir};

pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let wanted: WantedClients = serde_json::from_reader(std::io::stdin())
        .map_err(|error| CommandError::usage(format!("this command is for provision deploy: {error}")))?;
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let client = MemberClient::connect(&MemberAddress::local(&spec))?;
    let changes = access_changes(&client.access()?, &wanted.users);
    for change in changes? {
        client.change_access(change)?;
    }
    let dir = CertDir::for_host(&spec.tls);
    if dir.has_authority() && Applications::read(&dir)? != wanted.applications {
        wanted.applications.write(&dir)?;
        start_signing(&spec, output);
    }
    Ok(Exit::Done)
}

//! The files of the login for `cluster.read_only_keys`.

use askama::Template;

use super::templates::render_template;
use crate::config::SshPublicKey;
use crate::desired::state::{READ_ONLY_SOCKET_UNIT, READ_ONLY_UNIT, RenderError};

#[derive(Template)]
#[template(path = "etc/holdfast-plan/.ssh/authorized_keys", escape = "none")]
struct AuthorizedKeys<'a> {
    keys: &'a [SshPublicKey],
}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-plan.socket")]
struct Socket {}

#[derive(Template)]
#[template(path = "etc/systemd/system/holdfast-plan.service")]
struct Service {}

pub(in crate::desired) fn authorized_keys(keys: &[SshPublicKey]) -> Result<String, RenderError> {
    render_template("authorized_keys", &AuthorizedKeys { keys })
}

pub(in crate::desired) fn socket() -> Result<String, RenderError> {
    render_template(READ_ONLY_SOCKET_UNIT, &Socket {})
}

pub(in crate::desired) fn service() -> Result<String, RenderError> {
    render_template(READ_ONLY_UNIT, &Service {})
}

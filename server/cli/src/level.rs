//! `holdfast level`: shows or changes the data format version of a running cluster.

use std::fmt::Write as _;
use std::time::Duration;

use proto::holdfastpb::level_client::LevelClient;
use proto::holdfastpb::{GetLevelRequest, LevelResponse, MemberLevel, SetLevelRequest};
use serde_json::json;
use state_machine::version_numbers;
use tonic::Code;

use super::client::{ClientArguments, Connection, block_on};
use super::output_format::TextOrJson;
use super::{CommandError, ToolExit};

/// Timeout for the response. It is long because the member queries all other members, each with a timeout of two
/// seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Show or change which etcd versions can open the cluster's data.
///
/// Show or change the level of a running cluster. The level is the version whose data format all members use: etcd of
/// this version and later can open their data, older versions cannot. A new cluster has the level of its oldest member.
/// A cluster migrated from an older etcd keeps its level until this command raises it, so that it can be rolled back to
/// that etcd.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// New level, such as 3.7.
    #[arg(value_name = "VERSION")]
    level: Option<String>,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, ToolExit> {
    let response = block_on(async {
        let client = &arguments.client;
        let connection = client.connect_responding(&client.endpoints()).await?;
        request_level(&connection, arguments.level.as_deref()).await
    })?;
    Ok(match arguments.write_out {
        TextOrJson::Simple => format_text(&response),
        TextOrJson::Json => format_json(&response),
    })
}

async fn request_level(connection: &Connection, level: Option<&str>) -> Result<LevelResponse, CommandError> {
    let mut client = LevelClient::new(connection.channel.clone());
    let response = async {
        match level {
            None => client.get(connection.request(GetLevelRequest {})).await,
            Some(level) => {
                let level = level.to_owned();
                let request = connection.request(SetLevelRequest { level });
                client.set(request).await
            }
        }
    };
    let endpoint = &connection.endpoint;
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, response).await.map_err(|_| {
        let seconds = RESPONSE_TIMEOUT.as_secs();
        CommandError::environment(format!("{endpoint} did not answer within {seconds} s"))
    })?;
    response.map(tonic::Response::into_inner).map_err(|status| {
        let level = level.unwrap_or_default();
        match status.code() {
            Code::Unimplemented => CommandError::environment(format!(
                "{endpoint} is an etcd, which raises its level automatically, or an older \
                 holdfast; set --endpoints to a holdfast of this version"
            )),
            Code::InvalidArgument => CommandError::usage(status.message()),
            Code::FailedPrecondition if !level.is_empty() => {
                CommandError::environment(format!("the level was not changed to {level}: {}", status.message()))
            }
            _ => connection.call_error("return or change the level", &status),
        }
    })
}

fn format_text(response: &LevelResponse) -> String {
    let mut text = match response.level.as_str() {
        "" => "the members have not agreed on a level yet\n".to_owned(),
        level => format!("level {level}: etcd {level} and later can open the data\n"),
    };
    let width = |member: &MemberLevel| name(member).chars().count();
    let width = response.members.iter().map(width).max().unwrap_or_default();
    for member in &response.members {
        let version = match member.version.as_str() {
            "" => "does not answer".to_owned(),
            version => format!("supports up to {}", format_major_minor(version)),
        };
        // Writing to a String cannot fail.
        let _ = writeln!(text, "  {:width$}  {version}", name(member));
    }
    if let Some(newest) = highest_supported(response) {
        let _ = writeln!(
            text,
            "to raise it, run `holdfast level {newest}`; etcd before {newest} can then no longer \
             open the data"
        );
    }
    text
}

fn format_json(response: &LevelResponse) -> String {
    let members: Vec<serde_json::Value> = response
        .members
        .iter()
        .map(|member| {
            json!({
                "id": format!("{:x}", member.id),
                "name": member.name,
                "version": member.version,
                "holdfast": member.holdfast,
            })
        })
        .collect();
    let response = json!({ "level": response.level, "newest": highest_supported(response), "members": members });
    format!("{response}\n")
}

fn name(member: &MemberLevel) -> String {
    match member.name.as_str() {
        "" => format!("{:x}", member.id),
        name => crate::keys::display::name(name),
    }
}

/// Returns the highest level that all members support, or `None` if that level is not above the current level.
fn highest_supported(response: &LevelResponse) -> Option<String> {
    let oldest = response
        .members
        .iter()
        .map(|member| version_numbers(&member.version))
        .min()??;
    (version_numbers(&response.level)? < oldest).then(|| format!("{}.{}", oldest.0, oldest.1))
}

fn format_major_minor(version: &str) -> String {
    version_numbers(version).map_or_else(|| version.to_owned(), |(major, minor)| format!("{major}.{minor}"))
}

#[cfg(test)]
mod tests {

    use super::*;

    fn response(level: &str, versions: &[&str]) -> LevelResponse {
        let members = versions.iter().enumerate().map(|(number, version)| MemberLevel {
            id: number as u64 + 10,
            name: format!("n{number}"),
            version: (*version).to_owned(),
            holdfast: true,
        });
        LevelResponse {
            header: None,
            level: level.to_owned(),
            members: members.collect(),
        }
    }

    #[test]
    fn highest_data_format_level_is_limited_by_the_member_with_the_oldest_version() {
        let highest_supported = |level, versions: &[&str]| highest_supported(&response(level, versions));
        assert_eq!(highest_supported("3.5", &["3.7.4", "3.6.17"]), Some("3.6".to_owned()));
        assert_eq!(highest_supported("3.7", &["3.7.4", "3.7.4"]), None);
        assert_eq!(highest_supported("3.5", &["3.7.4", ""]), None);
        assert_eq!(highest_supported("", &["3.7.4"]), None);
    }

    #[test]
    fn text_output_says_which_etcd_versions_can_open_the_data() {
        let text = format_text(&response("3.6", &["3.7.4", ""]));
        let expected = "level 3.6: etcd 3.6 and later can open the data\n\
                        \x20 n0  supports up to 3.7\n\
                        \x20 n1  does not answer\n";
        assert_eq!(text, expected);
        let text = format_text(&response("3.6", &["3.7.4"]));
        assert!(text.contains("`holdfast level 3.7`"), "{text}");
    }
}

//! Who has written the files of the server's unit. They are the first suspects when the server fails.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::drop_in_origin;
use super::unit_files::{drop_ins, read_text};
use crate::host::records::state::{Sha256Hex, State};
use crate::host::{HostError, Target, parse_directives};
use crate::paths::{SERVER_UNIT, UNIT_DIR};

/// The directives outside `[Install]` that have no effect on a start.
const DESCRIPTIVE: [&str; 2] = ["Description", "Documentation"];
const OF_DISTRIBUTION: [&str; 3] = ["/usr/lib/", "/lib/", drop_in_origin::GENERATED];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ServerUnitFiles {
    /// Whether the unit's own file is missing, or not as `provision` has written it.
    pub(crate) is_altered: bool,
    /// The drop-ins that come neither from `provision` nor from the distribution, each with the names of its directives.
    pub(crate) drop_ins: Vec<(String, Vec<String>)>,
}

impl ServerUnitFiles {
    pub(crate) fn read(target: &Target, state: &State) -> Result<ServerUnitFiles, HostError> {
        let is_own = |path: &str, text: &str| {
            state.wrote(path, &Sha256Hex::of(text.as_bytes())) || drop_in_origin::is_own(path, text)
        };
        let path = format!("{UNIT_DIR}/{SERVER_UNIT}");
        let mut files = ServerUnitFiles {
            is_altered: !read_text(target, &path)?.is_some_and(|text| is_own(&path, &text)),
            drop_ins: Vec::new(),
        };

        for drop_in in drop_ins(target, &[SERVER_UNIT, "service"].map(str::to_owned), |_, _| false) {
            let (path, text) = drop_in?;
            let names = directive_names(&text);
            let is_of_distribution = OF_DISTRIBUTION.iter().any(|dir| path.starts_with(dir));
            if !names.is_empty() && !is_of_distribution && !is_own(&path, &text) {
                files.drop_ins.push((path, Vec::from_iter(names)));
            }
        }
        Ok(files)
    }
}

/// The values may be secrets. So may text with a blank or a quote before the equals sign, which is no directive.
fn directive_names(text: &str) -> BTreeSet<String> {
    let directives = parse_directives(text).into_iter();
    let names = directives.filter(|it| it.section != "Install").map(|it| it.key);
    let is_relevant = |name: &String| {
        !DESCRIPTIVE.contains(&name.as_str()) && name.chars().all(|letter| letter.is_ascii_alphanumeric())
    };
    names.filter(is_relevant).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_directives_with_an_effect_are_kept() {
        let text = "[Unit]\nDescription=a\n[Service]\nEnvironment=A=secret\n\"my secret\"=1\nLimitAS=4G\n[Install]\nWantedBy=b\n";
        assert_eq!(Vec::from_iter(directive_names(text)), ["Environment", "LimitAS"]);
    }
}

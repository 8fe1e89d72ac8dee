//! `provision render --cluster`: checks a cluster's file without any host, and writes the files that follow from it.

use std::path::Path;

use provision_base::text::pluralize;
use serde_json::json;

use crate::cluster_file::ClusterFile;
use crate::command::{CommandError, Hint, shell_command};
use crate::deploy::generated::Update;
use crate::deploy::render::{self, review::Review};
use crate::deploy::results::RenderedCluster;
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};
use crate::setup::commands::render::{RenderArguments, show_origin};
use crate::setup::results::ShownOrigins;

const PHASE: &str = "render";

pub(crate) fn run(path: &Path, arguments: &RenderArguments, output: &Output) -> Result<Exit, CommandError> {
    let file = ClusterFile::read(path)?;
    let review = Review::of(&file)?;
    for warning in &review.warnings {
        output.log(StepStatus::Warning, "file", warning, json!({}));
    }
    for reason in &review.unchecked {
        output.log(
            StepStatus::Skipped,
            "file",
            &format!("not checked: {reason}"),
            json!({}),
        );
    }
    CommandError::collect(review.mistakes.into_iter().map(Err::<(), _>))?;

    if arguments.show_origin {
        for (key, value) in &file.entries {
            show_origin(key, value, &file.source_of(key).display().to_string(), output);
        }
    }
    let Some(out) = &arguments.out else {
        output.result(ShownOrigins {
            values: file.entries.len(),
        });
        return Ok(Exit::Done);
    };

    let files = render::files(&file)?;
    let update = Update::new(out, &files)?;
    let in_the_way = update.edited.iter().map(|name| {
        let cause = format!("{} is not as render has written it", out.join(name).display());
        Err::<(), _>(CommandError::refused(cause).hint(Hint::text("move it away, or choose another directory")))
    });
    CommandError::collect(in_the_way)?;
    update.apply(out, &files)?;

    let text = format!(
        "{} in {}: {} written, {} removed",
        pluralize(files.len(), "file"),
        out.display(),
        update.to_write.len(),
        update.to_remove.len()
    );
    output.log(StepStatus::Ok, PHASE, &text, json!({}));
    output.result(RenderedCluster {
        hosts: file.hosts.iter().map(|host| host.name.to_string()).collect(),
        sources: file.sources,
        files: files.len(),
        written: update.to_write,
        removed: update.to_remove,
        unchecked: review.unchecked,
    });
    output.line(&format!(
        "The defaults of the hosts' image, and the hosts' disks, addresses and data, are unknown here. Next: {}",
        shell_command!["provision", "deploy", path.display(), "--plan"]
    ));
    Ok(Exit::Done)
}

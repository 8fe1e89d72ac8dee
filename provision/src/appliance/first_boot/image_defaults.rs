//! Reports the baked settings that this host does not get.

use serde_json::json;

use crate::invocation::prepare::Configuration;
use crate::output::{Output, StepStatus};
use crate::paths::IMAGE_LAYERS;
use crate::setup::plan::shown_value;

/// Overriding is what a seed is for. But the cluster files of 0.4.0 write out defaults that nobody chose, so the journal
/// gets a line for each value.
pub(super) fn report_overridden(configuration: &Configuration, output: &Output) {
    for (key, origin) in &configuration.origins {
        let baked = origin
            .overridden
            .iter()
            .rfind(|(file, _)| file.starts_with(IMAGE_LAYERS));
        if let Some((_, baked)) = baked
            && *baked != origin.value
            && !origin.layer.starts_with(IMAGE_LAYERS)
        {
            let (own, baked) = (shown_value(key, &origin.value), shown_value(key, baked));
            let text = format!(
                "{key} is {own} from {}, which overrides {baked} of the image",
                origin.layer
            );
            output.log(StepStatus::Warning, "image", &text, json!({ "setting": key }));
        }
    }
}

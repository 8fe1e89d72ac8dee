//! The result of `provision image review`, with which the image builder checks a description before it boots a guest.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The configuration that the hosts of an image will have.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Review {
    pub settings: Vec<ReviewedSetting>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ReviewedSetting {
    pub key: String,
    /// In TOML notation, unless it is a secret.
    pub value: String,
    /// The file of the reviewed tree that sets it.
    pub file: String,
}

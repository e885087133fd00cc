//! The `config` section of an image's configuration.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

/// How a container starts. Tools write `null` and empty values for what is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct OciSettings {
    /// `NAME=VALUE` entries.
    #[serde(deserialize_with = "null_as_default")]
    pub env: Vec<String>,
    /// The user, with an optional group.
    #[serde(deserialize_with = "null_as_default")]
    pub user: String,
    /// The working directory.
    #[serde(deserialize_with = "null_as_default")]
    pub working_dir: String,
    /// The shell for instructions in shell form.
    #[serde(deserialize_with = "deserialize_word_list")]
    pub shell: Vec<String>,
    /// The program and its first arguments.
    #[serde(deserialize_with = "deserialize_word_list")]
    pub entrypoint: Vec<String>,
    /// The default arguments.
    #[serde(deserialize_with = "deserialize_word_list")]
    pub cmd: Vec<String>,
    /// The signal that stops the program.
    #[serde(deserialize_with = "null_as_default")]
    pub stop_signal: String,
    /// Ports such as `80/tcp`.
    #[serde(deserialize_with = "deserialize_go_set")]
    pub exposed_ports: Vec<String>,
    /// The health check.
    pub healthcheck: Option<OciHealthCheck>,
    /// The paths of volumes.
    #[serde(deserialize_with = "deserialize_go_set")]
    pub volumes: Vec<String>,
    /// The labels.
    #[serde(deserialize_with = "null_as_default")]
    pub labels: BTreeMap<String, String>,
    /// Instructions for builds that start from the image.
    #[serde(deserialize_with = "null_as_default")]
    pub on_build: Vec<String>,
}

/// A health check. Durations are in nanoseconds, and zero means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct OciHealthCheck {
    /// `NONE`, `CMD` or `CMD-SHELL`, and the command.
    #[serde(deserialize_with = "null_as_default")]
    pub test: Vec<String>,
    /// The time between checks.
    pub interval: u64,
    /// The time limit of one check.
    pub timeout: u64,
    /// The time after the start in which failures do not count.
    pub start_period: u64,
    /// The time between checks during that period.
    pub start_interval: u64,
    /// The number of consecutive failures that make the container unhealthy.
    pub retries: u32,
}

/// Reads `null` as the default.
pub(crate) fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Reads a set, which Go writes as a map with empty values.
fn deserialize_go_set<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let map: BTreeMap<String, serde_json::Value> = null_as_default(deserializer)?;
    Ok(map.into_keys().collect())
}

/// Reads a list. Docker also accepts a single word.
fn deserialize_word_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum OneOrMany {
        One(String),
        Many(Vec<String>),
    }
    Ok(match Option::deserialize(deserializer)? {
        None => Vec::new(),
        Some(OneOrMany::One(word)) => vec![word],
        Some(OneOrMany::Many(words)) => words,
    })
}

//! A Repository's `statuses`: what the farm reports to its Git host.

use serde::{Deserialize, Serialize};

use super::git_host::{GitHostSpec, check_host_is_known};
use crate::format::*;

/// The longest name of a status.
const NAME_BYTES_MAX: usize = 100;

/// Reports each run at its commit on the Git host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "`statuses`",
    schema = "Statuses",
    if_text(
        DiagnosticCode::WrongType,
        "`statuses` must be a map of settings",
        "use `statuses: {}` to post statuses, or remove the key to post none"
    ),
    hint("context", "use `name` instead"),
    hint("logs log", "use `logLines` instead")
)]
pub struct StatusSettings {
    /// Name of the status. Pull requests add `/pr` to it, and tags `/tag`. Default: `oast/` and the
    /// Repository's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_name))]
    #[since(Feature::CommitStatuses)]
    pub name: Option<String>,
    /// Shows a failure's log lines in statuses and checks. Everyone who can read the repository sees
    /// them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[since(Feature::CommitStatuses)]
    pub log_lines: bool,
    /// Creates no deployments on GitHub.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[since(Feature::CommitStatuses)]
    pub skip_deployments: bool,
}

fn read_name(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a status name")?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_part = |part: &str| !part.is_empty() && part.chars().all(is_plain);
    if text.len() <= NAME_BYTES_MAX && text.split('/').all(is_part) {
        return Some(text.to_owned());
    }
    let message = format!("`{}` is not a valid status name", shorten_for_message(text));
    let hint = format!("use up to {NAME_BYTES_MAX} letters, digits and `-_./`, such as `ci/image`");
    reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
    None
}

/// Checks that the statuses have an API to go to.
pub(super) fn check_statuses(
    reader: &mut DocumentReader,
    node: &YamlNode,
    url: &str,
    host: &Option<GitHostSpec>,
    statuses: &Option<StatusSettings>,
) {
    if statuses.is_some() {
        check_host_is_known(reader, node, "statuses", url, host);
    }
}

//! The limits and combinations that can be checked without calling Azure.

use std::collections::BTreeSet;

pub(super) const SECURITY_TYPES: [&str; 2] = ["Standard", "TrustedLaunch"];
pub(super) const DISK_TYPES: [&str; 5] = [
    "Standard_LRS",
    "StandardSSD_LRS",
    "StandardSSD_ZRS",
    "Premium_LRS",
    "Premium_ZRS",
];
pub(super) const REPLICA_TYPES: [&str; 3] = ["Standard_LRS", "Standard_ZRS", "Premium_LRS"];
pub(super) const PLACEMENTS: [&str; 3] = ["CacheDisk", "ResourceDisk", "NvmeDisk"];
pub(super) const DELETE_OPTIONS: [&str; 2] = ["Delete", "Detach"];
pub(super) const CACHING_TYPES: [&str; 3] = ["None", "ReadOnly", "ReadWrite"];
/// The portals of Azure's clouds, the default first.
pub const PORTALS: [&str; 3] = ["portal.azure.com", "portal.azure.us", "portal.azure.cn"];

/// The smallest OS disk on which Azure Monitor Agent runs, in GiB.
pub const LOG_AGENT_DISK_MIN: u32 = 4;
/// The extension types of Azure Monitor Agent, for Linux and for Windows.
pub const LOG_AGENT_TYPES: [&str; 2] = ["AzureMonitorLinuxAgent", "AzureMonitorWindowsAgent"];
/// The name of the extension that `azure.logs` installs.
pub const LOG_AGENT_NAME: &str = "oast-logs";

/// The most tags of an Azure resource.
pub const RESOURCE_TAGS_MAX: usize = 50;
/// The most tags in a file; the farm needs the rest.
pub const USER_TAGS_MAX: usize = 30;
/// The longest name of an image definition, which is `IMAGE.REGION`.
const DEFINITION_NAME_MAX: usize = 80;

/// A problem and its fix.
pub type RuleViolation = (String, &'static str);

/// Why a tag cannot be used.
pub fn tag_problem(name: &str, value: &str) -> Option<&'static str> {
    let forbidden = |c: char| c.is_control() || "<>%&\\?/".contains(c);
    if name.is_empty() || name.chars().count() > 512 || name.contains(forbidden) {
        Some("a tag name must have 1 to 512 characters and cannot contain < > % & \\ ? /")
    } else if name.to_ascii_lowercase().starts_with("oast-") {
        Some("tag names that start with `oast-` are reserved for the farm")
    } else {
        (value.chars().count() > 256).then_some("a tag value can have at most 256 characters")
    }
}

/// Why a gallery cannot define an image in a region.
pub fn definition_name(image: &str, region: &str) -> Option<RuleViolation> {
    let name = format!("{}.{region}", crate::names::scoped::external_name(image));
    (name.len() > DEFINITION_NAME_MAX).then(|| {
        let problem = format!("`{name}` is longer than {DEFINITION_NAME_MAX} characters");
        (problem, "shorten `publish.image`")
    })
}

/// The first value that occurs twice, ignoring case.
pub(crate) fn first_duplicate(values: impl Iterator<Item = impl ToString>) -> Option<String> {
    let mut seen_items = BTreeSet::new();
    let mut values = values.map(|value| value.to_string());
    values.find(|value| !seen_items.insert(value.to_lowercase()))
}

pub(crate) fn violated_rules<const N: usize>(
    rules: [(bool, &str, &'static str); N],
) -> Vec<RuleViolation> {
    let broken = rules.into_iter().filter(|rule| rule.0);
    broken
        .map(|(_, problem, fix)| (problem.to_owned(), fix))
        .collect()
}

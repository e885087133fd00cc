//! Input files of the commands that call Azure directly, with a worker's identity.

use std::path::Path;

use anyhow::Context as _;
use oast_client::fail::CliError;
use oast_daemon::config::{load, process_env};
use oast_model::document::CheckedDocument;
use oast_model::resource::{self, FleetSpec, Resource};
use oast_worker::WorkerConfig;
use serde_json::Value;

/// Reads the table `[azure]` of a worker's configuration.
pub fn read_azure_table(path: &Path) -> anyhow::Result<Value> {
    let config: WorkerConfig = load(Some(path), &oast_worker::config::ENV, &process_env)?;
    let missing = || {
        CliError::usage(format!("{} has no [azure] table", path.display()))
            .hint("see docs/guides/azure.md for an example")
    };
    Ok(config.azure.ok_or_else(missing)?)
}

/// Parses a YAML file and prints its diagnostics.
pub fn read_yaml_document<T>(
    path: &Path,
    parse: fn(&str, &str) -> CheckedDocument<T>,
) -> anyhow::Result<T> {
    let name = path.display().to_string();
    let text = oast_client::validate::read_limited_text(path)
        .with_context(|| format!("cannot read {name}"))?;
    let parse_result = parse(&name, &text);
    oast_client::validate::print_problems(&name, &text, parse_result.problems)?;
    Ok(parse_result
        .value
        .ok_or_else(|| CliError::failed(format!("{name} is invalid")))?)
}

/// Reads the fleets of a resource file, which must have at least one.
pub fn read_fleet_specs(path: &Path) -> anyhow::Result<Vec<FleetSpec>> {
    let mut fleets = Vec::new();
    for resource in read_yaml_document(path, resource::parse_resources)? {
        if let Resource::Fleet(fleet) = resource {
            fleets.push(fleet);
        }
    }
    if fleets.is_empty() {
        return Err(CliError::usage(format!("{} does not define a fleet", path.display())).into());
    }
    Ok(fleets)
}

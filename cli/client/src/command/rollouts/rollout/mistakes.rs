//! Explains the usual mistakes in the arguments of `oast rollout`.

use oast_daemon::exit::ProcessExit;
use oast_model::ids::RunId;
use tonic::{Code, Status};

use crate::client::FarmClient;
use crate::command::fleets::fleet;
use crate::command::runs::run;
use crate::fail::CliError;
use crate::output::strip_control_sequences;

/// The error for a fleet that could not be read. If its name is a run's ID, it names that run's
/// rollouts.
pub async fn explain_missing_fleet(
    client: &FarmClient,
    name: &str,
    status: Status,
) -> anyhow::Error {
    if status.code() != Code::NotFound || name.parse::<RunId>().is_err() {
        return status.into();
    }
    let run = run::fetch_run(client, name).await;
    let rollouts = run.map(|run| run.rollouts).unwrap_or_default();
    let message = format!("`{name}` is a run ID, but this command requires a fleet or a rollout");
    let error = CliError::new(ProcessExit::NotFound, message);
    error
        .hint(strip_control_sequences(&rollouts_hint(&rollouts)))
        .into()
}

fn rollouts_hint(rollouts: &[String]) -> String {
    match rollouts {
        [] => "run `oast rollout list` to see the rollouts".to_owned(),
        [only] => format!("use {only}, which is that run's rollout"),
        several => format!("use one of that run's rollouts: {}", several.join(", ")),
    }
}

/// Rejects a version number without its image, and suggests the image that the fleet runs.
pub async fn check_version(client: &FarmClient, fleet: &str, version: &str) -> anyhow::Result<()> {
    if version.is_empty() || !version.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(());
    }
    let target = fleet::fetch_fleet(client, fleet).await?.target;
    let error = CliError::usage(format!("the version `{version}` is missing the image name"));
    Err(error
        .hint(strip_control_sequences(&version_hint(&target, version)))
        .into())
}

fn version_hint(target: &str, number: &str) -> String {
    let image = target.split_once(':').map_or("IMAGE", |(image, _)| image);
    format!("use {image}:{number}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_gets_the_image_of_its_fleet() {
        assert_eq!(version_hint("web:7", "2"), "use web:2");
        assert_eq!(version_hint("", "2"), "use IMAGE:2");
    }

    #[test]
    fn the_hint_for_a_run_id_lists_its_rollouts() {
        let ids = ["ro-1".to_owned(), "ro-2".to_owned()];
        assert!(rollouts_hint(&[]).contains("oast rollout list"));
        assert!(rollouts_hint(&ids[..1]).starts_with("use ro-1,"));
        assert!(rollouts_hint(&ids).ends_with("ro-1, ro-2"));
    }
}

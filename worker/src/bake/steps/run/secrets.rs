//! Gives a step its secrets, as variables or as files in memory.

use std::path::PathBuf;

use oast_model::pipeline::{ContainerMountKind, SecretDelivery, SecretUse};
use oast_sandbox::{SandboxSpec, SecretFile};

use super::StepCommand;
use crate::bake::steps::container;
use crate::runner::{AttemptError, TaskAttempt};

/// The sandbox directory with one file per secret; the value of [`SECRETS_VARIABLE`].
const SECRETS: &str = "/run/secrets";
/// The variable that gives a step the location of its secrets.
pub(super) const SECRETS_VARIABLE: &str = "OAST_SECRETS";

/// Gives the step one of its secrets.
pub(super) fn inject_secret(
    attempt: &TaskAttempt,
    order: StepCommand<'_>,
    secret_use: &SecretUse,
    spec: &mut SandboxSpec,
) -> Result<(), AttemptError> {
    let label = order.label;
    let Some(value) = attempt.secrets.0.get(secret_use.name.as_str()) else {
        if let Some(advice) = attempt.pull_request_secret_advice(secret_use.name.as_str()) {
            let reason = format!("{label} needs the secret {}: {advice}", secret_use.name);
            return Err(AttemptError::failed(reason));
        }
        return Err(AttemptError::failed(format!(
            "{label} needs the secret {}, which team {} has not made available to this run's \
             steps; set it with `oast secret set`, or run `oast secret list` to see which \
             branches, pipelines and pull requests can use it and whether it is restricted to \
             repository access",
            secret_use.name, attempt.team
        )));
    };
    match &secret_use.delivery {
        SecretDelivery::Env(name) => {
            spec.env.insert(name.clone(), value.clone());
        }
        SecretDelivery::File(_) if order.run.container.is_some() => {
            for mount in order.run.mounts() {
                if let ContainerMountKind::Secret { name, access } = &mount.kind
                    && *name == secret_use.name
                {
                    let data = value.clone().into_bytes();
                    spec.placed
                        .push(container::placed_file(&mount.target, *access, data));
                }
            }
        }
        SecretDelivery::File(name) => {
            spec.env
                .insert(SECRETS_VARIABLE.to_owned(), SECRETS.to_owned());
            spec.secrets.push(SecretFile {
                target: PathBuf::from(SECRETS).join(name),
                mode: 0o400,
                data: value.clone().into_bytes(),
            });
        }
    }
    Ok(())
}

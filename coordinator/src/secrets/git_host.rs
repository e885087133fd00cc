//! Signs in to the Git host of a Repository with its secrets.

use oast_daemon::secret::Secret;
use oast_daemon::telemetry::error_chain;
use oast_git_host::{GitHostClient, GitHostError, HostLogin, HostProject, host_api};
use oast_ledger::state::Ledger;
use oast_model::names::{SecretName, TeamName};
use oast_model::resource::RepositorySpec;
use oast_model::task::{TaskAssignment, WorkOrder};

use super::SecretStore;

/// Whether a secret is the private key of a GitHub App. Such a key never leaves the members.
pub(super) fn is_app_key(view: &Ledger, team: &TeamName, name: &SecretName) -> bool {
    let all = view.repositories().iter().map(|(_, record)| &record.spec);
    let own = all.filter(|spec| spec.team == *team);
    let mut apps = own.filter_map(RepositorySpec::github_app);
    apps.any(|app| app.private_key.secret == *name)
}

impl SecretStore {
    /// The client for a Repository's host. Without a token it can read public repositories.
    ///
    /// # Errors
    /// The host is unknown, or its secret cannot be read.
    pub fn host_client(&self, repository: &RepositorySpec) -> Result<GitHostClient, GitHostError> {
        let address = repository.git_host().ok_or_else(|| {
            GitHostError::permission("the repository's Git host is unknown: set `host.kind`")
        })?;
        let login = match (repository.host_secret(), repository.github_app()) {
            (None, _) => HostLogin::Anonymous,
            (Some(named), app) => {
                let value = self.host_secret(&repository.team, &named.secret)?;
                match app {
                    Some(app) => HostLogin::App {
                        id: app.id,
                        key: value,
                    },
                    None => HostLogin::Token(value),
                }
            }
        };
        let project = HostProject {
            api: host_api(address.kind),
            base: address.api,
            path: address.path,
        };
        Ok(self.git_hosts.client(project, login))
    }

    /// A secret that a Git host gets or checks, as text without a final line break.
    ///
    /// # Errors
    /// It has no value, or cannot be read.
    pub fn host_secret(
        &self,
        team: &TeamName,
        name: &SecretName,
    ) -> Result<Secret<String>, GitHostError> {
        let value = self.get(team, name);
        let value = value.map_err(|error| GitHostError::retry(error_chain(&error).to_string()))?;
        let value = value.ok_or_else(|| {
            GitHostError::permission(format!(
                "secret `{name}` of team `{team}` has no value: run `oast secret set {name} \
                 --team {team}`"
            ))
        })?;
        let text = String::from_utf8_lossy(value.expose());
        Ok(Secret::new(text.trim_end_matches(['\r', '\n']).to_owned()))
    }
}

/// The Repository whose GitHub App must issue a token for this assignment, and the name under which
/// the worker expects it.
pub fn fetching_app<'v>(
    view: &'v Ledger,
    assignment: &TaskAssignment,
) -> Option<(&'v RepositorySpec, &'v SecretName)> {
    if !matches!(assignment.work, WorkOrder::Source { .. }) {
        return None;
    }
    let name = view.runs().get(&assignment.run?)?.repository.as_ref()?;
    let spec = &view.repositories().get(name)?.spec;
    let key = &spec.github_app()?.private_key.secret;
    let is_named = view
        .secrets_for(assignment)
        .contains(&(spec.team.clone(), key.clone()));
    is_named.then_some((spec, key))
}

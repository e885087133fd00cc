//! One webhook serves all of a team's Repositories that have the same remote and `webhookSecret`.
//!
//! Its URL has the name of the first of them. `oast repository connect` names the secret after that
//! one, so the URL still leads to the others when that one is gone.

use oast_ledger::state::Ledger;
use oast_model::names::scoped::split_team;
use oast_model::resource::{RepositorySpec, SECRET_PREFIX_MAX, WEBHOOK_SECRET_SUFFIX};

/// The name that a Repository's webhook secret was called after.
fn namesake(repository: &RepositorySpec) -> Option<&str> {
    let secret = repository.webhook_secret.as_ref()?.secret.as_str();
    secret.strip_suffix(WEBHOOK_SECRET_SUFFIX)
}

fn bare_name(repository: &RepositorySpec) -> &str {
    split_team(repository.name.as_str()).1
}

/// The name in the URL of a Repository's webhook.
pub(crate) fn webhook_name(view: &Ledger, repository: &RepositorySpec) -> String {
    let shares = |other: &RepositorySpec| {
        other.has_same_remote(repository) && other.webhook_secret == repository.webhook_secret
    };
    let all = view.repositories().iter().map(|(_, record)| record);
    let mut of_team: Vec<_> = all.filter(|it| it.spec.team == repository.team).collect();
    of_team.sort_by_key(|record| record.created);
    let is_free = |name: &&str| {
        let mut holders = of_team.iter().filter(|it| bare_name(&it.spec) == *name);
        holders.all(|holder| shares(&holder.spec))
    };
    let first = of_team.iter().map(|it| &it.spec).find(|it| shares(it));
    // A long name is cut short in that of its secret.
    let is_cut_short = |name: &str| {
        let mut names = of_team.iter().map(|it| bare_name(&it.spec));
        name.len() == SECRET_PREFIX_MAX && names.any(|whole| whole.starts_with(name))
    };
    let name = namesake(repository).filter(|name| is_free(name) && !is_cut_short(name));
    name.unwrap_or_else(|| bare_name(first.unwrap_or(repository)))
        .to_owned()
}

/// The Repositories that a webhook at `TEAM/NAME` serves if no Repository has that name.
pub(crate) fn webhook_heirs(view: &Ledger, path: &str) -> Vec<RepositorySpec> {
    let all = view.repositories().iter().map(|(_, record)| &record.spec);
    let is_heir = |spec: &&RepositorySpec| {
        namesake(spec).is_some_and(|name| path == format!("{}/{name}", spec.team))
    };
    all.filter(is_heir).cloned().collect()
}

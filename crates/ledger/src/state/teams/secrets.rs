//! Secret metadata, and which tasks may receive each secret. The values are in
//! [`super::secret_values`].

use std::collections::{BTreeMap, BTreeSet};

use oast_model::feature::Feature;
use oast_model::names::{SecretName, TeamName, scoped};
use oast_model::pipeline::BakeSpec;
use oast_model::principal::{AccessVerb, Principal, PrincipalKind};
use oast_model::resource::RepositorySpec;
use oast_model::task::{RunOrigin, SecretAccess, TaskAssignment, includes_ref};
use oast_model::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{ApplyContext, CommandRejection, CommandReply, Ledger, Run, SecretVersionId};

/// Maximum branch patterns per secret.
pub const BRANCHES_MAX: usize = 100;
/// Maximum number of pipelines that one secret can be limited to.
const PIPELINES_MAX: usize = 100;

/// A secret's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRecord {
    /// Increases with every new value; from cluster version 4 also across deletions.
    pub version: u64,
    /// When the newest value was set.
    pub set_at: Timestamp,
    /// Who set it.
    pub set_by: String,
    /// Patterns of the branches whose runs receive the secret. Empty: all runs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub branches: Vec<String>,
    /// Pipelines that get it, as `NAME` or `REPOSITORY/NAME`. Empty: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pipelines: Vec<String>,
    /// Whether pull requests get it too, unless they come from a fork. Since cluster version 4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pull_requests: bool,
    /// The host of the key vault that it follows, also after a user has set it. Since cluster
    /// version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vault: Option<String>,
    /// When the vault's value expires. Since cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
}

/// What outlasts a deletion, from cluster version 4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedSecret {
    last: SecretRecord,
    /// A key vault caused the deletion, so no user has given up the limits.
    withdrawn: bool,
}

impl SecretRecord {
    /// Whether the value must no longer be used.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }

    /// Whether it is limited to branches or pipelines.
    pub fn is_limited(&self) -> bool {
        !self.branches.is_empty() || !self.pipelines.is_empty()
    }

    /// Whether a run may receive it. An upload is never within a limit: it can claim any pipeline
    /// name.
    fn allows(&self, run: &Run) -> bool {
        if run.origin.pull_request().is_some() {
            return self.pull_requests && !run.origin.is_fork() && self.lists_pipeline_of(run);
        }
        let Some(watched) = run.origin.watched_ref() else {
            return !self.is_limited();
        };
        let mut globs = self.branches.iter();
        (self.branches.is_empty() || globs.any(|glob| includes_ref(glob, watched)))
            && self.lists_pipeline_of(run)
    }

    fn lists_pipeline_of(&self, run: &Run) -> bool {
        let qualified = qualified_pipeline(run);
        let name = run.pipeline.as_ref().map(|pipeline| pipeline.name.as_str());
        let is_listed = |pipeline_entry: &String| {
            *pipeline_entry == qualified || Some(pipeline_entry.as_str()) == name
        };
        self.pipelines.is_empty() || self.pipelines.iter().any(is_listed)
    }
}

/// The run's pipeline as `REPOSITORY/NAME`. A part that is not known is empty.
fn qualified_pipeline(run: &Run) -> String {
    let repository = scoped::strip_team(run.repository.as_ref().map_or("", |name| name.as_str()));
    let name = run
        .pipeline
        .as_ref()
        .map_or("", |pipeline| pipeline.name.as_str());
    format!("{repository}/{name}")
}

/// New limits for a secret. An absent list keeps the current one.
pub(crate) struct SecretLimits {
    pub branches: Option<Vec<String>>,
    pub pipelines: Option<Vec<String>>,
    pub pull_requests: Option<bool>,
}

/// Records a secret's next version, and returns its number.
pub(crate) fn record_next_version(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    who: &Principal,
    key: (TeamName, SecretName),
    SecretLimits {
        branches,
        pipelines,
        pull_requests,
    }: SecretLimits,
) -> Result<u64, CommandRejection> {
    let team = &key.0;
    ledger.check_access(who, AccessVerb::Manage, Some(team))?;
    if !ledger.teams.contains(team) {
        return Err(CommandRejection::NotFound {
            kind: "team".into(),
            name: team.to_string(),
        });
    }
    if branches
        .as_ref()
        .is_some_and(|all| all.len() > BRANCHES_MAX)
    {
        return Err(CommandRejection::Exhausted(format!(
            "a secret can be limited to at most {BRANCHES_MAX} branch patterns"
        )));
    }
    if pipelines
        .as_ref()
        .is_some_and(|all| all.len() > PIPELINES_MAX)
    {
        return Err(CommandRejection::Exhausted(format!(
            "a secret can be limited to at most {PIPELINES_MAX} pipelines"
        )));
    }
    let before = ledger.secrets.get(&key);
    let deleted = ledger.deleted_secrets.get(&key);
    let last = before.or_else(|| deleted.map(|deleted| &deleted.last));
    let previous = last.map_or(0, |last| last.version);
    // Only a user who deletes a secret and sets it again starts without limits.
    let is_fresh_start =
        who.kind == PrincipalKind::User && deleted.is_some_and(|deleted| !deleted.withdrawn);
    let previous_secret = last.filter(|_| !is_fresh_start);
    let version = ledger.next_number(previous);
    let record = SecretRecord {
        version,
        set_at: cx.now,
        set_by: who.name.clone(),
        branches: branches
            .or_else(|| previous_secret.map(|previous_secret| previous_secret.branches.clone()))
            .unwrap_or_default(),
        pipelines: pipelines
            .or_else(|| previous_secret.map(|previous_secret| previous_secret.pipelines.clone()))
            .unwrap_or_default(),
        pull_requests: pull_requests
            .or_else(|| previous_secret.map(|previous_secret| previous_secret.pull_requests))
            .unwrap_or_default(),
        vault: before.and_then(|before| before.vault.clone()),
        expires_at: None,
    };
    let replaced = SecretVersionId::of_team(&key.0, &key.1, previous);
    ledger.secret_values.remove(&replaced);
    ledger.deleted_secrets.remove(&key);
    ledger.secrets.insert(key, record);
    Ok(version)
}

/// Removes a secret with its value. Returns whether it existed.
pub(super) fn remove_with_value(
    ledger: &mut Ledger,
    key: (TeamName, SecretName),
    withdrawn: bool,
) -> bool {
    let Some(last) = ledger.secrets.remove(&key) else {
        return false;
    };
    if ledger.has(Feature::ReplicatedSecrets) {
        let id = SecretVersionId::of_team(&key.0, &key.1, last.version);
        ledger.secret_values.remove(&id);
        let last = SecretRecord::clone(&last);
        let deleted = DeletedSecret { last, withdrawn };
        ledger.deleted_secrets.insert(key, deleted);
    }
    true
}

/// Deletes a secret that no repository or notification rule refers to.
pub(crate) fn delete_secret(
    ledger: &mut Ledger,
    who: &Principal,
    key: (TeamName, SecretName),
) -> Result<CommandReply, CommandRejection> {
    let (team, name) = &key;
    ledger.check_access(who, AccessVerb::Manage, Some(team))?;
    if !ledger.secrets.contains(&key) {
        return Err(CommandRejection::NotFound {
            kind: "secret".into(),
            name: name.to_string(),
        });
    }
    if let Some(repository) = ledger.repository_with(team, name) {
        return Err(CommandRejection::WrongState(format!(
            "repository `{}` needs secret `{name}`: first apply the repository without that secret",
            repository.name
        )));
    }
    if let Some(rule) = ledger.rule_with(team, name) {
        return Err(CommandRejection::WrongState(format!(
            "notification rule `{}` needs secret `{name}`: apply the team without that rule first",
            rule.name
        )));
    }
    remove_with_value(ledger, key, false);
    Ok(CommandReply::Done)
}

impl Ledger {
    /// A repository of the team that is fetched with a secret, or whose webhooks are signed with
    /// it.
    pub fn repository_with(&self, team: &TeamName, secret: &SecretName) -> Option<&RepositorySpec> {
        let all = self.repositories.iter().map(|(_, record)| &record.spec);
        let mut own = all.filter(|repository| repository.team == *team);
        own.find(|repository| repository.secrets().any(|named| named == secret))
    }

    /// The recipe's limited secrets, each with the run's branch and pipeline. These are part of
    /// layer keys, so a run outside the limits cannot get the result from the cache.
    pub(crate) fn limited_secrets(
        &self,
        run: &Run,
        bake: &BakeSpec,
    ) -> BTreeMap<SecretName, String> {
        let RunOrigin::Git { branch, .. } = &run.origin else {
            return BTreeMap::new();
        };
        let used = bake.all_steps().flat_map(|step| step.action.secrets());
        let limited = used.filter_map(|used| {
            let record = self.secrets.get(&(run.team.clone(), used.name.clone()))?;
            let scope = match record.pipelines.is_empty() {
                true => branch.clone(),
                false => format!("{branch} of {}", qualified_pipeline(run)),
            };
            record.is_limited().then(|| (used.name.clone(), scope))
        });
        limited.collect()
    }

    /// The secrets that an assignment names and may receive, each with the team whose value it is.
    pub fn secrets_for(&self, assignment: &TaskAssignment) -> BTreeSet<(TeamName, SecretName)> {
        if self.is_misplaced(assignment.token) {
            return BTreeSet::new();
        }
        let secret_names = assignment.work.named_secrets().into_iter();
        let allowed = secret_names.filter(|name| self.may_receive_secret(assignment, name));
        allowed
            .map(|name| (assignment.team.clone(), name))
            .collect()
    }

    /// Whether an assignment may receive a secret that it names. The team's code gets no repository
    /// secrets, because they allow signing webhooks or pushing. Uploads get no secrets that are
    /// limited to branches.
    pub(crate) fn may_receive_secret(
        &self,
        assignment: &TaskAssignment,
        secret: &SecretName,
    ) -> bool {
        match assignment.work.work().policy().secrets {
            SecretAccess::Denied | SecretAccess::FleetSecrets => return false,
            SecretAccess::RepositoryCredentials => return true,
            SecretAccess::TeamSecrets => {}
        }
        let team = &assignment.team;
        if self.repository_with(team, secret).is_some() || self.rule_with(team, secret).is_some() {
            return false;
        }
        // Ignore a value file whose secret was deleted.
        let Some(record) = self.secrets.get(&(team.clone(), secret.clone())) else {
            return false;
        };
        let run = assignment.run.and_then(|run| self.runs.get(&run));
        run.map_or_else(|| !record.is_limited(), |run| record.allows(run))
    }
}

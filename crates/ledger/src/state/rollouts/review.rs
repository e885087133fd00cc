//! What a plan or an approver is told about a move, besides its batches. None of it is stored.

use std::collections::BTreeSet;

use oast_model::commits::CommitRelation;
use oast_model::fleet::VersionRef;
use oast_model::pipeline::RolloutGate;
use oast_model::principal::{AccessVerb, Principal};
use oast_model::release::SettingChange;
use oast_model::resource::{Resource, SettingValue, diff};
use oast_model::time::Timestamp;

use super::rollout_control::own_change;
use crate::state::{FleetRecord, Ledger, PolicyUse, RevisionRecord, Rollout, RolloutHook};

/// The authors that are named.
const AUTHORS_SHOWN: usize = 20;

/// A key's value on one line. Of a secret, that is only its name.
fn value_of(content: &RevisionRecord, key: &str) -> Option<String> {
    let value = match key.split_once('.') {
        Some(("env", name)) => content.settings.env.get(name)?,
        Some((_, name)) => content.settings.files.get(name)?,
        None if content.services.is_empty() => return Some("all".to_owned()),
        None => return Some(content.services.join(", ")),
    };
    Some(match value {
        SettingValue::Text(text) => format!("{text:?}"),
        SettingValue::Secret(name) => format!("secret {name}"),
    })
}

impl FleetRecord {
    /// One line for each key in which two revisions differ, with its old and its new value.
    pub fn describe_values(&self, old: &RevisionRecord, new: &RevisionRecord) -> Vec<String> {
        let describe = |change: &SettingChange| match change {
            SettingChange::Added(key)
            | SettingChange::Changed(key)
            | SettingChange::Removed(key) => {
                let values: Vec<String> = [old, new]
                    .iter()
                    .filter_map(|side| value_of(side, key))
                    .collect();
                format!("{change}: {}", values.join(" -> "))
            }
            SettingChange::Rotated(..) => change.to_string(),
        };
        let mut lines: Vec<String> = old.changes_to(new).iter().map(describe).collect();
        if old.profile != new.profile {
            let [old, new] = [old, new]
                .map(|side| Resource::Fleet(self.spec.with_profile(self.profile_in(side))));
            for change in diff(Some(&old), &new) {
                let [old, new] = [change.before, change.after].map(|value| {
                    value.map_or_else(|| "none".to_owned(), |value| value.to_string())
                });
                lines.push(format!(
                    "changes {}: {old} -> {new}",
                    change.path.trim_start_matches("spec.")
                ));
            }
        }
        lines
    }

    /// One line for each declared hook that is not among these.
    pub fn describe_skipped_hooks(&self, hooks: &[RolloutHook]) -> Vec<String> {
        let declared = self.spec.hooks.before.iter().chain(&self.spec.hooks.after);
        let skipped = declared.filter(|one| hooks.iter().all(|hook| hook.command != one.command));
        skipped
            .map(|hook| format!("does not run hook {}", hook.command))
            .collect()
    }
}

impl Ledger {
    /// How many commits a move adds and removes, if the versions differ in any.
    pub fn describe_commits(&self, from: &VersionRef, to: &VersionRef) -> Option<String> {
        let count = |version: &VersionRef, base: &VersionRef| {
            Some(match self.commits_added(version, base)?.count() {
                1 => "1 commit".to_owned(),
                count => format!("{count} commits"),
            })
        };
        Some(match self.commit_relation(to, from)? {
            CommitRelation::Same => return None,
            CommitRelation::Newer => format!("adds {}", count(to, from)?),
            CommitRelation::Older => format!("removes {}", count(from, to)?),
            CommitRelation::Diverged => {
                format!("adds {} and removes {}", count(to, from)?, count(from, to)?)
            }
            CommitRelation::Unknown => {
                "has a commit whose order is unknown: the history is unrelated, shallow or too long"
                    .to_owned()
            }
        })
    }

    /// Who cannot approve a rollout, and what to do if that leaves too few.
    pub fn describe_approvers(&self, rollout: &Rollout, now: Timestamp) -> Vec<String> {
        let team = self.teams.get(&rollout.team);
        let members = team.map_or(&[][..], |team| &team.spec.members);
        let tokens = self.tokens.iter().map(|(_, token)| token);
        let valid = tokens.filter(|token| token.expires_at.is_none_or(|end| now < end));
        let mut known: Vec<Principal> = valid.map(|token| token.principal.clone()).collect();
        known.extend(
            members.iter().map(|one| {
                Principal::user(one.user.as_str(), one.role, Some(rollout.team.clone()))
            }),
        );
        known.retain(|who| {
            self.check_access(who, AccessVerb::Rollout, Some(&rollout.team))
                .is_ok()
        });
        // A group has no user name, and any number of members.
        let has_group = known.iter().any(|who| who.name.is_empty());

        let describe =
            |author: &String| match known.iter().any(|who| self.is_author(author, &who.name)) {
                true => author.clone(),
                false => format!("{author} (no known operator)"),
            };
        // The user who pushed a commit is often its author too.
        let is_repeated = |name: &String| {
            !name.contains('<')
                && rollout
                    .authors
                    .iter()
                    .any(|other| other.contains('<') && self.is_author(other, name))
        };
        let distinct: Vec<&String> = rollout
            .authors
            .iter()
            .filter(|name| !is_repeated(name))
            .collect();
        let mut authors: Vec<String> = distinct
            .iter()
            .copied()
            .take(AUTHORS_SHOWN)
            .map(describe)
            .collect();
        if let more @ 1.. = distinct.len() - authors.len() {
            authors.push(format!("{more} more"));
        }
        let mut lines = Vec::from_iter(
            (!authors.is_empty())
                .then(|| format!("Its authors cannot approve: {}.", authors.join(", "))),
        );

        let eligible = known
            .iter()
            .filter(|who| own_change(self, rollout, who).is_none());
        let eligible: BTreeSet<String> =
            eligible.map(|who| who.name.to_ascii_lowercase()).collect();
        if !has_group && eligible.len() < rollout.required_approvals() {
            let (fleet, version) = (&rollout.fleet, &rollout.to);
            let of_pipeline = self.fleets.get(fleet).is_some_and(|fleet| {
                fleet
                    .gates
                    .iter()
                    .any(|gate| matches!(gate, RolloutGate::Approval(_)))
            });
            let way = match rollout.policy == PolicyUse::Enforced && !of_pipeline {
                true => format!(
                    "have a team administrator run `oast rollout start {fleet} {version} --again --override-policy REASON`"
                ),
                false => "give the approval gate `allowRequester: true`".to_owned(),
            };
            lines.push(format!("Too few known users may approve. Add an operator to the team, or abort the rollout and {way}."));
        }
        lines
    }

    /// The warning for a declared port, check or connection that no rollout is bringing.
    pub fn describe_unreleased_profile(&self, fleet: &FleetRecord) -> Option<String> {
        fleet.good.as_ref().filter(|_| fleet.active.is_none())?;
        let name = &fleet.spec.name;
        let keys = fleet
            .profile_in(self.revision(name, fleet.releases.good))
            .changed_keys(&fleet.spec.profile());
        let step = match fleet.releases.is_profile_undone {
            true => "correct the file".to_owned(),
            false => format!("run `oast fleet restart {name}`"),
        };
        let keys = keys.join("`, `");
        (!keys.is_empty())
            .then(|| format!("its instances lack the declared `{keys}`: push a version, or {step}"))
    }

    /// What should make an approver think twice, although it stops nothing.
    pub fn approval_warnings(&self, fleet: &FleetRecord, rollout: &Rollout) -> Vec<String> {
        let mut warnings = Vec::new();
        if rollout.changes_version() {
            warnings = self.rejection_warnings(&rollout.to, Some(fleet));
            warnings.extend(
                self.crossed_hook(fleet, &rollout.to)
                    .map(|hook| hook.warning(&rollout.to)),
            );
            warnings.extend(
                self.is_dropped(&rollout.to)
                    .then(|| "a forced push has taken its commit off the branch".to_owned()),
            );
        }
        let later: Vec<String> = self
            .unreleased_changes(fleet)
            .iter()
            .map(ToString::to_string)
            .collect();
        if !later.is_empty() {
            warnings.push(format!(
                "it does not bring the fleet's current file, which {}",
                later.join(", ")
            ));
        }
        warnings
    }
}

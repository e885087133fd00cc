//! Describes what a command changes in a resource or a token, for its audit record.
//!
//! The text is stored: replicas of all versions must produce the same bytes. It therefore uses the
//! stored names of fields, which never change.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use oast_model::principal::{TeamRole, user_key};
use oast_model::resource::{Resource, TeamMember};
use serde::Serialize;
use serde_json::Value;

use crate::state::rollouts::policy::flatten_settings;
use crate::state::workers::pool;
use crate::state::{AccessToken, Command, Ledger, MemberName, TeamMemberChange};

/// Maximum members, fields or tokens that a record names. Further ones are counted.
const NAMED_MAX: usize = 100;
/// Maximum bytes of a value in a record.
const VALUE_MAX: usize = 120;

impl Ledger {
    /// The parts of a record's reason, on the state before the command.
    pub(super) fn change_details(&self, command: &Command) -> Vec<String> {
        match command {
            Command::ApplyResource { resource, .. } | Command::ApplyHeld { resource, .. } => {
                self.resource_details(resource)
            }
            Command::ChangeMember(change) => self.member_details(change),
            Command::RevokeToken { name, .. } => {
                let mut tokens = self.tokens.iter().map(|(_, token)| token);
                let token = tokens.find(|token| token.principal.name == *name);
                token.and_then(describe_users).into_iter().collect()
            }
            _ => Vec::new(),
        }
    }

    /// Of a new resource, only the members are named.
    fn resource_details(&self, desired_resource: &Resource) -> Vec<String> {
        match desired_resource {
            Resource::Team(spec) => {
                let before = self.teams.get(&spec.name).map(|team| &team.spec);
                let members = before.map_or(&[][..], |team| team.members.as_slice());
                let mut details = role_changes(members, &spec.members);
                if let Some(before) = before {
                    details.extend(field_changes(before, spec, "members"));
                }
                details
            }
            Resource::Repository(spec) => match self.repositories.get(&spec.name) {
                Some(before) => field_changes(&before.spec, spec, "name"),
                None => Vec::new(),
            },
            Resource::Fleet(spec) => match self.fleets.get(&spec.name) {
                Some(before) => {
                    let mut spec = spec.clone();
                    pool::carry_over(&before.spec, &mut spec);
                    // The policy has a description of its own.
                    field_changes(&before.spec, &spec, "rollout")
                }
                None => Vec::new(),
            },
        }
    }

    fn member_details(&self, change: &TeamMemberChange) -> Vec<String> {
        let Some(team) = self.teams.get(&change.team) else {
            return Vec::new();
        };
        let after = change.applied_to(&team.spec);
        let mut details = role_changes(&team.spec.members, &after.members);
        if change.action.revokes() {
            let tokens = self.tokens_of_member(&change.team, &change.member);
            let revoked = tokens.into_iter().map(|(_, token)| {
                let users = describe_users(token).unwrap_or_default();
                format!("revoked token {} ({users})", token.principal.name)
            });
            details.extend(truncate_list(revoked.collect(), "tokens"));
        }
        details
    }
}

/// The user whom a token acts as, and its creator.
fn describe_users(token: &AccessToken) -> Option<String> {
    let holder = token.person.iter().map(|it| format!("held by {}", it.name));
    let creator = token.created_by.iter().map(|it| format!("created by {it}"));
    let users: Vec<String> = holder.chain(creator).collect();
    (!users.is_empty()).then(|| users.join(", "))
}

/// Who gets or loses which role. The highest new roles come first, so that the limit cuts them last.
fn role_changes(before: &[TeamMember], after: &[TeamMember]) -> Vec<String> {
    let (before, after) = (roles_by_member(before), roles_by_member(after));
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changes = names.into_iter();
    let changes = changes.map(|name| (name, before.get(name).copied(), after.get(name).copied()));
    let mut changes: Vec<_> = changes.filter(|(_, old, new)| old != new).collect();
    changes.sort_by_key(|(_, _, new)| Reverse(*new));
    let changes = changes.into_iter().map(|(name, old, new)| {
        let [old, new] = [old, new].map(|role| role.map_or("none", TeamRole::as_str));
        format!("{name}: {old} -> {new}")
    });
    truncate_list(changes.collect(), "members")
}

fn roles_by_member(members: &[TeamMember]) -> BTreeMap<String, TeamRole> {
    let mut roles = BTreeMap::new();
    for member in members {
        let name = match MemberName::of(member) {
            MemberName::User(user) => MemberName::User(user_key(&user)),
            group => group,
        };
        let role = roles.entry(name.to_string()).or_insert(member.role);
        *role = member.role.max(*role);
    }
    roles
}

/// The fields that differ, apart from one top-level field.
fn field_changes<T: Serialize>(before: &T, after: &T, except: &str) -> Vec<String> {
    let (before, after) = (spec_fields(before, except), spec_fields(after, except));
    let paths: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changes = paths.into_iter().filter_map(|path| {
        let (old, new) = (before.get(path), after.get(path));
        match (old, new) {
            _ if old == new => None,
            // The log outlives a password that was written as a plain setting by mistake.
            _ if path.starts_with("settings.") => Some(format!(
                "{path} {}",
                match (old, new) {
                    (None, _) => "added",
                    (_, None) => "removed",
                    _ => "changed",
                }
            )),
            _ => Some(format!(
                "{path}: {} -> {}",
                format_on_one_line(old),
                format_on_one_line(new)
            )),
        }
    });
    truncate_list(changes.collect(), "fields")
}

fn spec_fields<T: Serialize>(spec: &T, except: &str) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    if let Ok(Value::Object(top)) = serde_json::to_value(spec) {
        for (key, value) in top.iter().filter(|(key, _)| *key != except) {
            flatten_settings(key, value, &mut fields);
        }
    }
    fields
}

/// A value on one line.
fn format_on_one_line(value: Option<&String>) -> String {
    let Some(value) = value else {
        return "none".to_owned();
    };
    let prefix = &value[..value.floor_char_boundary(VALUE_MAX)];
    let rest = if prefix.len() < value.len() {
        "..."
    } else {
        ""
    };
    let prefix = prefix.replace(|c: char| c.is_ascii_control(), " ");
    match prefix.is_empty() || prefix.contains([' ', ';', '"']) {
        true => format!("\"{}{rest}\"", prefix.replace('"', "'")),
        false => format!("{prefix}{rest}"),
    }
}

fn truncate_list(mut parts: Vec<String>, what: &str) -> Vec<String> {
    let more = parts.len().saturating_sub(NAMED_MAX);
    if more > 0 {
        parts.truncate(NAMED_MAX);
        parts.push(format!("{more} more {what}"));
    }
    parts
}

//! `oast apply --prune`: deletes the resources that the files do not declare.

use std::collections::BTreeSet;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::names::scoped;
use oast_model::resource::{Resource, ResourceKind};
use oast_proto::v1;

use crate::client::FarmClient;
use crate::command::resource;
use crate::fail::CliError;
use crate::json;
use crate::output::{print_note, strip_control_sequences};

/// Whose resources are pruned.
#[derive(Debug)]
pub(super) enum PruneScope {
    Team(String),
    AllTeams,
}

/// The undeclared resources of a scope.
#[derive(Debug)]
struct PruneSelection {
    /// In an order in which they can be deleted.
    deleted: Vec<json::Resource>,
    /// They came from another team, whose files may be the only ones that declare them so far.
    moved: Vec<json::Resource>,
}

/// Lists what would be deleted, and checks that the caller may ask for it. `previews` has the
/// farm's diff for each of `desired_resources`.
pub(super) async fn plan_deletions(
    client: &FarmClient,
    scope: &PruneScope,
    desired_resources: &[Resource],
    previews: &[v1::ApplyResourceResponse],
) -> anyhow::Result<Vec<json::Resource>> {
    let stored = resource::fetch_resources(client, None).await?;
    let PruneSelection { deleted, moved } =
        select_undeclared(&stored, scope, desired_resources, previews)?;
    for one in &moved {
        print_note(strip_control_sequences(&format!(
            "warning: {} {} is not declared, but will not be pruned because it was moved from \
             another team. Declare it, or delete it with: oast resource delete {} {}/{}",
            one.kind,
            one.name,
            one.kind.to_lowercase(),
            one.team,
            scoped::strip_team(&one.name)
        )));
    }
    for one in &deleted {
        send_prune_request(client, one, true)
            .await
            .map_err(|status| match status.code() {
                tonic::Code::Unimplemented => {
                    CliError::failed("this farm's version does not support --prune")
                        .hint("upgrade its members, or omit --prune and use `oast resource delete`")
                        .into()
                }
                _ => anyhow::Error::new(status),
            })?;
    }
    Ok(deleted)
}

fn select_undeclared(
    stored: &[json::Resource],
    scope: &PruneScope,
    desired_resources: &[Resource],
    previews: &[v1::ApplyResourceResponse],
) -> Result<PruneSelection, CliError> {
    // The files and the scope may use the former names of teams.
    let declared_teams: BTreeSet<&str> = desired_resources
        .iter()
        .map(|one| one.team().as_str())
        .collect();
    let used_teams = declared_teams.into_iter();
    let mut used_teams: BTreeSet<&str> = used_teams
        .map(|team| resource::current_team(stored, team))
        .collect();
    // All that the team has would be deleted.
    if let PruneScope::Team(team) = scope
        && !used_teams.contains(resource::current_team(stored, team))
    {
        let message = format!("the files declare nothing for team `{team}`");
        let hint = "check --team and the directory; to delete all of the team's resources, \
         declare only the Team resource";
        return Err(CliError::failed(strip_control_sequences(&message)).hint(hint));
    }
    let team_kind = ResourceKind::Team.as_str();
    // The farm's answers have the keys, which the names in files may differ from.
    let existing = previews.iter().filter(|answer| !answer.created);
    let declared: BTreeSet<(&str, &str)> = existing.map(|it| (&*it.kind, &*it.name)).collect();
    let is_declared = |one: &json::Resource| declared.contains(&(&*one.kind, &*one.name));
    let retained_resources = stored.iter().filter(|one| is_declared(one) || one.moved);
    used_teams.extend(retained_resources.map(|one| one.team.as_str()));
    // The farm lists each kind after those that it can refer to.
    let undeclared = stored.iter().rev().filter(|one| {
        let is_in_scope = match scope {
            PruneScope::Team(team) => resource::belongs_to(one, team) && one.kind != team_kind,
            PruneScope::AllTeams => {
                one.kind != team_kind || !used_teams.contains(one.team.as_str())
            }
        };
        is_in_scope && !one.deleting && !is_declared(one)
    });
    let (moved, deleted): (Vec<_>, Vec<_>) = undeclared.cloned().partition(|one| one.moved);
    let created = desired_resources
        .iter()
        .zip(previews)
        .filter(|(_, answer)| answer.created);
    for (new, _) in created {
        let (kind, name, team) = (new.kind().as_str(), new.name(), new.team());
        let mut same = deleted.iter();
        if let Some(old) =
            same.find(|old| old.kind == kind && scoped::strip_team(&old.name) == name)
        {
            let message = format!(
                "the files declare {kind} `{name}` for team `{team}`, but it belongs to team \
                 `{}`: pruning would delete it and create a new one",
                old.team
            );
            let hint = "correct its `team`, move it with `oast resource move`, or delete it with `oast resource delete`";
            return Err(CliError::failed(strip_control_sequences(&message)).hint(hint));
        }
    }
    Ok(PruneSelection { deleted, moved })
}

/// The line of a resource in the diff.
pub(super) fn deletion_line(resource: &json::Resource) -> String {
    let label = strip_control_sequences(&format!("{} {}", resource.kind, resource.name));
    let effect = match resource.kind == ResourceKind::Fleet.as_str() {
        true => "deleted with its secrets",
        false => "deleted",
    };
    let team = strip_control_sequences(&resource.team);
    format!("\u{1b}[31m- {label}\u{1b}[0m (team {team}, not declared: {effect})")
}

/// Deletes the resources, and removes from the list those that the farm refuses to delete.
pub(super) async fn delete_undeclared(
    client: &FarmClient,
    undeclared: &mut Vec<json::Resource>,
) -> anyhow::Result<ProcessExit> {
    let mut exit = ProcessExit::Ok;
    for one in std::mem::take(undeclared) {
        let label = strip_control_sequences(&format!("{} {}", one.kind, one.name));
        let deleted = match send_prune_request(client, &one, false).await {
            Ok(deleted) => deleted,
            Err(status) => {
                exit = crate::fail::exit_of(status.code());
                if exit == ProcessExit::Unreachable {
                    return Err(status.into());
                }
                print_note(format!(
                    "error: {label} was not deleted: {}",
                    strip_control_sequences(status.message())
                ));
                continue;
            }
        };
        if one.kind == ResourceKind::Fleet.as_str() {
            resource::await_teardown(client, &one.name).await?;
        }
        print_note(format!("{label} was deleted."));
        for warning in &deleted.warnings {
            print_note(format!("warning: {}", strip_control_sequences(warning)));
        }
        resource::print_leftovers(&deleted);
        undeclared.push(one);
    }
    Ok(exit)
}

pub(super) fn request_for(resource: &json::Resource) -> v1::PruneResourceRequest {
    v1::PruneResourceRequest {
        request_id: random::request_id(),
        kind: resource.kind.clone(),
        name: resource.name.clone(),
        team: resource.team.clone(),
        revision: resource.revision,
        validate_only: false,
    }
}

async fn send_prune_request(
    client: &FarmClient,
    resource: &json::Resource,
    validate_only: bool,
) -> Result<v1::DeleteResourceResponse, tonic::Status> {
    let request = v1::PruneResourceRequest {
        validate_only,
        ..request_for(resource)
    };
    let answer = client.call(|member| {
        let request = request.clone();
        async move { member.resources().prune_resource(request).await }
    });
    answer.await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selects from a farm of four teams, given one declared Repository and the farm's key for it.
    /// Team `pay` was called `cash`.
    fn selected(
        scope: &PruneScope,
        team: &str,
        key: &str,
        created: bool,
    ) -> Result<String, String> {
        let stored = [
            ("Team", "ads", "ads"),
            ("Team", "pay", "pay"),
            ("Team", "shop", "shop"),
            ("Team", "sre", "sre"),
            ("Repository", "pay/web", "pay"),
            ("Repository", "web", "shop"),
            ("Fleet", "going", "pay"),
            ("Fleet", "web", "pay"),
            ("Fleet", "moved", "sre"),
        ];
        let stored = stored.map(|(kind, name, team)| {
            json::Resource::from(v1::Resource {
                kind: kind.into(),
                name: name.into(),
                team: team.into(),
                deleting: name == "going",
                moved: name == "moved",
                former_team_names: Vec::from_iter((team == "pay").then(|| "cash".to_owned())),
                ..v1::Resource::default()
            })
        });
        let text = format!(
            "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: {{ team: {team}, url: /srv/web.git }}\n"
        );
        let wanted = oast_model::resource::parse_resources("f", &text)
            .value
            .unwrap();
        let shown = [v1::ApplyResourceResponse {
            kind: "Repository".into(),
            name: key.into(),
            created,
            ..v1::ApplyResourceResponse::default()
        }];
        let found =
            select_undeclared(&stored, scope, &wanted, &shown).map_err(|it| it.to_string())?;
        let found: Vec<String> = found
            .deleted
            .iter()
            .map(|it| format!("{} {}", it.kind, it.name))
            .collect();
        Ok(found.join(", "))
    }

    #[test]
    fn only_undeclared_resources_in_the_scope_are_selected() {
        let pay = PruneScope::Team("pay".into());
        assert_eq!(
            selected(&pay, "pay", "pay/web", false).unwrap(),
            "Fleet web"
        );
        assert_eq!(
            selected(&PruneScope::AllTeams, "pay", "pay/web", false).unwrap(),
            "Fleet web, Repository web, Team shop, Team ads"
        );
        let error = selected(&pay, "shop", "web", false).unwrap_err();
        assert!(error.contains("nothing for team `pay`"), "{error}");
    }

    #[test]
    fn the_scope_and_the_files_may_use_different_names_of_a_team() {
        for (scope, written) in [("pay", "cash"), ("cash", "pay")] {
            let found = selected(&PruneScope::Team(scope.into()), written, "pay/web", false);
            assert_eq!(found.unwrap(), "Fleet web");
        }
    }

    #[test]
    fn a_moved_resource_stays() {
        let sre = PruneScope::Team("sre".into());
        assert_eq!(selected(&sre, "sre", "sre/web", true).unwrap(), "");
    }

    #[test]
    fn a_resource_that_the_files_give_to_another_team_is_not_replaced() {
        let error = selected(&PruneScope::AllTeams, "ads", "ads/web", true).unwrap_err();
        assert!(error.contains("belongs to team `shop`"), "{error}");
        let ads = PruneScope::Team("ads".into());
        assert_eq!(selected(&ads, "ads", "ads/web", true).unwrap(), "");
    }
}

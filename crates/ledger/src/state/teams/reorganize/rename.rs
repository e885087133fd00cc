//! Gives a team another name in all of the live state. Its runs and rollouts continue.

use std::collections::BTreeSet;

use oast_model::names::TeamName;
use oast_model::pipeline::Pipeline;
use oast_model::shared::SharedValue;

use super::{ReorganizationPlan, not_found_error, refile_values};
use crate::state::obstacles::Obstacles;
use crate::state::teams::former_names::FormerName;
use crate::state::teams::metering;
use crate::state::{ApplyContext, CommandRejection, Ledger};

/// Maximum former names per team. A list of the team's history reads one index for each.
const FORMER_NAMES_MAX: usize = 16;

/// Checks a rename. Returns false if the team has that name already.
pub(super) fn check(
    ledger: &Ledger,
    team: &TeamName,
    to: &TeamName,
) -> Result<bool, CommandRejection> {
    if ledger.current_team(team) == to && ledger.teams.contains(to) {
        return Ok(false);
    }
    ledger.check_not_renamed(team.as_str())?;
    if !ledger.teams.contains(team) {
        return Err(not_found_error("team", team.as_str()));
    }
    let mut obstacles = Obstacles::default();
    if ledger.current_team(to) != team {
        check_new_name(ledger, to, &mut obstacles);
        if ledger.former_names_of(team).len() >= FORMER_NAMES_MAX {
            obstacles.add(format!(
                "a team can have at most {FORMER_NAMES_MAX} former names: choose one of them"
            ));
        }
    }
    let in_files = ledger.secrets_in_files().filter(|(of, ..)| *of == team);
    obstacles.add_all(
        "the value of secret",
        in_files.map(|(_, name, _)| name),
        "it is not imported yet; set it again, or see `oast doctor`",
    );
    obstacles.check(&format!("team `{team}` cannot be renamed to `{to}`"))?;
    Ok(true)
}

/// Whatever is filed under the name already would become the renamed team's.
fn check_new_name(ledger: &Ledger, name: &TeamName, obstacles: &mut Obstacles) {
    if ledger.teams.contains(name) {
        obstacles.add(format!("there is a team `{name}` already"));
    } else if let Some(holder) = ledger.renamed_to(name.as_str()) {
        obstacles.add(format!("`{name}` is a former name of team `{holder}`"));
    } else if ledger.deleted_teams.contains(name) || ledger.finished.contains(name) {
        obstacles.add(format!(
            "`{name}` was the name of a deleted team, whose history is still stored under that name"
        ));
    } else {
        let tokens = ledger.tokens.iter().map(|(_, token)| &token.principal);
        let tokens = tokens.filter(|who| who.team.as_ref() == Some(name));
        let fix = format!("it was made for a team `{name}`; `oast operator token revoke {{}}`");
        obstacles.add_all("token", tokens.map(|who| &who.name), &fix);
        let runs = ledger.runs.iter().filter(|(_, run)| run.team == *name);
        obstacles.add_all("open run", runs.map(|(id, _)| id), "`oast run cancel {}`");
    }
}

pub(super) fn plan(team: &TeamName, to: &TeamName) -> ReorganizationPlan {
    ReorganizationPlan {
        changes: vec![format!("team {team} becomes team {to}")],
        notes: vec![
            format!(
                "Pipelines, Fleets, Repositories, URLs and settings that name {team} keep working. Write `name: {to}` in the Team's resource file."
            ),
            format!("Metrics and exported records will name {to}: check your alerts and queries."),
        ],
    }
}

pub(super) fn apply(ledger: &mut Ledger, cx: &ApplyContext, from: &TeamName, to: &TeamName) {
    record_names(ledger, from, to);
    rename_objects(ledger, cx, from, to);
    rename_secrets(ledger, from, to);
    rename_work(ledger, from, to);
    rename_grants(ledger, from, to);
    ledger.rename_in_outbox(from, to);
    metering::rename_team_usage(ledger, from, to);
}

fn record_names(ledger: &mut Ledger, from: &TeamName, to: &TeamName) {
    let is_first = ledger.first_name_of(from) == from;
    let names = &mut ledger.former_names;
    names.remove(to);
    names.update_where(|name| name.team == *from, |name| name.team = to.clone());
    let team = to.clone();
    names.insert(from.clone(), FormerName { team, is_first });
    ledger.teams.rekey_where(
        |name| name == from,
        |name, record| {
            name.clone_from(to);
            record.spec.name.clone_from(to);
            record.revision += 1;
        },
    );
}

fn rename_objects(ledger: &mut Ledger, cx: &ApplyContext, from: &TeamName, to: &TeamName) {
    ledger.repositories.update_where(
        |record| record.spec.team == *from,
        |record| {
            record.spec.team.clone_from(to);
            record.revision += 1;
        },
    );
    ledger.fleets.update_where(
        |fleet| fleet.spec.team == *from,
        |fleet| {
            fleet.spec.team.clone_from(to);
            fleet.revision += 1;
            fleet.changed = cx.seq;
        },
    );
    let (is_old, rename) = (
        |team: &TeamName| team == from,
        |team: &mut TeamName| team.clone_from(to),
    );
    ledger.hosted.update_where(is_old, rename);
    ledger.image_claims.update_where(is_old, rename);
    let images = &mut ledger.images;
    images.update_where(|one| is_old(&one.team), |one| rename(&mut one.team));
    let versions = &mut ledger.versions;
    versions.update_where(|one| is_old(&one.team), |one| rename(&mut one.team));
}

fn rename_secrets(ledger: &mut Ledger, from: &TeamName, to: &TeamName) {
    refile_values(ledger, |id| id.scope.team() == from, to);
    let secrets = &mut ledger.secrets;
    secrets.rekey_where(|key| key.0 == *from, |key, _| key.0.clone_from(to));
    let deleted = &mut ledger.deleted_secrets;
    deleted.rekey_where(|key| key.0 == *from, |key, _| key.0.clone_from(to));
    let vaults = &mut ledger.vaults;
    vaults.rekey_where(|key| key.0 == *from, |key, _| key.0.clone_from(to));
}

fn rename_work(ledger: &mut Ledger, from: &TeamName, to: &TeamName) {
    ledger.crons.rekey_where(
        |key| key.0 == *from,
        |key, state| {
            key.0.clone_from(to);
            state.submit.team.clone_from(to);
        },
    );
    ledger.runs.update_where(
        |run| run.team == *from,
        |run| {
            run.team.clone_from(to);
            if let Some(pipeline) = &mut run.pipeline {
                let mut renamed = Pipeline::clone(pipeline);
                renamed.team.clone_from(to);
                *pipeline = SharedValue::new(renamed);
            }
        },
    );
    let rollouts = &mut ledger.rollouts;
    rollouts.update_where(|one| one.team == *from, |one| one.team.clone_from(to));
    let tasks = &mut ledger.tasks;
    tasks.update_where(|one| one.team == *from, |one| one.team.clone_from(to));
    // The index counts a lease for its task's team when the lease is touched.
    let is_renamed = |id| tasks.get(&id).is_some_and(|task| task.team == *to);
    let leases = &mut ledger.leases;
    leases.update_where(|lease| is_renamed(lease.task), |_| {});
}

fn rename_grants(ledger: &mut Ledger, from: &TeamName, to: &TeamName) {
    let rename = |teams: &mut BTreeSet<TeamName>| {
        teams.remove(from);
        teams.insert(to.clone());
    };
    let reserved = &mut ledger.reserved;
    reserved.update_where(|teams| teams.contains(from), rename);
    ledger.images.update_where(
        |image| image.audience.teams.contains(from),
        |image| rename(&mut image.audience.teams),
    );
    ledger.moved_objects.update_where(
        |moved| moved.left.contains(from),
        |moved| rename(&mut moved.left),
    );
    ledger.moved_objects.update_where(
        |moved| moved.disk_owner.as_ref() == Some(from),
        |moved| moved.disk_owner = Some(to.clone()),
    );
    ledger.tokens.update_where(
        |token| token.principal.team.as_ref() == Some(from),
        |token| token.principal.team = Some(to.clone()),
    );
}

//! Gives the selected objects to their new team.

use oast_model::names::{ImageName, TeamName};

use super::refile_values;
use super::selection::MoveSelection;
use crate::state::{ApplyContext, Ledger, NoticeTopic, ScopedKind, SecretScope, SecretVersionId};

pub(super) fn move_selection(ledger: &mut Ledger, cx: &ApplyContext, selection: &MoveSelection) {
    let (from, to) = (&selection.from, &selection.to);
    for key in &selection.images {
        move_image(ledger, key, to);
    }
    for key in &selection.fleets {
        let fleet = ledger.fleets.get_mut(key).expect("it was selected");
        fleet.spec.team.clone_from(to);
        fleet.revision += 1;
        fleet.changed = cx.seq;
    }
    move_repositories(ledger, selection);
    move_secrets(ledger, selection);
    // The new team is told what is wrong already.
    let topics = ledger.topics.keys().filter(|topic| match topic {
        NoticeTopic::Pause(key)
        | NoticeTopic::Rollback(key)
        | NoticeTopic::Revocation(key)
        | NoticeTopic::Health(key)
        | NoticeTopic::Job(key, _) => selection.fleets.contains(key),
        NoticeTopic::Branch(key) | NoticeTopic::Connection(key) => {
            selection.repositories.contains(key)
        }
        NoticeTopic::Approval(_) | NoticeTopic::Incident(..) => false,
    });
    for topic in topics.cloned().collect::<Vec<_>>() {
        ledger.topics.remove(&topic);
    }
    for (kind, key) in selection.objects() {
        ledger.record_move(kind, key, from, to);
    }
}

fn move_image(ledger: &mut Ledger, key: &ImageName, to: &TeamName) {
    // The team may have reserved another key for the name.
    let claims = ledger.image_claims.iter();
    let rivals = claims.filter(|(other, team)| *team == to && other.bare() == key.bare());
    for rival in rivals.map(|(other, _)| other.clone()).collect::<Vec<_>>() {
        ledger.image_claims.remove(&rival);
        ledger.forget_moves(ScopedKind::Image, rival.as_str());
    }
    let Some(image) = ledger.images.get_mut(key) else {
        ledger.image_claims.insert(key.clone(), to.clone());
        return;
    };
    image.team.clone_from(to);
    image.audience.teams.remove(to);
    ledger.versions.update_where(
        |record| record.version.image == *key,
        |record| record.team.clone_from(to),
    );
}

fn move_repositories(ledger: &mut Ledger, selection: &MoveSelection) {
    let to = &selection.to;
    if let Some(hosted) = &selection.hosted {
        // Without a record, a Repository of a third team that names it could count as its owner.
        ledger.hosted.insert(hosted.clone(), to.clone());
    }
    for key in &selection.repositories {
        let record = ledger.repositories.get_mut(key).expect("it was selected");
        record.spec.team.clone_from(to);
        record.revision += 1;
        // They repeat the reasons of the old team's runs.
        record.failed_pushes.clear();
        let own = ledger.crons.iter().filter(|(_, state)| state.is_of(key));
        let own: Vec<_> = own.map(|(schedule, _)| schedule.clone()).collect();
        ledger.crons.rekey_where(
            |schedule| own.contains(schedule),
            |schedule, state| {
                schedule.0.clone_from(to);
                state.submit.team.clone_from(to);
            },
        );
    }
}

fn move_secrets(ledger: &mut Ledger, selection: &MoveSelection) {
    let (from, to) = (&selection.from, &selection.to);
    let moves = |id: &SecretVersionId| match &id.scope {
        SecretScope::Team(team) => team == from && selection.secrets.contains(&id.name),
        SecretScope::Fleet(_, fleet) => selection.fleets.contains(fleet),
    };
    refile_values(ledger, moves, to);
    ledger.secrets.rekey_where(
        |(team, name)| team == from && selection.secrets.contains(name),
        |key, _| key.0.clone_from(to),
    );
    for name in &selection.secrets {
        ledger.deleted_secrets.remove(&(to.clone(), name.clone()));
    }
}

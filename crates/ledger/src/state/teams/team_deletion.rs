//! What prevents the deletion of a team, and what goes with it.

use oast_model::names::TeamName;

use crate::state::obstacles::Obstacles;
use crate::state::{CommandRejection, Ledger, ScopedKind};

/// Refuses the deletion of a team that still owns anything, and lists it all.
pub(crate) fn check_owns_nothing(ledger: &Ledger, team: &TeamName) -> Result<(), CommandRejection> {
    ledger.check_not_renamed(team.as_str())?;
    let mut obstacles = Obstacles::default();
    let runs = ledger.runs.iter().filter(|(_, run)| run.team == *team);
    let runs = runs.map(|(id, _)| id);
    obstacles.add_all("open run", runs, "`oast run cancel {}`");
    let or_move = |kind: &str, verb: &str| {
        format!("`oast resource {verb} {kind} {{}}`, or `oast resource move {kind} {{}} --to TEAM`")
    };
    let owned = |kind: ScopedKind, key: &str| ledger.owner_of(kind, key) == Some(team);
    let fleets = ledger.fleets.keys();
    let fleets = fleets.filter(|key| owned(ScopedKind::Fleet, key.as_str()));
    obstacles.add_all("fleet", fleets, &or_move("fleet", "delete"));
    let moved = ledger.moved_objects.keys();
    let with_disks = moved.filter(|(kind, key)| {
        *kind == ScopedKind::Fleet && ledger.owner_of_left_disks(key) == Some(team)
    });
    obstacles.add_all(
        "data disks of the deleted fleet",
        with_disks.map(|(_, key)| key),
        "delete them in Azure, then `oast resource release fleet {}`",
    );
    let repositories = ledger.repositories.keys();
    let repositories = repositories.filter(|key| owned(ScopedKind::Repository, key.as_str()));
    obstacles.add_all("repository", repositories, &or_move("repository", "delete"));
    // Deleting a Repository leaves its history, so that is an obstacle already.
    let hosted = ledger.hosted_owners().into_iter();
    let hosted = hosted.filter(|(_, owner)| owner == team);
    obstacles.add_all(
        "hosted repository",
        hosted.map(|(key, _)| key),
        "`oast resource release repository {}`, unless it moves with its repository",
    );
    let images = ledger.images.keys();
    let images = images.filter(|key| owned(ScopedKind::Image, key.as_str()));
    obstacles.add_all("image", images, &or_move("image", "release"));
    let removals = ledger.pending_removals();
    let removals = removals.filter(|pending| pending.task.team == *team);
    obstacles.add_all(
        "gallery copies of",
        removals.map(|pending| &pending.removal.version),
        "wait for their deletion, or `oast image delete {} --keep-copies`",
    );
    let secrets = ledger.secrets.keys().filter(|(of, _)| of == team);
    let fix = format!("`oast secret delete {{}} --team {team}`");
    obstacles.add_all("secret", secrets.map(|(_, name)| name), &fix);
    let workers = ledger.reserved.iter();
    let workers = workers.filter(|(_, teams)| teams.contains(team));
    obstacles.add_all(
        "reserved worker",
        workers.map(|(worker, _)| worker),
        "reassign it with `oast operator worker reserve {}`",
    );
    let tokens = ledger.tokens.iter().map(|(_, token)| &token.principal);
    let tokens = tokens.filter(|who| who.team.as_ref() == Some(team));
    let tokens = tokens.map(|who| &who.name);
    obstacles.add_all("token", tokens, "`oast operator token revoke {}`");
    obstacles.check(&format!("team `{team}` cannot be deleted while it has"))
}

/// Removes what the ledger still holds about a deleted team. Its former names become those of deleted
/// teams, so a team that takes one inherits nothing.
pub(crate) fn forget_team(ledger: &mut Ledger, team: &TeamName) {
    let secrets = ledger.deleted_secrets.keys().filter(|(of, _)| of == team);
    for key in secrets.cloned().collect::<Vec<_>>() {
        ledger.deleted_secrets.remove(&key);
    }
    let seq = ledger.seq();
    for name in ledger.former_names_of(team) {
        ledger.former_names.remove(&name);
        ledger.deleted_teams.insert(name, seq);
    }
    ledger.moved_objects.update_where(
        |moved| moved.left.contains(team),
        |moved| moved.left.retain(|left| left != team),
    );
    // The team's claims on images have gone.
    let moved = ledger.moved_objects.keys();
    let stale_keys = moved.filter(|(kind, key)| ledger.holder_of(*kind, key).is_none());
    for key in stale_keys.cloned().collect::<Vec<_>>() {
        ledger.moved_objects.remove(&key);
    }
}

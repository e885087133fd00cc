//! The commands of members that migrate the store, receive pushes, keep cleanup records and export.
//!
//! Two clients choose them from the newest state, so they race, and faults make them arrive late.

use oast_ledger::state::{
    CleanupWrite, Command, ExportChange, ExportProgress, HostedAction, HostedBlob, HostedChange,
    HostedRef, HostedRefUpdate, Ledger, PlacementChange, StoreIdentity, StorePlacement,
};
use oast_model::digest::Digest;
use oast_model::export::ExportTarget;
use oast_model::resource::Resource;

use super::repository;
use crate::checks::hosted::REPOSITORY;
use crate::plan::Plan;
use crate::recipe::name;
use crate::rng::Rng;

/// The commands that give a farm a folder and a hosted repository.
pub fn setup(plan: &Plan) -> [Command; 2] {
    let mut resource = repository(plan, 0, "main");
    if let Resource::Repository(spec) = &mut resource {
        (spec.name, spec.url) = (name(REPOSITORY), format!("farm:{REPOSITORY}"));
        (spec.pull_requests, spec.host, spec.statuses) = (false, None, None);
    }
    let identity = StoreIdentity {
        artifacts: "1f".to_owned(),
        git: "2f".to_owned(),
    };
    let apply = Command::ApplyResource {
        resource: Box::new(resource),
        expected: None,
    };
    [Command::RecordStore { identity }, apply]
}

/// The next command. `number` is unique.
pub fn command(rng: &mut Rng, plan: &Plan, ledger: &Ledger, number: u64) -> Command {
    // Now and then the sender is on the wrong side of the switch.
    let is_import = ledger.hosts_repositories() == rng.chance(50);
    match rng.below(12) {
        0 => export(rng, ledger),
        1 => Command::WriteCleanup(CleanupWrite {
            name: format!("record-{}", rng.below(3)),
            text: rng.chance(700).then(|| number.to_string()),
            is_import,
        }),
        2..9 if !ledger.hosts_repositories() => Command::PlaceStore(migrate(rng, plan, ledger)),
        _ => Command::ChangeHosted(Box::new(HostedChange {
            repository: REPOSITORY.to_owned(),
            is_import,
            action: change_repository(rng, ledger, number),
        })),
    }
}

fn migrate(rng: &mut Rng, plan: &Plan, ledger: &Ledger) -> PlacementChange {
    let StorePlacement::Migrating(open) = ledger.store_placement() else {
        let url = "https://sim.blob.example/oast".to_owned();
        return PlacementChange::Begin { url };
    };
    let (migration, phase) = (open.id, open.phase);
    let members: Vec<u64> = (1..=plan.members).collect();
    let behind = members.iter().find(|it| !open.confirmed.contains(it));
    match (rng.below(40), behind.copied()) {
        (0, _) => PlacementChange::Cancel,
        (1, _) => PlacementChange::Fail {
            migration,
            problem: "no access".to_owned(),
        },
        (8.., Some(member)) => PlacementChange::Confirm {
            migration,
            phase,
            member,
        },
        _ => PlacementChange::Advance {
            migration,
            from: phase,
            members,
        },
    }
}

fn change_repository(rng: &mut Rng, ledger: &Ledger, number: u64) -> HostedAction {
    if ledger.store_placement() == StorePlacement::Folder {
        return HostedAction::Discard;
    }
    let record = ledger.hosted_records().get(REPOSITORY);
    let open = record.and_then(|record| Some((record, *record.writes.keys().next()?)));
    let Some((record, write)) = open else {
        let owner = ledger.owner_of_hosted(REPOSITORY).cloned();
        let (write, team) = (number, owner.expect("its Repository is never deleted"));
        return HostedAction::Begin { write, team };
    };
    let pack = HostedBlob {
        blob: Digest::of(&number.to_be_bytes()),
        bytes: 1,
    };
    match rng.below(8) {
        0 => HostedAction::End { write },
        1 => HostedAction::Compact {
            write,
            replaced: record.packs.iter().take(3).map(|it| it.blob).collect(),
            pack,
        },
        _ => {
            let branch = format!("refs/heads/{}", rng.below(2));
            let current = ledger.hosted_refs(REPOSITORY, &branch).next();
            // Some pushers have not seen the branch.
            let seen = current.filter(|_| rng.chance(800));
            let update = HostedRefUpdate {
                old: seen.map(|(_, target)| target.object.clone()),
                new: rng.chance(900).then(|| HostedRef {
                    object: format!("{number:040x}"),
                    peeled: None,
                    pusher: None,
                }),
            };
            HostedAction::Push {
                write,
                pack: Some(pack),
                updates: [(branch, update)].into(),
            }
        }
    }
}

fn export(rng: &mut Rng, ledger: &Ledger) -> Command {
    let (target, changes) = (*rng.pick(&ExportTarget::ALL), ledger.seq());
    let change = match ledger.export(target) {
        None => ExportChange::Start {
            history: 0,
            changes,
        },
        Some(_) if rng.chance(150) => ExportChange::Forget,
        Some(state) => ExportChange::Advance {
            started: state.started,
            progress: ExportProgress {
                changes,
                ..state.progress
            },
        },
    };
    Command::ChangeExport { target, change }
}

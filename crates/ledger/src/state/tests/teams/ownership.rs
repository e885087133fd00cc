//! Names and worker identities stay with their owner.

use oast_model::resource::ResourceKind;

use super::boundary::{apply, forbids, of, repository, two_teams};
use crate::state::tests::runs::revoked::{STEPS, admin, layer};
use crate::state::tests::workers::sites;
use crate::state::tests::*;

type Answer = Result<CommandReply, CommandRejection>;

fn as_farm_admin(world: &mut World, command: Command) -> Answer {
    world.ask(admin(TeamRole::Admin, None), None, command)
}

fn delete(kind: ResourceKind, name: &str) -> Command {
    let name = name.to_owned();
    Command::DeleteResource { kind, name }
}

fn release(kind: RetainedKind, name: &str) -> Command {
    let name = name.to_owned();
    Command::ReleaseName {
        kind,
        name,
        keep_copies: false,
    }
}

pub(crate) fn reserve(world: &mut World, worker: &str, team: &str) {
    let (worker, teams) = (name(worker), [name(team)].into());
    as_farm_admin(world, Command::ReserveWorker { worker, teams }).expect("reserved");
}

fn refusal(answer: Answer) -> String {
    answer.expect_err("a refusal").to_string()
}

#[test]
fn a_hosted_repository_stays_with_its_team_until_a_farm_administrator_releases_it() {
    for is_deleted in [true, false] {
        let mut world = two_teams();
        let named = |called, team, url| Resource::Repository(repository(called, team, url));
        let own = named("site", "ads", "farm:site");
        apply(&mut world, of("ads"), own.clone()).expect("a free name");
        let free = || release(RetainedKind::Repository, "site");
        assert!(refusal(as_farm_admin(&mut world, free())).contains("still refers to"));
        if is_deleted {
            let gone = world.ask(of("ads"), None, delete(ResourceKind::Repository, "site"));
            gone.expect("deleted");
        } else {
            apply(&mut world, of("ads"), named("site", "ads", "farm:other")).expect("moved");
        }
        let foreign = named("mine", "payments", "farm:site");
        assert!(forbids(&apply(&mut world, of("payments"), foreign.clone())));

        apply(&mut world, of("ads"), own).expect("the owner may return");
        as_farm_admin(&mut world, delete(ResourceKind::Repository, "site")).expect("deleted");
        let kept = refusal(as_farm_admin(&mut world, delete(ResourceKind::Team, "ads")));
        assert!(kept.contains("oast resource release repository"), "{kept}");
        let denied = world.ask(of("ads"), None, free());
        assert!(matches!(denied, Err(CommandRejection::Denied(_))));
        as_farm_admin(&mut world, free()).expect("released");
        apply(&mut world, of("payments"), foreign).expect("a free name again");
    }
}

#[test]
fn a_new_team_does_not_inherit_the_images_of_a_deleted_one() {
    let mut world = two_teams();
    let base = layer("base", None, "1");
    world.publish(STEPS, &[&base], &[&base]);
    world.team = name("ads");
    let of_ads = STEPS
        .replace("team: payments", "team: ads")
        .replace("image: web", "image: banner");
    world.publish(&of_ads, &[&base], &[&base]);
    let kept = refusal(as_farm_admin(&mut world, delete(ResourceKind::Team, "ads")));
    assert!(
        kept.contains("oast resource release image banner"),
        "{kept}"
    );
    let used = as_farm_admin(&mut world, release(RetainedKind::Image, "web"));
    assert!(refusal(used).contains("still has fleets"));
    as_farm_admin(&mut world, release(RetainedKind::Image, "banner")).expect("released");
    let left: Vec<_> = world.ledger.versions().keys().cloned().collect();
    assert_eq!(left, [name("web:1")]);
    assert!(world.ledger.indexes_are_consistent());
    as_farm_admin(&mut world, delete(ResourceKind::Team, "ads")).expect("nothing is left");
}

/// Whether a machine of the fleet `build` may join under this name.
fn joins(world: &mut World, worker: &str) -> bool {
    let hash = world.ledger.seq().to_string();
    world.farm(Command::CreateJoinToken {
        hash: hash.clone(),
        worker: None,
        ttl_ms: 60_000,
        fleet: Some(name("build")),
    });
    let join = Command::JoinWorker(JoinWorker {
        token: hash,
        worker: name(worker),
        request_id: "r".into(),
        key: Digest::of(b"key"),
        chain: vec![vec![1]],
    });
    world.ask(Principal::farm(), None, join).is_ok()
}

#[test]
fn a_machine_of_a_worker_fleet_cannot_take_another_workers_name() {
    let mut world = two_teams();
    reserve(&mut world, "planned", "ads");
    for taken in ["w1", "planned", "web-prod--a-0"] {
        assert!(!joins(&mut world, taken), "{taken}");
    }
    assert!(joins(&mut world, "custom"), "an unused name");
    assert!(!joins(&mut world, "custom"), "it has joined");
    for _ in 0..2 {
        assert!(joins(&mut world, "build--a-0"), "also after a reimage");
    }
}

#[test]
fn a_machine_of_a_worker_fleet_cannot_take_a_name_that_a_placement_lists() {
    let mut world = two_teams();
    world.farm(Command::RaiseVersion { to: VERSION });
    let keys = "placement: { workers: [vault, build, build--a-1] }";
    sites::declare_team(&mut world, keys);
    for listed in ["vault", "vault--a-0"] {
        assert!(!joins(&mut world, listed), "{listed}");
    }
    for own in ["build--a-0", "build--a-1"] {
        assert!(joins(&mut world, own), "{own}");
    }
}

#[test]
fn the_reservation_of_a_worker_fleet_covers_every_machine_of_it() {
    let mut world = two_teams();
    reserve(&mut world, "build", "ads");
    reserve(&mut world, "build--a-1", "payments");
    assert!(!joins(&mut world, "custom"), "it would work for all teams");
    assert!(!joins(&mut world, "build--a-1"), "it is another team's");
    assert!(joins(&mut world, "build--a-0"));
    let worker: WorkerName = name("build--a-0");
    world.farm(Command::BeginIncarnation {
        worker: worker.clone(),
        incarnation: 1,
    });
    let run = world.push("c1");
    let grant = Command::GrantLease {
        task: world.ledger.runs().get(&run).expect("open").tasks[0],
        worker,
        incarnation: 1,
    };
    assert!(forbids(&world.ask(Principal::farm(), None, grant)));
    assert!(world.ledger.works_for("build--a-0", &name("ads")));
    assert!(world.ledger.works_for("builder", &name("payments")));
}

#[test]
fn the_pusher_counts_as_a_maker_of_a_version_whatever_the_commit_claims() {
    let mut world = World::of_version(3);
    world.author = Some("Other <other@example.com>".into());
    world.farm(Command::ObserveRefs {
        repository: name("web"),
        refs: [("main".to_owned(), "c1".to_owned())].into(),
        looked: RefLookup {
            pushers: [("main".to_owned(), "eve".to_owned())].into(),
            ..RefLookup::default()
        },
        trace: None,
    });
    let again = Command::SubmitRun(SubmitRun {
        repository: Some(name("web")),
        origin: RunOrigin::Git {
            url: "http://127.0.0.1/git/web.git".into(),
            branch: "main".into(),
            commit: "c1".into(),
            before: None,
            credentials: None,
            reference: Default::default(),
        },
        ..submission(b"tree")
    });
    while world.work() {}
    world.farm(again);
    while world.work() {}
    let versions = world.ledger.versions().iter();
    let by_eve: Vec<bool> = versions
        .map(|(_, version)| version.is_by(&world.ledger, "eve"))
        .collect();
    assert_eq!(by_eve, [true, true]);
}

#[test]
fn a_shell_grant_belongs_to_one_worker_and_expires() {
    let mut world = two_teams();
    let run = world.push("c1");
    let grant = |worker| Command::GrantShell {
        worker: name(worker),
        run,
        scope: None,
    };
    let denied = as_farm_admin(&mut world, grant("w1"));
    assert!(matches!(denied, Err(CommandRejection::Denied(_))));
    world.farm(grant("w1"));
    let shells = |world: &World, worker| world.ledger.shells_of(worker, world.now).count();
    assert_eq!((shells(&world, "w1"), shells(&world, "w2")), (1, 0));
    world.now += Duration::from_secs(10 * 60 * 60);
    assert_eq!(shells(&world, "w1"), 0);
    world.farm(grant("w2"));
    assert_eq!(world.ledger.shells.len(), 1, "expired grants are deleted");
}

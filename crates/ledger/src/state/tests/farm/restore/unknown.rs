//! Fleets and executions from after the backup.

use oast_model::fleet::{ProviderInventory, UnknownFleet};
use oast_model::ids::ExecutionId;
use oast_model::resource::{FleetSpec, ProviderKind, TeamSpec};
use oast_model::task::CommandStage;

use super::*;

fn answer(result: Result<ProviderInventory, String>) -> [InventoryAnswer; 1] {
    [InventoryAnswer {
        worker: name("w1"),
        provider: ProviderKind::Local,
        result,
    }]
}

fn decide_with(world: &mut World, answers: &[InventoryAnswer], enforces: bool) -> CommandReply {
    let mut decision = decision(None, enforces);
    decision.matching.insert(name("web-prod"), SetSizes::new());
    decision.lost = world.ledger.lost_resources(answers);
    act(world, "ann", Command::DecideRestore(decision)).expect("ann may")
}

fn restored() -> World {
    let mut world = running(4);
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    world
}

/// The fleet `blog` runs the oldest version.
fn listing_of_blog(world: &World) -> [InventoryAnswer; 1] {
    let fleet = UnknownFleet {
        provider: ProviderKind::Local,
        team: name("payments"),
        instances: 2,
        versions: [world.version(1)].into(),
        domains: vec!["blog.example".to_owned()],
    };
    let inventory = ProviderInventory {
        unknown: [(name("blog"), fleet)].into(),
        ..ProviderInventory::default()
    };
    answer(Ok(inventory))
}

fn with_unknown_fleet(enforces: bool) -> World {
    let mut world = restored();
    let answers = listing_of_blog(&world);
    decide_with(&mut world, &answers, enforces);
    world
}

fn declare_fleet(world: &mut World, fleet: &str) -> Result<Option<FleetRestore>, CommandRejection> {
    let spec = FleetSpec {
        name: name(fleet),
        listen: None,
        domains: vec!["blog.example".to_owned()],
        ..prod(world).spec.clone()
    };
    let (resource, expected) = (Box::new(Resource::Fleet(spec)), None);
    act(world, "ann", Command::ApplyResource { resource, expected })?;
    Ok(world.ledger.fleets().get(fleet).expect("declared").restore)
}

#[test]
fn an_unknown_fleet_holds_its_name_domain_and_images_until_it_is_declared() {
    for enforces in [false, true] {
        let mut world = with_unknown_fleet(enforces);
        let ledger = &world.ledger;
        assert!(
            ledger
                .collection_obstacle()
                .is_some_and(|why| why.contains("`blog`"))
        );
        let kept = ledger.kept_versions(&name("payments"), &RunningVersions::default(), None);
        assert_eq!(kept[&world.version(1)], KeepReason::Running(name("blog")));
        assert_eq!(
            ledger.key_for(ScopedKind::Fleet, &name("search"), "blog"),
            "search/blog"
        );
        let refusal = declare_fleet(&mut world, "other").expect_err("the domain is taken");
        assert!(refusal.to_string().contains("fleet `blog` has the domain"));
        let state = declare_fleet(&mut world, "blog");
        assert!(
            matches!(state, Ok(Some(FleetRestore::Kept { .. }))),
            "{state:?}"
        );
        assert!(world.ledger.farm().unknown_fleets.is_empty());
    }
}

#[test]
fn an_unknown_fleet_is_forgotten_by_a_decision_only_if_it_is_gone() {
    for (answers, enforces, stays) in [
        (&[][..], false, true),
        (&answer(Err("down".to_owned())), false, true),
        (&answer(Ok(ProviderInventory::default())), false, false),
        (&[], true, true),
    ] {
        let mut world = with_unknown_fleet(false);
        let is_listed = answers.iter().any(|one| one.result.is_ok());
        assert_eq!(world.ledger.listing_problems(answers).is_empty(), is_listed);
        let reply = decide_with(&mut world, answers, enforces);
        assert_eq!(reply == CommandReply::Unchanged, stays, "{answers:?}");
        assert_eq!(world.ledger.collection_obstacle().is_some(), stays);
    }
}

#[test]
fn an_administrator_releases_an_unknown_fleet_by_name() {
    for fleet in ["blog", "payments/blog"] {
        let mut world = with_unknown_fleet(false);
        let release = Command::ReleaseName {
            kind: RetainedKind::Fleet,
            name: fleet.to_owned(),
            keep_copies: false,
        };
        assert_eq!(act(&mut world, "ann", release), Ok(CommandReply::Done));
        assert_eq!(world.ledger.collection_obstacle(), None);
        assert_eq!(declare_fleet(&mut world, "other"), Ok(None));
    }
}

#[test]
fn the_hold_ends_only_after_a_listing_for_each_team_with_a_fleet() {
    let check = |world: &World, answers: &[InventoryAnswer]| {
        let problems = world.ledger.listing_problems(answers);
        world
            .ledger
            .check_inventory(&problems)
            .map_err(|refusal| refusal.to_string())
    };
    let (mut world, listed) = (restored(), answer(Ok(ProviderInventory::default())));
    assert_eq!(check(&world, &listed), Ok(()));
    let mut of_azure = listed.clone();
    of_azure[0].provider = ProviderKind::Azure;
    let resource = Box::new(Resource::Team(TeamSpec::new(name("search"))));
    world.farm(Command::ApplyResource {
        resource,
        expected: None,
    });
    teams::ownership::reserve(&mut world, "w2", "search");
    let mut of_another_team = listed;
    of_another_team[0].worker = name("w2");
    for (answers, cause) in [
        (&[][..], "no worker with a provider"),
        (&answer(Err("down".to_owned())), "provider local: down"),
        (&of_azure, "provider local is connected:"),
        (&of_another_team, "for team payments"),
    ] {
        let refusal = check(&world, answers).expect_err(cause);
        assert!(refusal.contains(cause), "{refusal}");
    }
    decide(&mut world, None, false);
    assert_eq!(check(&world, &[]), Ok(()));
}

#[test]
fn a_held_farm_waits_for_each_worker_that_was_not_removed() {
    let mut world = running(4);
    for worker in ["w2", "w3"].map(name) {
        world.farm(Command::BeginIncarnation {
            worker,
            incarnation: 1,
        });
    }
    let backup = back_up(&mut world);
    restore(&mut world, &backup);
    let absent = |world: &World| world.ledger.absent_workers(&[name("w1")].into());
    assert_eq!(absent(&world).len(), 2);
    let (worker, reason) = (name("w2"), Some("sold".to_owned()));
    act(&mut world, "ann", Command::RemoveWorker { worker, reason }).expect("ann may");
    let refusal = world
        .ledger
        .check_inventory(&absent(&world))
        .expect_err("w3 is absent");
    assert!(
        refusal.to_string().contains("worker w3 is not connected"),
        "{refusal}"
    );
    decide(&mut world, None, false);
    assert!(absent(&world).is_empty());
}

#[test]
fn a_fleet_that_was_declared_before_it_was_listed_is_kept() {
    for (named, is_kept) in [
        (None, true),
        (Some("blog"), true),
        (Some("web-prod"), false),
    ] {
        let mut world = restored();
        decide_with(&mut world, &[], false);
        assert_eq!(declare_fleet(&mut world, "blog"), Ok(None));
        let mut decision = decision(None, false);
        decision.fleet = named.map(name);
        decision.lost = world.ledger.lost_resources(&listing_of_blog(&world));
        act(&mut world, "ann", Command::DecideRestore(decision)).expect("ann may");
        let state = world.ledger.fleets().get("blog").expect("declared").restore;
        assert_eq!(matches!(state, Some(FleetRestore::Kept { .. })), is_kept);
        assert!(world.ledger.farm().unknown_fleets.is_empty());
        assert_eq!(world.ledger.collection_obstacle().is_some(), is_kept);
    }
}

#[test]
fn a_missed_fleet_whose_name_another_team_has_declared_is_reported() {
    let mut world = restored();
    decide_with(&mut world, &[], false);
    assert_eq!(declare_fleet(&mut world, "blog"), Ok(None));
    let mut answers = listing_of_blog(&world);
    assert!(world.ledger.listing_problems(&answers).is_empty());
    let listed = &mut answers[0].result.as_mut().expect("listed").unknown;
    listed.get_mut("blog").expect("listed").team = name("search");
    let problems = world.ledger.listing_problems(&answers).concat();
    assert!(
        problems.contains("blog runs for team search, but team payments"),
        "{problems}"
    );
}

#[test]
fn no_fleet_is_created_before_the_lost_ones_are_known() {
    let mut world = restored();
    let refusal = declare_fleet(&mut world, "blog").expect_err("the name may be taken");
    assert!(refusal.to_string().contains("oast operator reconcile"));
    decide(&mut world, None, false);
    assert_eq!(declare_fleet(&mut world, "blog"), Ok(None));
}

#[test]
fn the_decision_deletes_the_instance_of_a_lost_execution_and_of_no_other() {
    let mut world = restored();
    let last = world.ledger.farm().eras[0].last;
    let lost = ExecutionId(Seq::from_u64(last.as_u64() + 5));
    let ids = [ExecutionId(last), lost, ExecutionId(world.ledger.seq())];
    let answers = answer(Ok(ProviderInventory {
        executions: [(name("web-prod"), ids.into())].into(),
        ..ProviderInventory::default()
    }));
    decide_with(&mut world, &answers, false);
    assert_eq!(
        decide_with(&mut world, &answers, false),
        CommandReply::Unchanged
    );
    assert!(
        world
            .ledger
            .tasks()
            .keys()
            .eq([&CommandStage::Remove.task(lost)])
    );
    assert!(prod(&world).has_tasks() && prod(&world).job_obstacle("migrate").is_some());
    world.settle();
    assert!(world.ledger.tasks().is_empty() && !prod(&world).has_tasks());
}

fn end_hold(world: &mut World, answers: &[InventoryAnswer]) {
    let mut decision = decision(None, false);
    decision.matching.insert(name("web-prod"), SetSizes::new());
    decision.lost = world.ledger.lost_resources(answers);
    decision.unlisted = world.ledger.missing_listings(answers);
    act(world, "ann", Command::DecideRestore(decision)).expect("ann may");
}

#[test]
fn a_provider_that_the_decision_left_out_gets_no_fleet_or_domain_until_it_is_listed() {
    let failed = answer(Err("down".to_owned()));
    for answers in [&[][..], &failed] {
        let mut world = restored();
        assert_eq!(world.ledger.late_decision(&listing_of_blog(&world)), None);
        end_hold(&mut world, answers);
        for fleet in ["blog", "web-prod"] {
            let refusal = declare_fleet(&mut world, fleet).expect_err("it may be taken");
            assert!(refusal.to_string().contains("local has not been listed"));
        }
        assert_eq!(world.ledger.check_lost_names(&prod(&world).spec), Ok(()));
        assert_eq!(world.ledger.late_decision(&failed), None);
        assert!(
            world
                .ledger
                .awaits_listing(&name("w1"), ProviderKind::Local)
        );

        let listed = listing_of_blog(&world);
        let late = world.ledger.late_decision(&listed).expect("it is news");
        world.farm(Command::DecideRestore(late));
        assert!(
            !world
                .ledger
                .awaits_listing(&name("w1"), ProviderKind::Local)
        );
        assert_eq!(world.ledger.late_decision(&listed), None);
        let obstacle = world.ledger.collection_obstacle();
        assert!(obstacle.is_some_and(|why| why.contains("`blog`")));
        let state = declare_fleet(&mut world, "blog");
        assert!(matches!(state, Ok(Some(FleetRestore::Kept { .. }))));
    }
}

#[test]
fn a_provider_whose_workers_joined_after_the_backup_is_awaited_too() {
    let (mut world, listed) = (restored(), answer(Ok(ProviderInventory::default())));
    assert!(world.ledger.listing_problems(&listed).is_empty());
    end_hold(&mut world, &listed);
    let mut moved = prod(&world).spec.clone();
    moved.provider = ProviderKind::Azure;
    assert!(world.ledger.check_lost_names(&moved).is_err());
    assert!(
        world
            .ledger
            .awaits_listing(&name("w9"), ProviderKind::Azure)
    );
    assert_eq!(declare_fleet(&mut world, "blog"), Ok(None));
}

#[test]
fn another_teams_worker_reserves_what_it_sees_but_replaces_no_teams_own_listing() {
    let mut world = restored();
    let resource = Box::new(Resource::Team(TeamSpec::new(name("search"))));
    world.farm(Command::ApplyResource {
        resource,
        expected: None,
    });
    teams::ownership::reserve(&mut world, "w2", "search");
    let mut answers = listing_of_blog(&world);
    answers[0].worker = name("w2");
    end_hold(&mut world, &answers);
    let ledger = &world.ledger;
    assert_eq!(
        ledger.key_for(ScopedKind::Fleet, &name("search"), "blog"),
        "search/blog"
    );
    assert!(!ledger.awaits_listing(&name("w2"), ProviderKind::Local));
    assert!(ledger.awaits_listing(&name("w1"), ProviderKind::Local));

    let listed = &mut answers[0].result.as_mut().expect("listed").unknown;
    listed.get_mut("blog").expect("listed").team = name("search");
    assert_eq!(
        ledger.lost_resources(&answers).unknown["blog"].team,
        name::<TeamName>("payments")
    );
    assert!(declare_fleet(&mut world, "blog").is_err());
}

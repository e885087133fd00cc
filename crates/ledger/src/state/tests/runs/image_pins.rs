//! A run keeps the digests of its registry images through attempts and retries.

use oast_model::feature::{Feature, UsesFeatures as _};
use oast_model::pipeline::ImagePins;

use super::revoked::{layer, text_pipeline};
use crate::state::tests::*;

const PIPELINE: &str = "apiVersion: oast/v1
name: web
team: payments
bake:
  registries: { hub.test: { secret: hub }, unused.test: { secret: other } }
  stages:
    build: { from: { registry: \"hub.test/tool:1\" }, steps: [{ run: make }] }
  from: debian-12
publish: { image: web, channel: candidate }
";

fn pins(reference: &str, digit: &str) -> ImagePins {
    ImagePins::from([(reference.to_owned(), format!("sha256:{}", digit.repeat(64)))])
}

fn assigned_pins(world: &World, token: LeaseToken) -> ImagePins {
    match world
        .ledger
        .assignment(token)
        .map(|assignment| assignment.work)
    {
        Some(WorkOrder::Bake { pins, .. }) => pins,
        other => panic!("no bake: {other:?}"),
    }
}

#[test]
fn the_first_digest_of_a_tag_stays_for_later_attempts_and_retries() {
    let mut world = World::of_version(4);
    let (run, first) = world.bake(PIPELINE);
    let pinned = pins("hub.test/tool:1", "a");
    let report = |pins: &ImagePins| TaskReport::ImagesResolved(pins.clone());
    for _ in 0..2 {
        assert_eq!(world.worker(first, report(&pinned)), Ok(CommandReply::Done));
    }
    let released = TaskReport::Finished(AttemptOutcome::Released);
    world.worker(first, released).expect("a live lease");
    assert!(world.worker(first, report(&pinned)).is_err());

    world.now += Duration::from_secs(600);
    let second = world.lease(run);
    for wrong in [
        pins("hub.test/tool:1", "b"),
        pins("hub.test/other:1", "a"),
        pins("hub.test/tool:1", "?"),
    ] {
        assert!(world.worker(second, report(&wrong)).is_err(), "{wrong:?}");
    }
    assert_eq!(assigned_pins(&world, second), pinned);

    world.steps(second, &[&layer("tool", None, "1")]);
    let mut record = world.ledger.run_record(run).expect("open");
    record.run.ending = Some(oast_model::task::EndStatus::Failed);
    let failed = AttemptOutcome::Failed {
        reason: "make failed".into(),
        details: Vec::new(),
        no_file: false,
        commit: None,
    };
    world
        .worker(second, TaskReport::Finished(failed))
        .expect("a live lease");
    let retry = RetryRun::of(&record, None).expect("an ended run");
    let CommandReply::Run(again) = world.farm(Command::RetryRun(Box::new(retry))) else {
        panic!("no run")
    };
    let token = world.lease(again);
    assert_eq!(assigned_pins(&world, token), pinned);
}

#[test]
fn a_bake_names_only_the_logins_that_it_uses_and_needs_the_feature() {
    let mut world = World::of_version(4);
    let (_, token) = world.bake(PIPELINE);
    let work = world.ledger.assignment(token).expect("a live lease").work;
    assert_eq!(work.named_secrets(), [name::<SecretName>("hub")]);
    let features = text_pipeline(PIPELINE).features();
    assert!(features.contains(Feature::RegistryImages));
}

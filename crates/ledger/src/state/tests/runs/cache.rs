//! Which layers a lease can add to the cache, and which it can reuse.

use oast_model::artifact::ArtifactRef;

use super::revoked::{STEPS, layer};
use crate::state::tests::teams::boundary::two_teams;
use crate::state::tests::teams::ownership::reserve;
use crate::state::tests::*;

/// Leases to `w1` the bake of a commit of this team.
pub(crate) fn bake_commit(world: &mut World, team: &str, text: &str) -> LeaseToken {
    let submit = SubmitRun {
        team: name(team),
        origin: RunOrigin::Git {
            url: "https://example.com/web.git".into(),
            branch: "main".into(),
            commit: "c1".into(),
            before: None,
            credentials: None,
            reference: Default::default(),
        },
        ..submission(b"tree")
    };
    let CommandReply::Run(run) = world.farm(Command::SubmitRun(submit)) else {
        panic!("a run begins");
    };
    world.read_pipeline(run, &text.replace("payments", team))
}

/// A base and the layers of two steps.
pub(crate) fn chain() -> [CachedLayer; 3] {
    let base = layer("base", None, "1");
    let first = layer("first", Some(&base), "1");
    let second = layer("second", Some(&first), "1");
    [base, first, second]
}

/// Reports these layers for a commit of team `payments`.
fn build(world: &mut World, text: &str, layers: &[CachedLayer; 3]) {
    let token = bake_commit(world, "payments", text);
    world.steps(token, &layers.each_ref());
}

/// Which of the layers a lease finds by key. It may read exactly those.
fn finds(world: &World, token: LeaseToken, layers: &[CachedLayer; 3]) -> [bool; 3] {
    let view = world.ledger.cache_view(world.ledger.leases().get(&token));
    let readable = world.ledger.readable_artifacts(token);
    std::array::from_fn(|step| {
        let layer = &layers[step];
        let found = view.get(step, &layer.key);
        let is_found = found.is_some_and(|found| found.manifest == layer.manifest);
        let is_readable = readable.contains(&ArtifactRef::Layer(layer.manifest));
        assert_eq!(is_readable, is_found, "{}", layer.title);
        is_found
    })
}

pub(crate) fn reuses(
    world: &mut World,
    team: &str,
    text: &str,
    layers: &[CachedLayer; 3],
) -> [bool; 3] {
    let token = bake_commit(world, team, text);
    finds(world, token, layers)
}

#[test]
fn teams_share_the_layers_of_equal_steps_whatever_their_titles_and_timeouts() {
    let (mut world, layers) = (two_teams(), chain());
    build(&mut world, STEPS, &layers);
    let step = "name: other\n      run: { command: first, timeout: 7m, retries: 2 }";
    let retitled = STEPS.replace("run: first", step);
    assert_eq!(reuses(&mut world, "ads", &retitled, &layers), [true; 3]);
}

#[test]
fn a_worker_cannot_supply_the_layer_of_a_step_that_it_was_not_assigned() {
    for (from, to, expected) in [
        ("debian-12", "debian-13", [false; 3]),
        ("run: first", "run: other", [true, false, false]),
        (
            "  steps:",
            "  env: { A: b }\n  steps:",
            [true, false, false],
        ),
        ("run: second", "run: other", [true, true, false]),
    ] {
        let (mut world, planted) = (two_teams(), chain());
        build(&mut world, &STEPS.replace(from, to), &planted);
        assert_eq!(reuses(&mut world, "ads", STEPS, &planted), expected, "{to}");

        // The planted layers do not keep the real ones out of the cache.
        let mut real = planted.clone();
        for place in (0..3_usize).filter(|place| !expected[*place]) {
            let below = place.checked_sub(1).map(|below| real[below].clone());
            real[place] = layer(&planted[place].title, below.as_ref(), "2");
        }
        build(&mut world, STEPS, &real);
        assert_eq!(reuses(&mut world, "ads", STEPS, &real), [true; 3], "{to}");
    }
}

#[test]
fn a_key_reported_for_the_base_is_not_found_for_a_later_step() {
    let mut world = two_teams();
    let planted = layer("second", None, "planted");
    let token = bake_commit(
        &mut world,
        "ads",
        &STEPS.replace("run: first", "run: other"),
    );
    world.steps(token, &[&planted]);
    let token = bake_commit(&mut world, "payments", STEPS);
    let view = world.ledger.cache_view(world.ledger.leases().get(&token));
    let found = [0, 1, 2].map(|step| view.get(step, &planted.key).is_some());
    assert_eq!(found, [true, false, false]);
}

#[test]
fn an_upload_supplies_only_its_base_to_watched_branches() {
    let (mut world, layers) = (two_teams(), chain());
    let (_, token) = world.bake(STEPS);
    world.steps(token, &layers.each_ref());
    let (_, upload) = world.bake(STEPS);
    assert_eq!(finds(&world, upload, &layers), [true; 3]);
    let found = reuses(&mut world, "payments", STEPS, &layers);
    assert_eq!(found, [true, false, false]);
}

#[test]
fn another_team_cannot_look_up_a_layer_that_holds_a_teams_data() {
    for private in [
        "run: first\n      secrets: [ { name: npm, env: TOKEN } ]",
        "run: { command: first, caches: [/root/.cache] }",
        "run: { script: build.sh }",
        "copy: { from: site, to: /srv/site }",
    ] {
        let (mut world, layers) = (two_teams(), chain());
        let text = STEPS.replace("run: first", private);
        build(&mut world, &text, &layers);
        let mut found = |team| reuses(&mut world, team, &text, &layers);
        assert_eq!(found("payments"), [true; 3], "{private}");
        assert_eq!(found("ads"), [true, false, false], "{private}");
    }
}

/// It is often the team's own machine, which could report anything.
#[test]
fn what_a_reserved_worker_makes_is_taken_by_its_team_alone() {
    let (mut world, mut layers) = (two_teams(), chain());
    reserve(&mut world, "w1", "payments");
    layers[0].worker = name("somebody-else");
    build(&mut world, STEPS, &layers);
    assert_eq!(reuses(&mut world, "payments", STEPS, &layers), [true; 3]);
    reserve(&mut world, "w1", "ads");
    assert_eq!(reuses(&mut world, "ads", STEPS, &layers), [false; 3]);
}

#[test]
fn layers_from_before_version_3_stay_in_use_except_on_reserved_workers() {
    let (mut world, layers) = (World::of_version(2), chain());
    build(&mut world, STEPS, &layers);
    world.farm(Command::RaiseVersion { to: 3 });
    assert_eq!(reuses(&mut world, "payments", STEPS, &layers), [true; 3]);
    reserve(&mut world, "w1", "payments");
    assert_eq!(reuses(&mut world, "payments", STEPS, &layers), [false; 3]);
}

fn report_cached(world: &mut World, worker: &str, layer: CachedLayer) -> CachedLayer {
    let (run, token) = world.bake(STEPS);
    // `bake` leases to w1.
    let lease = world.ledger.leases.get_mut(&token).expect("live");
    lease.worker = name(worker);
    let report = Box::new(TaskReport::StepFinished {
        step: 0,
        layer,
        cached: true,
        took_ms: 0,
    });
    let command = Command::Report { token, report };
    let answer = world.ask(Principal::worker(worker), None, command);
    answer.expect("a live lease");
    let record = world.ledger.run_record(run).expect("open");
    let bake = record.tasks.last().expect("the bake");
    bake.finished_layers().next().expect("the base").clone()
}

#[test]
fn a_worker_cannot_choose_the_builder_of_a_layer_by_calling_it_cached() {
    let (mut world, layers) = (two_teams(), chain());
    build(&mut world, STEPS, &layers);
    let claimed = |layer| CachedLayer {
        worker: name("trusted"),
        ..layer
    };
    let reused = report_cached(&mut world, "w2", claimed(layers[0].clone()));
    assert_eq!(reused, layers[0], "the recorded builder");
    let forged = report_cached(&mut world, "w3", claimed(layer("base", None, "2")));
    assert_eq!(forged.worker.as_str(), "w3");
    let kept = reuses(&mut world, "payments", STEPS, &layers);
    assert_eq!(kept, [true; 3], "the key keeps its layer");
}

#[test]
fn a_layer_that_does_not_continue_its_bake_stays_out_of_the_cache() {
    let (mut world, mut layers) = (two_teams(), chain());
    layers[2] = layer("planted", Some(&layer("elsewhere", None, "1")), "1");
    build(&mut world, STEPS, &layers);
    let found = reuses(&mut world, "payments", STEPS, &layers);
    assert_eq!(found, [true, true, false]);
}

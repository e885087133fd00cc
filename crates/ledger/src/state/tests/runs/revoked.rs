//! Revoked layers, layers that were made twice, and layers that nobody uses.

use oast_model::pipeline::parse_pipeline;
use oast_model::shared::SharedValue;

use crate::state::tests::*;

pub(crate) const STEPS: &str = "apiVersion: oast/v1\nname: web\nteam: payments\ntriggers: [{ git: {} }]\nbake:\n  from: debian-12\n  steps:\n    - run: first\n    - run: second\npublish: { image: web, channel: candidate }\n";

const CHILD: &str = "apiVersion: oast/v1\nname: app\nteam: payments\ntriggers: [{ git: {} }]\nbake:\n  from: { image: web, channel: candidate }\n  steps:\n    - run: own\npublish: { image: app, channel: candidate }\n";

pub(crate) fn text_pipeline(text: &str) -> Pipeline {
    let checked = parse_pipeline("oast.yaml", text);
    checked.value.expect("a good pipeline")
}

/// The layer of a key that was made over another one. The same salt is the same content.
pub(crate) fn layer(key: &str, below: Option<&CachedLayer>, salt: &str) -> CachedLayer {
    CachedLayer {
        key: Digest::of(key.as_bytes()),
        parent: below.map(|below| below.key),
        below: below.map(|below| below.manifest),
        manifest: Digest::of(format!("{key} {salt}").as_bytes()),
        size: 1,
        title: key.into(),
        worker: name("w1"),
        made_at: Timestamp::from_millis(1),
    }
}

pub(crate) fn image(layers: &[&CachedLayer]) -> BakedImage {
    BakedImage {
        base: "debian-12".into(),
        containers: Default::default(),
        arch: Arch::Amd64,
        layers: layers.iter().map(|layer| layer.manifest).collect(),
        disk: Digest::of(b"disk"),
        disk_size: 1,
        disk_digest: Digest::of(b"raw"),
        packages: Digest::of(b"packages"),
        package_count: 1,
        bills: None,
        provenance: None,
        scans: Vec::new(),
        ancestry: None,
        kernel_args: Vec::new(),
        azure: None,
    }
}

impl World {
    pub(crate) fn of_version(version: u32) -> World {
        let mut world = World::new(1);
        for to in 1..=version {
            world.farm(Command::RaiseVersion { to });
        }
        world
    }

    pub(crate) fn submit(&mut self) -> RunId {
        let submission = SubmitRun {
            team: self.team.clone(),
            ..submission(b"tree")
        };
        match self.farm(Command::SubmitRun(submission)) {
            CommandReply::Run(run) => run,
            other => panic!("no run: {other:?}"),
        }
    }

    /// Leases the newest task of a run.
    pub(crate) fn lease(&mut self, run: RunId) -> LeaseToken {
        let task = *self
            .ledger
            .runs()
            .get(&run)
            .expect("open")
            .tasks
            .last()
            .expect("a task");
        let grant = Command::GrantLease {
            task,
            worker: name("w1"),
            incarnation: 1,
        };
        match self.farm(grant) {
            CommandReply::Lease(token) => token,
            other => panic!("no lease: {other:?}"),
        }
    }

    pub(crate) fn end_task(&mut self, token: LeaseToken, output: WorkOutput) {
        let outcome = AttemptOutcome::Succeeded(Box::new(output));
        self.worker(token, TaskReport::Finished(outcome))
            .expect("taken");
    }

    /// A run whose pipeline was read, and the lease of its bake.
    pub(crate) fn bake(&mut self, text: &str) -> (RunId, LeaseToken) {
        let run = self.submit();
        (run, self.read_pipeline(run, text))
    }

    /// Ends a run's source task and leases its bake.
    pub(crate) fn read_pipeline(&mut self, run: RunId, text: &str) -> LeaseToken {
        let token = self.lease(run);
        let source = SourceOutput {
            tree: Digest::of(b"tree"),
            pipeline: text_pipeline(text),
            subject: None,
            author: None,
            doubts: Vec::new(),
            ineffective: Vec::new(),
            history: None,
        };
        self.end_task(token, WorkOutput::Source(Box::new(source)));
        self.lease(run)
    }

    fn step(&mut self, token: LeaseToken, step: u16, layer: &CachedLayer) -> CommandReply {
        let done = TaskReport::StepFinished {
            step,
            layer: layer.clone(),
            cached: false,
            took_ms: 1,
        };
        self.worker(token, done).expect("a live lease")
    }

    pub(crate) fn steps(&mut self, token: LeaseToken, layers: &[&CachedLayer]) {
        for (step, layer) in (0..).zip(layers) {
            assert_eq!(self.step(token, step, layer), CommandReply::Done);
        }
    }

    /// Bakes and publishes.
    pub(crate) fn publish(
        &mut self,
        text: &str,
        layers: &[&CachedLayer],
        reported: &[&CachedLayer],
    ) -> RunId {
        let (run, token) = self.bake(text);
        self.steps(token, reported);
        self.end_task(token, WorkOutput::Baked(image(layers)));
        let token = self.lease(run);
        self.end_task(token, WorkOutput::Published);
        run
    }

    fn revoke(&mut self, named: Digest) -> Result<CommandReply, CommandRejection> {
        let command = Command::RevokeLayer {
            layer: named,
            reason: "it was poisoned".into(),
        };
        self.ask(admin(TeamRole::Admin, None), None, command)
    }

    fn farm_layer(&self, key: &str) -> Option<Digest> {
        let layer = self.ledger.layers().get(&Digest::of(key.as_bytes()));
        layer.map(|layer| layer.manifest)
    }
}

pub(crate) fn admin(role: TeamRole, team: Option<TeamName>) -> Principal {
    Principal::user("ann", role, team)
}

/// The layer itself, what was made over it in this run and in others, the versions, and a child
/// image of another pipeline.
#[test]
fn revoking_a_layer_revokes_the_layers_and_versions_built_on_it() {
    let mut world = World::of_version(2);
    let base = layer("base", None, "1");
    let first = layer("first", Some(&base), "1");
    let second = layer("second", Some(&first), "1");
    let own = layer("own", Some(&second), "1");
    world.publish(STEPS, &[&base, &first, &second], &[&base, &first, &second]);
    world.publish(CHILD, &[&base, &first, &second, &own], &[&second, &own]);
    let other = STEPS.replace("image: web", "image: other");
    world.publish(&other, &[&base], &[&base, &base, &base]);
    let (open, token) = world.bake(STEPS);
    world.steps(token, &[&base, &first]);

    for who in [
        admin(TeamRole::Operator, None),
        admin(TeamRole::Admin, Some(name("payments"))),
        Principal::worker("w1"),
    ] {
        let command = Command::RevokeLayer {
            layer: first.key,
            reason: "no".into(),
        };
        let refused = world.ask(who, None, command);
        assert!(
            matches!(refused, Err(CommandRejection::Denied(_))),
            "{refused:?}"
        );
    }
    let unknown = world.revoke(Digest::of(b"unknown"));
    assert!(
        matches!(unknown, Err(CommandRejection::NotFound { .. })),
        "{unknown:?}"
    );

    let versions: Vec<VersionRef> = vec![name("app:1"), name("web:1")];
    let revoked = CommandReply::Revoked {
        layers: 3,
        versions: versions.clone(),
        runs: vec![open],
    };
    assert_eq!(world.revoke(first.key), Ok(revoked));
    assert_eq!(world.ledger.revoked_in_use(), Vec::new());
    for (gone, is) in [
        (&base, false),
        (&first, true),
        (&second, true),
        (&own, true),
    ] {
        assert_eq!(
            world.ledger.revoked().contains(&gone.manifest),
            is,
            "{}",
            gone.title
        );
        assert_eq!(
            world.ledger.layers().contains(&gone.key),
            !is,
            "{}",
            gone.title
        );
    }
    for version in &versions {
        let record = world.ledger.versions().get(version).expect("kept");
        let revoked = record.revoked.as_ref().expect("marked");
        assert_eq!(
            (revoked.cause, revoked.by.as_str()),
            (first.manifest, "ann")
        );
    }
    let clean: VersionRef = name("other:1");
    assert!(
        world
            .ledger
            .versions()
            .get(&clean)
            .expect("there")
            .revoked
            .is_none()
    );
    // By its key or its address, once or again.
    for named in [first.key, first.manifest, own.manifest] {
        let again = world.revoke(named);
        let gone = matches!(again, Err(CommandRejection::NotFound { .. }));
        assert!(
            gone == (named == first.key) && (gone || again == Ok(CommandReply::Unchanged)),
            "{again:?}"
        );
    }

    // The open bake begins again above the base, with another content.
    assert!(
        world.ledger.leases().get(&token).is_none(),
        "it built on it"
    );
    let token = world.lease(open);
    let Some(WorkOrder::Bake { done, .. }) = world.ledger.assignment(token).map(|own| own.work)
    else {
        panic!("no bake")
    };
    assert_eq!(done, std::slice::from_ref(&base));
    let again = layer("first", Some(&base), "2");
    assert_eq!(world.step(token, 1, &again), CommandReply::Done);
    assert_eq!(world.farm_layer("first"), Some(again.manifest));

    // A run that uses the version as its base gets an error.
    let (_, token) = world.bake(CHILD);
    let Some(WorkOrder::Bake { images, .. }) = world.ledger.assignment(token).map(|own| own.work)
    else {
        panic!("no bake")
    };
    assert_eq!(images[0].revoked.as_deref(), Some("it was poisoned"));
}

/// It had the layer before, or made the very same again: nothing comes of it, and the next attempt
/// begins below.
#[test]
fn restoring_a_parent_leaves_no_child_with_a_revoked_layer_usable() {
    for version in [2, 3, 4, VERSION] {
        let mut world = World::of_version(version);
        let base = layer("base", None, "1");
        let own = layer("own", Some(&base), "1");
        world.publish(STEPS, &[&base], &[&base, &base, &base]);
        world.publish(CHILD, &[&base, &own], &[&base, &own]);
        let revoke = |reason: Option<&str>| Command::RevokeVersion {
            version: name("web:1"),
            reason: reason.map(str::to_owned),
        };
        world.farm(revoke(Some("it leaks")));
        world.revoke(own.key).expect("revoked");
        world.farm(revoke(None));
        let is_revoked = |world: &World, version: &str| {
            let record = world.ledger.versions().get(&name::<VersionRef>(version));
            record.expect("kept").revoked.is_some()
        };
        // The released rule below version 3 restores the child too, until the upgrade.
        assert_eq!(is_revoked(&world, "app:1"), version >= 3, "{version}");
        world.farm(Command::RaiseVersion { to: VERSION });
        assert!(is_revoked(&world, "app:1") && !is_revoked(&world, "web:1"));
    }
}

#[test]
fn a_revoked_layer_that_a_worker_reports_again_is_rejected() {
    let mut world = World::of_version(2);
    let base = layer("base", None, "1");
    let (run, token) = world.bake(STEPS);
    world.steps(token, &[&base]);
    world.revoke(base.manifest).expect("known");
    let mut tokens = Vec::new();
    while let Some(open) = world.ledger.runs().get(&run) {
        assert_eq!(open.phase(), RunPhase::Baking);
        world.now += Duration::from_secs(600);
        let token = world.lease(run);
        assert_eq!(world.step(token, 0, &base), CommandReply::Unchanged);
        assert!(world.ledger.leases().get(&token).is_none());
        assert!(world.step_refused(token, &base), "the lease is over");
        assert_eq!(world.ledger.revoked_in_use(), Vec::new());
        tokens.push(token);
    }
    assert!(
        (2..20).contains(&tokens.len()),
        "it is not tried forever: {tokens:?}"
    );
    assert_eq!(world.farm_layer("base"), None);

    let (_, token) = world.bake(STEPS);
    let other = layer("base", None, "2");
    assert_eq!(world.step(token, 0, &other), CommandReply::Done);
    assert_eq!(world.farm_layer("base"), Some(other.manifest));
}

#[test]
fn an_image_with_a_revoked_layer_is_not_published_and_a_retry_makes_it_again() {
    let mut world = World::of_version(2);
    let base = layer("base", None, "1");
    let first = layer("first", Some(&base), "1");
    let second = layer("second", Some(&first), "1");
    let all = [&base, &first, &second];
    let (run, token) = world.bake(STEPS);
    world.steps(token, &all);
    world.end_task(token, WorkOutput::Baked(image(&all)));
    let record = world.ledger.run_record(run).expect("open");
    let publishing = world.lease(run);
    let answer = world.revoke(second.manifest);
    assert!(
        matches!(&answer, Ok(CommandReply::Revoked { layers: 1, runs, .. }) if *runs == [run]),
        "{answer:?}"
    );
    let late = TaskReport::Finished(AttemptOutcome::Succeeded(Box::new(WorkOutput::Published)));
    assert!(world.worker(publishing, late).is_err(), "the run has ended");
    assert!(world.ledger.versions().is_empty());

    // With all that it had, as its record says.
    let retry = |baked: Option<BakedImage>| RetryRun {
        run,
        submit: SubmitRun {
            team: name("payments"),
            repository: None,
            origin: record.run.origin.clone(),
            path: "oast.yaml".into(),
            cause: "retry".into(),
            inputs: BTreeMap::new(),
            priority: None,
            no_cache: false,
            trace: None,
        },
        source: Some(RetrySource {
            pins: Default::default(),
            tree: Digest::of(b"tree"),
            pipeline: SharedValue::new(text_pipeline(STEPS)),
            subject: None,
            author: None,
        }),
        steps: record.tasks[1].steps.clone(),
        baked: baked.map(Box::new),
    };
    for baked in [None, Some(image(&all))] {
        let answer = world.farm(Command::RetryRun(Box::new(retry(baked))));
        let CommandReply::Run(again) = answer else {
            panic!("no run: {answer:?}")
        };
        let open = world.ledger.runs().get(&again).expect("open");
        assert_eq!(
            (open.phase(), open.image().is_some()),
            (RunPhase::Baking, false)
        );
        let token = world.lease(again);
        let Some(WorkOrder::Bake { done, .. }) = world.ledger.assignment(token).map(|own| own.work)
        else {
            panic!("no bake")
        };
        assert_eq!(done, [base.clone(), first.clone()]);
        assert_eq!(world.ledger.revoked_in_use(), Vec::new());
    }
}

/// Two workers made one key at once. The first result is the farm's; what lies on the second is its
/// run's alone.
#[test]
fn the_first_of_two_results_for_a_key_is_cached_and_layers_on_the_second_are_not() {
    for version in [1, 2] {
        let mut world = World::of_version(version);
        let base = layer("base", None, "1");
        let (_, one) = world.bake(STEPS);
        let (run, other) = world.bake(STEPS);
        for token in [one, other] {
            world.steps(token, &[&base]);
        }
        let won = layer("first", Some(&base), "won");
        let lost = layer("first", Some(&base), "lost");
        assert_eq!(world.step(one, 1, &won), CommandReply::Done);
        assert_eq!(world.step(other, 1, &lost), CommandReply::Done);
        let on_lost = layer("second", Some(&lost), "on lost");
        let on_won = layer("second", Some(&won), "on won");
        assert_eq!(world.step(other, 2, &on_lost), CommandReply::Done);
        assert_eq!(world.farm_layer("first"), Some(won.manifest));
        // A member of version 1 gives away whatever came first.
        let given = (version == 1).then_some(on_lost.manifest);
        assert_eq!(world.farm_layer("second"), given);
        assert_eq!(world.step(one, 2, &on_won), CommandReply::Done);
        let given = given.unwrap_or(on_won.manifest);
        assert_eq!(world.farm_layer("second"), Some(given));

        // The loser's image is whole, and its own.
        world.end_task(other, WorkOutput::Baked(image(&[&base, &lost, &on_lost])));
        let token = world.lease(run);
        world.end_task(token, WorkOutput::Published);
        assert_eq!(world.ledger.versions().len(), 1);
    }
}

impl World {
    fn step_refused(&mut self, token: LeaseToken, layer: &CachedLayer) -> bool {
        let done = TaskReport::StepFinished {
            step: 0,
            layer: layer.clone(),
            cached: false,
            took_ms: 1,
        };
        matches!(
            self.worker(token, done),
            Err(CommandRejection::StaleToken { .. })
        )
    }
}

#[test]
fn layers_that_nobody_uses_leave_the_cache_and_may_come_back() {
    use crate::retention::unused_layers;
    const MONTH: Duration = Duration::from_secs(30 * 24 * 60 * 60);
    let mut world = World::of_version(2);
    let later = |world: &mut World| {
        let now = world.now.0 + MONTH.as_millis() as u64 + 1;
        world.now = Timestamp::from_millis(now);
    };
    let base = layer("base", None, "1");
    let first = layer("first", Some(&base), "1");
    let second = layer("second", Some(&first), "1");
    later(&mut world);
    // All are old, and the new version has two of them.
    world.publish(STEPS, &[&base, &first], &[&base, &first, &second]);
    let unused = unused_layers(&world.ledger, MONTH, world.now);
    assert_eq!(unused, [second.key]);
    let forget = |keys: Vec<Digest>| Command::ForgetLayers { keys };
    assert_eq!(world.farm(forget(unused.clone())), CommandReply::Done);
    assert_eq!(world.farm(forget(unused)), CommandReply::Unchanged);
    assert!(!world.ledger.layers().contains(&second.key));

    let again = layer("second", Some(&first), "2");
    let (_, token) = world.bake(STEPS);
    world.steps(token, &[&base, &first, &again]);
    let known = world.ledger.layers().get(&second.key);
    assert_eq!(known.map(|layer| layer.manifest), Some(again.manifest));
    later(&mut world);
    assert_eq!(unused_layers(&world.ledger, MONTH, world.now).len(), 3);
    let many = forget(vec![second.key; FORGET_MAX + 1]);
    let refused = world.ask(Principal::farm(), None, many);
    assert!(matches!(refused, Err(CommandRejection::Exhausted(_))));
}

//! A worker's tasks. Local work takes time and then reports; batches call the cloud.

use std::collections::BTreeMap;

use oast_ledger::state::Ledger;
use oast_model::azure::route::{FastCopies, PublishMode};
use oast_model::bake::{BakedImage, CachedLayer};
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::instances::has_set_of;
use oast_model::fleet::{
    FleetWatch, GateOutcome, GateReading, GuestReport, InstanceState, InstanceView, ObservedFleet,
};
use oast_model::ids::{LeaseToken, RunId};
use oast_model::names::InstanceName;
use oast_model::pipeline::{Arch, Pipeline, StartConditions, StepChain};
use oast_model::task::{
    AttemptOutcome, SourceOutput, TaskAssignment, TaskReport, WorkOrder, WorkOutput,
};
use oast_worker::bake::key::{self, KeyScope, StepEnvironment};

use crate::bugs::{Bug, planted};
use crate::checks::boundary;
use crate::checks::replicas::HOME_REGION;
use crate::cloud::{Call, Cloud, Quality, Refusal, Seen, Verb};
use crate::event::Event;
use crate::network::Place;
use crate::queue::{MS, Micros, SECOND};
use crate::recipe::{NO_FILE, Recipe, fetch_step};
use crate::rng::Rng;
use crate::worker::batch::{BatchJob, Want};
use crate::worker::{Job, Link};
use crate::world::{World, releases};

/// One in this many source tasks finds a pipeline that names another team's objects.
const TRESPASS_EVERY: u64 = 23;
/// The longest time before a task's first result.
const WORK_MAX: Micros = 700 * MS;
/// The longest time for a full replica, so that batches often come first.
const REPLICA_MAX: Micros = 14 * SECOND;
/// Polling interval of a batch.
const POLL: Micros = 40 * MS;
/// Maximum wait for an instance to become healthy in the simulation.
const HEALTHY_MAX: Micros = 5 * SECOND;
/// Time one call may take before its outcome counts as unknown.
const CALL_MAX: Micros = 15 * SECOND;

/// Adds the secrets that the leader sends with an assignment. A value is the name of its owner.
pub fn with_secrets(ledger: &Ledger, mut assignment: TaskAssignment) -> TaskAssignment {
    for (mut team, name) in ledger.secrets_for(&assignment) {
        if planted(Bug::InheritedSecrets) {
            team = crate::recipe::name(&team.as_str().replace("heir-", "team-"));
        }
        let is_teamless = planted(Bug::TeamlessSecrets);
        let mut stored = ledger.secrets().keys();
        let found = stored.find(|key| key.1 == name && (key.0 == team || is_teamless));
        let value = found.map(|(owner, _)| match ledger.secret_value(owner, &name) {
            Some(encrypted) => (name.to_string(), encrypted.data.clone()),
            None => (name.to_string(), owner.to_string()),
        });
        assignment.secrets.extend(value);
    }
    super::leader_bugs::alter_order(ledger, &mut assignment.work);
    releases::add_secrets(ledger, &mut assignment);
    if planted(Bug::UnsharedBase) {
        super::sharing::ignore_grants(ledger, &mut assignment);
    }
    assignment
}

/// Observes a fleet in the cloud.
pub fn observation(cloud: &Cloud, watch: &FleetWatch, now: Micros) -> ObservedFleet {
    let seen = cloud.observe(&watch.fleet.name, now);
    let readings = watch.probe.iter().flat_map(|probe| {
        probe
            .http_gates()
            .flat_map(|(gate, _)| probe.instances.iter().map(move |name| (gate, name.clone())))
    });
    let ask = |(gate, name): (u16, InstanceName)| {
        let outcome = match seen.iter().find(|seen| seen.name == name) {
            Some(seen) if seen.gate_open => GateOutcome::Open,
            Some(seen) if seen.running => GateOutcome::Shut,
            _ => GateOutcome::Unknown,
        };
        GateReading {
            values: None,
            gate,
            instance: Some(name),
            outcome,
            measured: "asked".to_owned(),
        }
    };
    let earlier = watch.probe.iter().flat_map(|probe| {
        probe.http_gates().flat_map(|(gate, _)| {
            probe
                .earlier
                .iter()
                .flatten()
                .map(move |name| (gate, name.clone()))
        })
    });
    let (instances, mut undeclared): (Vec<InstanceView>, Vec<InstanceView>) = seen
        .iter()
        .map(|seen| view(cloud, seen))
        .partition(|view| has_set_of(&watch.fleet, &view.name));
    undeclared.retain(|_| !planted(Bug::HiddenSets) && !planted(Bug::ServingRemovedSet));
    ObservedFleet {
        undeclared,
        readings: readings.map(ask).collect(),
        earlier_readings: earlier
            .map(ask)
            .filter(|reading| reading.outcome != GateOutcome::Open)
            .collect(),
        probed: watch
            .probe
            .as_ref()
            .map(|probe| (probe.rollout, probe.batch)),
        look: watch.look,
        error: None,
        load: crate::load::measure(&watch.fleet, &instances, now),
        instances,
        ..ObservedFleet::default()
    }
}

fn view(cloud: &Cloud, seen: &Seen) -> InstanceView {
    InstanceView {
        name: seen.name.clone(),
        version: Some(seen.version.clone()),
        state: match (seen.creating, seen.running) {
            (true, _) => InstanceState::Creating,
            (false, true) => InstanceState::Running,
            (false, false) => InstanceState::Stopped,
        },
        healthy: seen.healthy,
        in_rotation: seen.serves(),
        may_join: (seen.creating || seen.running) && !seen.draining && !seen.serves(),
        direct: None,
        replaced: seen.replaced,
        note: String::new(),
        zone: None,
        protected: None,
        logs: Default::default(),
        guest: (cloud.reports_revisions() && seen.running).then(|| GuestReport {
            revision: seen.revision.map(|revision| revision.0),
            ..GuestReport::default()
        }),
    }
}

impl World {
    /// Starts a leased task, unless it has already started.
    pub fn begin_work(&mut self, worker: usize, assignment: TaskAssignment) {
        let token = assignment.token;
        self.record_violation(boundary::check_secrets(&assignment));
        if self.plan.keeps_regions() {
            self.record_violation(crate::checks::regions::check_secrets(worker, &assignment));
        }
        self.record_violation(crate::checks::pull_requests::check_secrets(&assignment));
        self.record_violation(self.checks.grants.check_inputs(&assignment));
        self.record_violation(self.checks.replicas.check_batch(&assignment.work));
        let release = self.release_of(&assignment);
        let longest = match &assignment.work {
            WorkOrder::Publish { azure, .. } if azure.mode == PublishMode::Replica => REPLICA_MAX,
            WorkOrder::Batch {
                image: Some(image), ..
            } if image.route.is_some() => {
                self.coverage.fault("batch from a fast copy");
                WORK_MAX
            }
            _ => WORK_MAX,
        };
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        if running.jobs.contains_key(&token) {
            return;
        }
        if matches!(&running.link, Link::Live(live) if live.leaving.is_some()) {
            return;
        }
        let job = match &assignment.work {
            WorkOrder::Bake { .. } => Job::Bake {
                step: next_step(&assignment.work, &mut self.rng),
                assignment: Box::new(assignment),
                begun: false,
            },
            WorkOrder::Batch {
                order,
                image,
                gates,
                healthy_deadline,
                fleet,
                ..
            } => {
                self.cloud.prepare(token, fleet);
                let image = image
                    .as_ref()
                    .map(|image| (image.version.clone(), Quality::from_disk(&image.disk)));
                let gates = u16::try_from(gates.len()).unwrap_or(0);
                // The default deadline is longer than the whole simulation.
                let deadline = healthy_deadline.duration().as_micros() as Micros;
                let deadline = deadline.min(HEALTHY_MAX);
                let mut job = BatchJob::new(
                    assignment.task,
                    token,
                    order.clone(),
                    image,
                    gates,
                    deadline,
                );
                job.release = release;
                let seen = order
                    .instances
                    .iter()
                    .map(|name| self.cloud.instance(&order.fleet, name, self.now))
                    .collect();
                Job::Batch {
                    job: Box::new(job),
                    seen,
                    calls: BTreeMap::new(),
                    again: BTreeMap::new(),
                }
            }
            _ => Job::Plain(Box::new(assignment)),
        };
        running.jobs.insert(token, job);
        let after = self.rng.skewed(longest / 70, longest);
        self.work_at(worker, token, after);
    }

    fn work_at(&mut self, worker: usize, token: LeaseToken, after: Micros) {
        let event = Event::Work {
            worker,
            start: self.workers[worker].starts,
            token,
        };
        self.queue.put(self.now + after, event);
    }

    /// Continues the work under a lease.
    pub fn on_work(&mut self, worker: usize, start: u32, token: LeaseToken) {
        if self.workers[worker].starts != start {
            return;
        }
        let now = self.now;
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        running.set_time(now);
        let Some(job) = running.jobs.remove(&token) else {
            return;
        };
        match job {
            Job::Plain(assignment) if matches!(assignment.work, WorkOrder::Command(_)) => {
                self.command(worker, token, assignment);
            }
            Job::Plain(assignment) => {
                let outcome = self.plain_outcome(&assignment);
                self.finish_work(worker, token, outcome);
            }
            Job::Bake {
                assignment,
                step,
                begun,
            } => self.bake(worker, token, assignment, step, begun),
            Job::Batch {
                job,
                seen,
                calls,
                again,
            } => self.batch(worker, token, job, seen, calls, again),
        }
    }

    fn command(&mut self, worker: usize, token: LeaseToken, assignment: Box<TaskAssignment>) {
        let WorkOrder::Command(order) = &assignment.work else {
            return;
        };
        if let Some(outcome) = self.command_step(worker, token, order) {
            return self.finish_work(worker, token, outcome);
        }
        if let Some(running) = self.workers[worker].running.as_mut() {
            running.jobs.insert(token, Job::Plain(assignment));
        }
        self.work_at(worker, token, 3 * POLL);
    }

    fn finish_work(&mut self, worker: usize, token: LeaseToken, outcome: AttemptOutcome) {
        if let Some(running) = self.workers[worker].running.as_mut() {
            running.report(token, &TaskReport::Finished(outcome));
        }
        self.worker_turn(worker);
    }

    /// Occasionally injects an infrastructure error or a recipe failure.
    fn random_failure(&mut self) -> Option<AttemptOutcome> {
        if self.healing {
            return None;
        }
        if self.rng.chance(30) {
            return Some(AttemptOutcome::errored("a machine was at fault".to_owned()));
        }
        self.rng.chance(8).then(|| AttemptOutcome::Failed {
            reason: "the recipe is wrong".to_owned(),
            details: vec!["line 1".to_owned()],
            no_file: false,
            commit: None,
        })
    }

    /// Points a pipeline at another team's fleet or, if it has no rollout, at that team's image.
    fn use_foreign_names(&self, pipeline: &mut Pipeline) {
        let ledger = self.oracle.ledger();
        let mut fleets = ledger.fleets().iter().map(|(_, fleet)| &fleet.spec);
        // A second fleet's name may resolve to one that the pipeline lists already.
        let channel = &pipeline.publish.channel;
        let foreign =
            fleets.find(|fleet| fleet.team != pipeline.team && fleet.channel.channel == *channel);
        let Some(foreign) = foreign else {
            return;
        };
        match pipeline.rollout.first_mut() {
            Some(rollout) => rollout.fleet = foreign.name.clone(),
            // An unused name would go to the first team that publishes to it.
            None if ledger.images().contains(&foreign.channel.image) => {
                pipeline.publish.image = foreign.channel.image.clone();
            }
            None => {}
        }
    }

    fn plain_outcome(&mut self, assignment: &TaskAssignment) -> AttemptOutcome {
        if let Some(outcome) = self.random_failure() {
            return outcome;
        }
        let output = match &assignment.work {
            WorkOrder::Source { origin, inputs, .. } => {
                let recipe = Recipe::of(origin, inputs);
                if recipe.gone {
                    return AttemptOutcome::Failed {
                        reason: NO_FILE.to_owned(),
                        details: Vec::new(),
                        no_file: !planted(Bug::CalendarOutlivesFile),
                        commit: None,
                    };
                }
                let version_2 = self.oracle.ledger().has(Feature::RolloutSteering);
                let mut pipeline = recipe.pipeline(&self.plan, &assignment.team, version_2);
                if self.plan.expires() && self.oracle.ledger().has(Feature::VersionExpiry) {
                    pipeline.publish.keep = Some(1);
                }
                if self.plan.keeps_regions() {
                    pipeline.publish.regions.clear();
                }
                if self.plan.runs_commands() {
                    super::commands::add_commands(&mut pipeline);
                }
                if self.plan.shares_images() && recipe.steps < 2 {
                    super::sharing::add_base(&self.plan, &mut pipeline);
                }
                if assignment.token.as_u64().is_multiple_of(TRESPASS_EVERY) {
                    self.use_foreign_names(&mut pipeline);
                }
                if recipe.skip {
                    return AttemptOutcome::Skipped {
                        reason: "nothing here is watched".to_owned(),
                        starts: Some(Box::new(StartConditions::of(&pipeline))),
                    };
                }
                let remote = self
                    .remotes
                    .get(&u64::from(assignment.team.as_str().ends_with('1')));
                let (author, history) = origin
                    .commit()
                    .and_then(|commit| remote?.read(commit))
                    .unzip();
                WorkOutput::Source(Box::new(SourceOutput {
                    tree: Digest::of(recipe.text().as_bytes()),
                    pipeline,
                    subject: Some(recipe.text()),
                    author,
                    doubts: Vec::new(),
                    ineffective: Vec::new(),
                    history,
                }))
            }
            WorkOrder::Test { .. } => WorkOutput::Tested(vec!["it boots".to_owned()]),
            WorkOrder::Publish { region, azure, .. } => {
                let region = region.as_ref().map_or(HOME_REGION, |name| name.as_str());
                let run = assignment.run.expect("a publish task has a run");
                self.publish(run, region.to_owned(), &azure.mode)
            }
            WorkOrder::Unpublish { .. } => WorkOutput::Published,
            WorkOrder::Bake { .. } | WorkOrder::Batch { .. } | WorkOrder::Command(_) => {
                return AttemptOutcome::errored("this is no plain work".to_owned());
            }
        };
        AttemptOutcome::Succeeded(Box::new(output))
    }

    /// Makes a region's full replica, or starts it and makes fast copies, some of which fail.
    fn publish(&mut self, run: RunId, region: String, mode: &PublishMode) -> WorkOutput {
        let PublishMode::Early(fleets) = mode else {
            self.checks.replicas.complete(run, region);
            return WorkOutput::Published;
        };
        let routes = fleets.iter().filter_map(|fleet| fleet.fast_route());
        let copies = FastCopies {
            region,
            routes: routes.filter(|_| !self.rng.chance(150)).collect(),
            ..FastCopies::default()
        };
        self.checks.replicas.start(run, &copies);
        match planted(Bug::UnfinishedReplica) {
            true => WorkOutput::Published,
            false => WorkOutput::Replicating(copies),
        }
    }

    fn bake(
        &mut self,
        worker: usize,
        token: LeaseToken,
        mut assignment: Box<TaskAssignment>,
        step: usize,
        begun: bool,
    ) {
        let key = layer_key(&assignment, step);
        if let Some(outcome) = self.random_failure() {
            self.finish_work(worker, token, outcome);
            return;
        }
        let WorkOrder::Bake {
            bake,
            done,
            done_in_stages,
            ..
        } = &mut assignment.work
        else {
            return;
        };
        let quality = Recipe::quality_of(bake);
        let Some(chain) = bake.chain_at(step) else {
            let layers = done.iter().map(|layer| layer.manifest).collect();
            let image = BakedImage {
                base: "debian-12".to_owned(),
                containers: Default::default(),
                arch: Arch::Amd64,
                layers,
                disk: quality.disk(),
                disk_size: 1,
                disk_digest: quality.disk(),
                packages: quality.disk(),
                package_count: 1,
                bills: None,
                provenance: None,
                scans: Vec::new(),
                ancestry: None,
                kernel_args: Vec::new(),
                azure: None,
            };
            let output = AttemptOutcome::Succeeded(Box::new(WorkOutput::Baked(image)));
            self.finish_work(worker, token, output);
            return;
        };
        let is_image_base = step == bake.own_chain().first;
        let done = match chain.stage {
            Some(stage) => done_in_stages.entry(stage.clone()).or_default(),
            None => done,
        };
        let place = u16::try_from(step).unwrap_or(u16::MAX);
        let parent = done.last().map(|layer| layer.key);
        let ledger = self.oracle.ledger();
        let cache = ledger.cache_view(ledger.leases().get(&token));
        let known = cache.get(step, &key).cloned();
        // The first step is the same for all teams, except for the secret that it uses.
        let known = known.filter(|_| is_image_base && !begun);
        if let Some(layer) = &known {
            let wrong = self
                .checks
                .boundary
                .check_use(layer.manifest, &assignment.team);
            self.record_violation(wrong);
        }
        let name = self.workers[worker].name.clone();
        if begun {
            let wrong = self.checks.steps.ran(assignment.task, place, token);
            self.record_violation(wrong);
        }
        let now = self.now;
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        let (report, is_finished) = match (begun, known) {
            (false, Some(layer)) => {
                running.cached.push(key);
                done.push(layer.clone());
                let report = TaskReport::StepFinished {
                    step: place,
                    layer,
                    cached: true,
                    took_ms: 0,
                };
                (report, true)
            }
            (false, None) => (TaskReport::StepStarted { step: place }, false),
            (true, _) => {
                running.cached.push(key);
                let layer = CachedLayer {
                    key,
                    parent,
                    below: done.last().map(|layer| layer.manifest),
                    // Two builds of the same key differ.
                    manifest: Digest::of(format!("{key} under {token}").as_bytes()),
                    size: 1,
                    title: format!("step {step}"),
                    worker: name,
                    made_at: oast_model::time::Timestamp::from_millis(now / 1_000),
                };
                self.checks
                    .boundary
                    .record_build(layer.manifest, &assignment.team);
                done.push(layer.clone());
                let report = TaskReport::StepFinished {
                    step: place,
                    layer,
                    cached: false,
                    took_ms: 1,
                };
                (report, true)
            }
        };
        running.report(token, &report);
        let step = match is_finished {
            true => next_step(&assignment.work, &mut self.rng),
            false => step,
        };
        running.jobs.insert(
            token,
            Job::Bake {
                assignment,
                step,
                begun: !is_finished,
            },
        );
        self.worker_turn(worker);
        let after = self.rng.skewed(20 * MS, 900 * MS);
        self.work_at(worker, token, after);
    }

    fn batch(
        &mut self,
        worker: usize,
        token: LeaseToken,
        mut job: Box<BatchJob>,
        mut seen: Vec<Option<Seen>>,
        mut calls: BTreeMap<usize, (u64, Micros)>,
        mut again: BTreeMap<usize, Micros>,
    ) {
        let now = self.now;
        let late: Vec<usize> = calls
            .iter()
            .filter(|(_, (_, until))| *until <= now)
            .map(|(place, _)| *place)
            .collect();
        for place in late {
            calls.remove(&place);
            job.on_response(place, None, now);
        }
        let names: Vec<_> = job.names().cloned().collect();
        let reaches = !self.net.is_cut(Place::Worker(worker), Place::Cloud)
            && !self.net.is_cut(Place::Cloud, Place::Worker(worker));
        if reaches && self.permitted(worker, token).is_some() {
            self.deliver_release(&mut job);
        }
        for (place, name) in names.iter().enumerate() {
            if let Want::Call(_) = job.poll(place, seen[place].as_ref(), now) {
                again.insert(place, now);
            }
            if reaches {
                // The observation is acted on at the next poll, because observing takes time.
                seen[place] = self.cloud.instance(job.fleet(), name, now);
            }
        }
        let due: Vec<usize> = again
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(place, _)| *place)
            .collect();
        for place in due {
            let Some(call) = job.pending_call(place).cloned() else {
                again.remove(&place);
                continue;
            };
            // Without a permit the call waits for the next poll.
            if let Some(left) = self.permitted(worker, token) {
                again.remove(&place);
                let number = self.number();
                calls.insert(place, (number, now + left.min(CALL_MAX)));
                self.issue(worker, token, place, number, call);
            }
        }
        match job.output() {
            Some(Ok(output)) => {
                let output = AttemptOutcome::Succeeded(Box::new(WorkOutput::Batch(output)));
                self.finish_work(worker, token, output);
            }
            Some(Err(reason)) => self.finish_work(worker, token, AttemptOutcome::errored(reason)),
            None => {
                let work = Job::Batch {
                    job,
                    seen,
                    calls,
                    again,
                };
                if let Some(running) = self.workers[worker].running.as_mut() {
                    running.jobs.insert(token, work);
                }
                self.work_at(worker, token, POLL);
            }
        }
    }

    fn permitted(&mut self, worker: usize, token: LeaseToken) -> Option<Micros> {
        let running = self.workers[worker].running.as_ref()?;
        if planted(Bug::ZombieMutates) {
            return Some(CALL_MAX);
        }
        Some(running.permit(token)?.as_micros() as Micros)
    }

    /// Sends a call to the cloud.
    fn issue(&mut self, worker: usize, token: LeaseToken, place: usize, number: u64, call: Call) {
        let wrong = self.checks.leases.issued(self.now, token, &call.operation);
        self.record_violation(wrong);
        let (here, cloud) = (Place::Worker(worker), Place::Cloud);
        let start = self.workers[worker].starts;
        self.on_cloud_call_sent(worker);
        let calm = self.healing;
        if self.net.is_cut(here, cloud) || (!calm && self.rng.chance(15)) {
            self.coverage.fault("cloud call lost");
            return;
        }
        let mut delay = self.rng.skewed(MS, 60 * MS);
        if !calm && self.rng.chance(self.plan.late_calls) {
            self.coverage.fault("cloud call late");
            delay = self.rng.range(200 * MS, self.plan.late_by);
        }
        let event = |number| Event::CallArrives {
            worker,
            start,
            token,
            place,
            number,
            call: Box::new(call.clone()),
        };
        self.queue.put(self.now + delay, event(number));
        if !calm && self.rng.chance(20) {
            self.coverage.fault("cloud call doubled");
            let again = delay + self.rng.range(MS, self.plan.late_by);
            // The response to the duplicate is ignored.
            self.queue.put(self.now + again, event(0));
        }
    }

    /// A call has arrived at the cloud.
    pub fn on_call(
        &mut self,
        caller: (usize, u32),
        token: LeaseToken,
        place: usize,
        number: u64,
        call: &Call,
    ) {
        let now = self.now;
        let (worker, start) = caller;
        let before = self.cloud.effects().len();
        let known = self.cloud.instance(&call.fleet, &call.instance, now);
        let served = known.is_some_and(|known| known.serves());
        let answer = match !self.healing && self.rng.chance(15) {
            true => Err(Refusal::Transient),
            false => self.cloud.execute(call, now),
        };
        if answer == Err(Refusal::Conflict) {
            self.coverage.fault("cloud call refused by etag");
        }
        if self.cloud.effects().len() > before {
            self.trace.record(now, 11, call.token.as_u64());
            self.trace.log(
                now,
                format_args!("cloud: {} by {}", call.operation, call.token),
            );
            if call.verb == Verb::Restart {
                self.coverage.fault("instance repaired");
            }
            let task = self.oracle.ledger().tasks().get(&call.task);
            let order = task.and_then(|task| task.kind.batch());
            if matches!(call.verb, Verb::Reimage(..))
                && order.is_some_and(|order| order.batch.is_none() && !order.replaces.is_empty())
            {
                self.coverage.fault("unhealthy instance replaced");
            }
            let wrong = boundary::check_call(self.oracle.ledger(), &self.cloud, call, now);
            self.record_violation(wrong);
            self.checks.late.accepted(self.oracle.ledger(), call);
            let wrong = (self.checks.restores).check_decided(&call.fleet, &call.operation);
            self.record_violation(wrong);
            let wrong = self.checks.effects.accepted(now, call);
            self.record_violation(wrong);
            let seen = self.cloud.observe(&call.fleet, now);
            let ledger = self.oracle.ledger();
            let wrong = self.checks.service.changed(ledger, call, &seen, served);
            self.record_violation(wrong);
        }
        if number == 0 {
            return;
        }
        let lost = self.net.is_cut(Place::Cloud, Place::Worker(worker))
            || (!self.healing && self.rng.chance(15));
        if lost {
            self.coverage.fault("cloud answer lost");
            return;
        }
        let delay = self.rng.skewed(MS, 60 * MS);
        let event = Event::CallAnswered {
            worker,
            start,
            token,
            place,
            number,
            answer: Box::new(answer),
        };
        self.queue.put(now + delay, event);
    }

    /// Handles the cloud's response.
    pub fn on_call_answered(
        &mut self,
        caller: (usize, u32),
        token: LeaseToken,
        place: usize,
        number: u64,
        answer: Result<Seen, Refusal>,
    ) {
        let (worker, start) = caller;
        if self.workers[worker].starts != start {
            return;
        }
        let now = self.now;
        let Some(running) = self.workers[worker].running.as_mut() else {
            return;
        };
        if let Some(Job::Batch {
            job, calls, again, ..
        }) = running.jobs.get_mut(&token)
            && calls.get(&place).is_some_and(|(ours, _)| *ours == number)
        {
            calls.remove(&place);
            if let Some(at) = job.on_response(place, Some(answer), now) {
                again.insert(place, at);
            }
        }
    }
}

/// One of the steps that can run now, so that stages interleave. After the last, a number without a
/// step.
fn next_step(work: &WorkOrder, rng: &mut Rng) -> usize {
    let WorkOrder::Bake {
        bake,
        done,
        done_in_stages,
        ..
    } = work
    else {
        return usize::MAX;
    };
    let next = |chain: StepChain<'_>| match chain.stage {
        Some(stage) => chain.first + done_in_stages.get(stage).map_or(0, Vec::len),
        None => chain.first + done.len(),
    };
    let is_finished = |number: usize| bake.chain_at(number).is_some_and(|own| next(own) > number);
    let open = bake.chains().filter(|chain| next(*chain) <= chain.last());
    let ready: Vec<usize> = open
        .map(next)
        .filter(|number| bake.prerequisites(*number).into_iter().all(is_finished))
        .collect();
    match ready[..] {
        [] => usize::MAX,
        [only] => only,
        _ => ready[rng.index(ready.len())],
    }
}

/// Every team has the same first step, which uses its own secret of the same name. The other steps
/// are unique each time.
fn layer_key(assignment: &TaskAssignment, step: usize) -> Digest {
    if let WorkOrder::Bake { trust, bake, .. } = &assignment.work
        && step == bake.own_chain().first
    {
        let team = match planted(Bug::TeamlessLayers) {
            true => "everybody",
            false => (assignment.cache_owner.as_deref()).unwrap_or(assignment.team.as_str()),
        };
        let scope = KeyScope {
            arch: Arch::Amd64,
            trust,
            team,
            limited: &BTreeMap::new(),
            notes: None,
        };
        return key::for_run_step(
            scope,
            Digest::of(b"debian"),
            &fetch_step(),
            &StepEnvironment::fresh(),
            &[],
        );
    }
    Digest::of(format!("{} step {step}", assignment.task).as_bytes())
}

//! Finds what will stop a run after its bake, as soon as its pipeline is known.
//!
//! A placeholder is published on a copy of the ledger and meets the checks of a real rollout, so no
//! rule is stated twice. The run continues: its version and its other fleets may be wanted, and most
//! obstacles can be removed while it bakes.

use oast_model::admission::UnmetRule;
use oast_model::bake::{AzureDisk, BakedContainer, BakedImage, ImageAncestry};
use oast_model::digest::Digest;
use oast_model::fleet::ObservedFleet;
use oast_model::names::FleetName;
use oast_model::pipeline::{BakeEngine, Pipeline};
use oast_model::reason::FleetOutcome;
use oast_model::time::Timestamp;

use super::Run;
use super::progress::pipeline_request;
use crate::state::images::image;
use crate::state::rollouts::rollout_start::request_mismatches;
use crate::state::{ApplyContext, FleetRecord, Ledger, PolicyVerdict, RolloutRequest};

impl Ledger {
    /// The known obstacles to an open run's publication and to the rollouts that it has not requested
    /// yet, each with its fix. `observe` supplies what the fleets' watchers report.
    pub fn examine_run(
        &self,
        run: &Run,
        now: Timestamp,
        observe: &dyn Fn(&FleetName) -> Option<ObservedFleet>,
    ) -> Vec<String> {
        let publishes = !run.ended() && run.origin.pull_request().is_none();
        let Some(pipeline) = run.pipeline.as_deref().filter(|_| publishes) else {
            return Vec::new();
        };
        let mut trial = self.clone();
        let cx = ApplyContext::new(self, now, self.seq().next());
        let published = run.version().cloned().map(Ok).unwrap_or_else(|| {
            image::publish_version(
                &mut trial,
                &cx,
                run,
                self.placeholder_image(run, pipeline),
                None,
            )
        });
        let version = match published {
            Ok(version) => version,
            Err(rejection) => return vec![rejection.to_string()],
        };
        let mut pending = run.fleets();
        pending.retain(|progress| progress.outcome == FleetOutcome::Pending);
        let mut obstacles = Vec::new();
        for spec in &pipeline.rollout {
            let is_pending = pending.iter().any(|progress| *progress.fleet == spec.fleet);
            let Some(fleet) = trial
                .fleet_named_by(&run.team, &spec.fleet)
                .filter(|_| is_pending)
            else {
                continue;
            };
            let request = pipeline_request(run.id, spec, &version);
            let mismatches = request_mismatches(&trial, fleet, &request);
            obstacles.extend(mismatches.iter().map(ToString::to_string));
            obstacles.extend(trial.release_obstacles(fleet, &request));
            obstacles.extend(trial.foreseen_refusal(run, fleet, &request, now));
            if let Some(observation) = observe(&spec.fleet) {
                let findings = observation.findings_for(trial.has_daemon(&version));
                let problems = findings.chain(observation.error.clone());
                obstacles.extend(problems.map(|text| format!("fleet `{}`: {text}", spec.fleet)));
            }
        }
        obstacles
    }

    /// The policy's refusal, unless the run itself will first bring the version to the preceding fleet.
    fn foreseen_refusal(
        &self,
        run: &Run,
        fleet: &FleetRecord,
        request: &RolloutRequest,
        now: Timestamp,
    ) -> Option<String> {
        let PolicyVerdict::Refuse(objection) = self.policy_verdict(fleet, request, now) else {
            return None;
        };
        let turn = |fleet: &FleetRecord| {
            let mut fleets = run.fleets().into_iter();
            Some(
                fleets
                    .find(|progress| *progress.fleet == fleet.spec.name)?
                    .turn,
            )
        };
        let preceding = self.preceding_fleet(&fleet.spec).and_then(turn);
        let comes_first = preceding.is_some() && preceding <= turn(fleet);
        let will_be_met = comes_first && matches!(objection.rule, UnmetRule::NotRun { .. });
        (!will_be_met).then(|| objection.to_string())
    }

    /// What the pipeline tells about its image. Whatever only the bake can tell is assumed to fit.
    fn placeholder_image(&self, run: &Run, pipeline: &Pipeline) -> BakedImage {
        let bake = &pipeline.bake;
        let container = BakedContainer {
            ports: vec![80],
            ..BakedContainer::default()
        };
        let services = pipeline.app.iter().flat_map(|app| app.services.values());
        let stages = services.filter_map(|service| service.stage.clone());
        let base = bake.from.image().and_then(|image| {
            let named = self.named_images(run, [image]).pop()?;
            self.key_of_input(&run.team, named.version)
        });
        let nothing = Digest::of(&[]);
        BakedImage {
            base: String::new(),
            arch: bake.arch,
            layers: Vec::new(),
            containers: stages.map(|stage| (stage, container.clone())).collect(),
            disk: nothing,
            disk_size: 0,
            disk_digest: nothing,
            packages: nothing,
            package_count: 0,
            bills: None,
            provenance: None,
            scans: Vec::new(),
            azure: (bake.engine == BakeEngine::AzureVm).then(|| AzureDisk {
                snapshot: String::new(),
                region: String::new(),
                os: bake.declared_os().unwrap_or_default(),
            }),
            ancestry: Some(Box::new(ImageAncestry {
                base,
                ..ImageAncestry::default()
            })),
            kernel_args: Vec::new(),
        }
    }
}

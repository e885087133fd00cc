//! A run's shape: its steps, tests, regions, fleet and image quality. A run carries its recipe as a
//! string, in its inputs or in its commit's name.

use std::collections::BTreeMap;

use oast_model::names::TeamName;
use oast_model::pipeline::{
    ApiVersion, AppService, AppSpec, ApprovalGate, Arch, BakeEngine, BakeSpec, BakeStep,
    BaseDistribution, BaseImage, BootIn, BootTest, BuildStage, CanaryStep, ConcurrencySpec,
    CopyFiles, CopySource, CronTrigger, DiskSpec, HttpCheck, OnFailure, Pipeline, PipelineTrigger,
    PublishSpec, RolloutGate, RolloutSpec, RolloutStrategy, RolloutWave, RunStep, SecretDelivery,
    SecretUse, StepAction, TestSpec,
};
use oast_model::task::RunOrigin;
use oast_model::units::{CountOrPercent, TimeSpan};

use crate::cloud::Quality;
use crate::plan::Plan;
use crate::rng::Rng;

/// Regions that images are published in.
pub const REGIONS: usize = 2;
/// Input that carries a recipe.
pub const INPUT: &str = "recipe";

/// A source task's error for a commit without a pipeline file.
pub const NO_FILE: &str = "the commit has no file oast.yaml";

/// One run's shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipe {
    /// Steps above the base.
    pub steps: usize,
    /// It is tested.
    pub test: bool,
    /// Regions that it is published in.
    pub regions: usize,
    /// It is rolled out.
    pub rollout: bool,
    /// With a gate.
    pub gate: bool,
    /// A failed rollout pauses for an operator.
    pub pause: bool,
    /// How good the image is.
    pub quality: Quality,
    /// It has a cron trigger.
    pub cron: bool,
    /// Its source task finds nothing to do.
    pub skip: bool,
    /// How the fleet is replaced.
    pub way: Way,
    /// The commit has no pipeline file.
    pub gone: bool,
}

/// How a fleet is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// In place, one instance after another.
    Plain,
    /// With surge instances, so that capacity never drops.
    Surge,
    /// By a second set.
    BlueGreen,
    /// After a canary of two steps, with an approval.
    Steps,
    /// One set after the other, each with its canary.
    Waves,
}

impl Way {
    const ALL: [(Way, char); 5] = [
        (Way::Plain, 'p'),
        (Way::Surge, 's'),
        (Way::BlueGreen, 'b'),
        (Way::Steps, 't'),
        (Way::Waves, 'w'),
    ];
}

/// Parses a valid name.
///
/// # Panics
/// If the name is invalid.
pub fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a good name")
}

/// A step that all teams have, each with its own secret of the same name.
pub fn fetch_step() -> RunStep {
    let secret = SecretUse {
        name: name("key"),
        delivery: SecretDelivery::Env("KEY".to_owned()),
    };
    RunStep {
        secrets: vec![secret],
        ..RunStep::new("fetch --with $KEY")
    }
}

/// A stage that the image copies from, and one that only has to succeed.
fn stages() -> Vec<BuildStage> {
    let build = BuildStage {
        steps: vec![BakeStep::new(StepAction::Run(fetch_step()))],
        ..BuildStage::new("build", BaseImage::Scratch)
    };
    vec![build, BuildStage::new("lint", BaseImage::Scratch)]
}

/// The application in worlds with releases.
fn app() -> AppSpec {
    AppSpec {
        needs: vec!["DB".to_owned()],
        services: [("web".to_owned(), AppService::of_command("serve"))].into(),
        ..AppSpec::default()
    }
}

impl Recipe {
    /// A random recipe. `rollouts` in 1000 are rolled out.
    pub fn random(rng: &mut Rng, rollouts: u64) -> Recipe {
        Recipe {
            steps: rng.index(3),
            test: rng.chance(300),
            regions: rng.index(REGIONS + 1),
            rollout: rng.chance(rollouts),
            gate: rng.chance(400),
            pause: rng.chance(150),
            quality: match rng.below(10) {
                0 => Quality::Sick,
                1 => Quality::Shut,
                _ => Quality::Good,
            },
            cron: rng.chance(100),
            skip: rng.chance(30),
            way: match rng.below(8) {
                0 | 1 => Way::Surge,
                2 => Way::BlueGreen,
                3 => Way::Steps,
                4 => Way::Waves,
                _ => Way::Plain,
            },
            gone: rng.chance(60),
        }
    }

    /// Encodes the recipe as a string.
    pub fn text(&self) -> String {
        let flag = |on: bool| if on { 'y' } else { 'n' };
        let quality = Quality::ALL[self.quality as usize].2;
        let mut text = format!("{}{}{quality}", self.steps, self.regions);
        let flags = [
            self.test,
            self.rollout,
            self.gate,
            self.pause,
            self.cron,
            self.skip,
        ];
        text.extend(flags.map(flag));
        let way = Way::ALL.iter().find(|(way, _)| *way == self.way);
        text.extend(way.map(|(_, letter)| letter));
        text.push(flag(self.gone));
        text
    }

    fn parse(text: &str) -> Option<Recipe> {
        let chars: Vec<char> = text.chars().collect();
        let number = |place: usize| chars.get(place)?.to_digit(10);
        let flag = |place: usize| Some(*chars.get(place)? == 'y');
        Some(Recipe {
            steps: number(0)? as usize,
            regions: number(1)? as usize,
            quality: Quality::ALL
                .iter()
                .find(|one| chars.get(2) == Some(&one.2))?
                .0,
            test: flag(3)?,
            rollout: flag(4)?,
            gate: flag(5)?,
            pause: flag(6)?,
            cron: flag(7)?,
            skip: flag(8)?,
            way: Way::ALL
                .iter()
                .find(|(_, letter)| chars.get(9) == Some(letter))?
                .0,
            gone: flag(10)?,
        })
    }

    /// The recipe of a run.
    pub fn of(origin: &RunOrigin, inputs: &BTreeMap<String, String>) -> Recipe {
        let text = match origin {
            RunOrigin::Git { commit, .. } => commit.as_str(),
            RunOrigin::Upload { .. } => inputs.get(INPUT).map_or("", String::as_str),
        };
        Recipe::parse(text).unwrap_or(Recipe {
            steps: 0,
            test: false,
            regions: 0,
            rollout: false,
            gate: false,
            pause: false,
            quality: Quality::Good,
            cron: false,
            skip: false,
            way: Way::Plain,
            gone: false,
        })
    }

    /// The quality of a bake's image, which its package list encodes.
    pub fn quality_of(bake: &BakeSpec) -> Quality {
        let named = Quality::ALL.iter().find(|one| bake.packages == [one.1]);
        named.map_or(Quality::Good, |one| one.0)
    }

    /// Whether its fleets roll out together, if its team has two.
    pub fn is_parallel(&self) -> bool {
        self.steps == 2
    }

    fn strategy(&self, version_2: bool) -> RolloutStrategy {
        let plain = RolloutStrategy {
            canary: CountOrPercent::Count(1),
            batch: CountOrPercent::Percent(50),
            max_unavailable: CountOrPercent::Count(1),
            soak: TimeSpan::from_millis(500),
            healthy_deadline: TimeSpan::from_secs(3),
            ..RolloutStrategy::default()
        };
        match self.way {
            // A farm at the previous version does not accept such pipelines.
            _ if !version_2 => plain,
            Way::Plain => plain,
            Way::Surge => RolloutStrategy {
                max_unavailable: CountOrPercent::Count(0),
                max_surge: CountOrPercent::Count(1),
                ..plain
            },
            Way::BlueGreen => RolloutStrategy {
                blue_green: true,
                ..plain
            },
            Way::Waves => RolloutStrategy {
                waves: vec![RolloutWave {
                    sets: vec![name("b")],
                    ..RolloutWave::default()
                }],
                ..plain
            },
            Way::Steps => RolloutStrategy {
                steps: [(1, 700), (2, 300)]
                    .map(|(instances, soak)| CanaryStep {
                        instances: CountOrPercent::Count(instances),
                        soak: Some(TimeSpan::from_millis(soak)),
                    })
                    .into(),
                ..plain
            },
        }
    }

    /// The pipeline that the source task finds, on a farm of cluster version 2 or not.
    pub fn pipeline(&self, plan: &Plan, team: &TeamName, version_2: bool) -> Pipeline {
        let number = team.as_str().trim_start_matches("team-");
        let packages = Quality::ALL[self.quality as usize].1;
        let has_stages = plan.has_releases() && self.steps == 2 && self.gate;
        let step = |place: usize| BakeStep {
            name: Some(format!("step {place}")),
            ..BakeStep::new(match place {
                0 => StepAction::Run(fetch_step()),
                _ if has_stages => StepAction::Copy(CopyFiles {
                    source: CopySource::Stage {
                        stage: "build".to_owned(),
                    },
                    ..CopyFiles::new("/out", "/srv")
                }),
                _ => StepAction::Workdir(format!("/srv/{place}")),
            })
        };
        let gate = HttpCheck {
            port: None,
            path: "/".to_owned(),
            status: 200,
            contains: None,
            timeout: TimeSpan::from_secs(1),
            options: Default::default(),
        };
        let mut gates: Vec<RolloutGate> = self
            .gate
            .then_some(RolloutGate::Http(gate))
            .into_iter()
            .collect();
        if version_2 && self.way == Way::Steps {
            gates.push(RolloutGate::Approval(ApprovalGate {
                people: 1,
                by_others: true,
                when: Default::default(),
            }));
        }
        let rollout = RolloutSpec {
            fleet: name(&plan.name_of("fleet", number)),
            strategy: self.strategy(version_2),
            gates,
            on_failure: match self.pause {
                true => OnFailure::Pause,
                false => OnFailure::Rollback,
            },
            parallel: plan.promotes && self.is_parallel(),
        };
        let production = plan.promotes.then(|| RolloutSpec {
            fleet: name(&plan.production_of(number)),
            ..rollout.clone()
        });
        let rollouts = std::iter::once(rollout).chain(production);
        let cron = CronTrigger {
            cron: "* * * * *".to_owned(),
            timezone: "UTC".to_owned(),
        };
        Pipeline {
            api_version: ApiVersion::V1,
            name: name("web"),
            team: team.clone(),
            inputs: BTreeMap::new(),
            priority: None,
            placement: None,
            app: plan.has_releases().then(|| Box::new(app())),
            concurrency: self.test.then(|| ConcurrencySpec {
                group: "tested".to_owned(),
                max: 2,
                cancel_in_progress: self.pause,
            }),
            triggers: self
                .cron
                .then_some(PipelineTrigger::Cron(cron))
                .into_iter()
                .collect(),
            bake: BakeSpec {
                from: BaseImage::Distribution {
                    distribution: BaseDistribution::Debian,
                    release: "12".to_owned(),
                },
                engine: BakeEngine::Disk,
                arch: Arch::Amd64,
                mirror: None,
                sources: Vec::new(),
                packages: vec![packages.to_owned()],
                disk: DiskSpec::default(),
                env: BTreeMap::new(),
                steps: (0..self.steps).map(step).collect(),
                packer: None,
                machine: None,
                stages: if has_stages { stages() } else { Vec::new() },
                ignore_kernel_operations: None,
                scope: None,
                azure: Default::default(),
                registries: Default::default(),
            },
            test: match self.test {
                true => vec![TestSpec::Boot(BootTest {
                    place: BootIn::default(),
                    secure_boot: false,
                    timeout: TimeSpan::from_secs(60),
                    checks: Vec::new(),
                    allow_failed_units: Vec::new(),
                    setup: Default::default(),
                })],
                false => Vec::new(),
            },
            publish: PublishSpec {
                azure: Default::default(),
                image: name(&plan.name_of("image", number)),
                channel: name("candidate"),
                keep: None,
                regions: (0..self.regions)
                    .map(|place| name(&format!("region-{place}")))
                    .collect(),
            },
            rollout: rollouts.filter(|_| self.rollout).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recipe_reads_back_as_it_is_written() {
        let mut rng = Rng::new(5);
        for _ in 0..200 {
            let recipe = Recipe::random(&mut rng, 450);
            assert_eq!(Recipe::parse(&recipe.text()), Some(recipe));
        }
    }
}

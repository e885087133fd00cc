//! The numbers of a bake's steps, and the order between them.
//!
//! ```text
//! 0 base, 1 .. 3 steps | 4 base, 5 .. 6 steps | 7 base, 8 .. steps
//!      stage deps      |     stage build      |     the image
//! ```
//!
//! Reports, logs and the ledger's records all use these numbers. A step follows the one before it in
//! its chain, and the last step of each stage that it reads. Those always have lower numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::*;

/// A base and the steps on it: a stage, or the image.
#[derive(Clone, Copy, Debug)]
pub struct StepChain<'a> {
    /// The stage; `None` for the image.
    pub stage: Option<&'a StageName>,
    /// The number of the base.
    pub first: usize,
    /// The base.
    pub from: &'a BaseImage,
    /// The packages of a distribution base.
    pub packages: &'a [String],
    /// The variables of all steps, without inherited ones.
    pub env: &'a BTreeMap<String, String>,
    /// The steps.
    pub steps: &'a [BakeStep],
}

impl<'a> StepChain<'a> {
    /// The numbers of the base and the steps.
    pub const fn numbers(self) -> Range<usize> {
        self.first..self.last() + 1
    }

    /// The number of the last step, or of the base if there are no steps.
    pub const fn last(self) -> usize {
        self.first + self.steps.len()
    }

    /// The step with a number; `None` for the base and for other chains.
    pub fn step(self, number: usize) -> Option<&'a BakeStep> {
        self.steps.get(number.checked_sub(self.first + 1)?)
    }

    /// The title of the base or of a step, after the name of its stage.
    pub fn title(self, number: usize) -> String {
        let title = match self.step(number) {
            Some(step) => step.title(),
            None => format!("base {}", self.from),
        };
        match self.stage {
            Some(stage) => format!("{stage}: {title}"),
            None => title,
        }
    }

    /// The stages that must be finished before the base or a step.
    pub fn stages_read(self, number: usize) -> Vec<&'a StageName> {
        match self.step(number) {
            Some(step) => step.action.stages(),
            None => self.from.stage().into_iter().collect(),
        }
    }
}

impl BakeSpec {
    /// The stage with a name.
    pub fn stage(&self, name: &str) -> Option<&BuildStage> {
        self.stages.iter().find(|stage| stage.name == name)
    }

    /// The recipe's own base and steps, without its stages.
    pub fn own_chain(&self) -> StepChain<'_> {
        let first = match &self.scope {
            Some(scope) => usize::from(scope.first_number),
            None => self.stages.iter().map(|stage| stage.steps.len() + 1).sum(),
        };
        StepChain {
            stage: self.scope.as_ref().map(|scope| &scope.name),
            first,
            from: &self.from,
            packages: &self.packages,
            env: &self.env,
            steps: &self.steps,
        }
    }

    /// Each stage, then the image.
    pub fn chains(&self) -> impl Iterator<Item = StepChain<'_>> {
        let stages = self.stages.iter().scan(0, |next, stage| {
            let chain = StepChain {
                stage: Some(&stage.name),
                first: *next,
                from: &stage.from,
                packages: &stage.packages,
                env: &stage.env,
                steps: &stage.steps,
            };
            *next = chain.last() + 1;
            Some(chain)
        });
        stages.chain([self.own_chain()])
    }

    /// The chain that has the base or step with a number.
    pub fn chain_at(&self, number: usize) -> Option<StepChain<'_>> {
        self.chains()
            .find(|chain| chain.numbers().contains(&number))
    }

    /// The chain of a stage.
    pub fn chain_of(&self, stage: &str) -> Option<StepChain<'_>> {
        self.chains()
            .find(|chain| chain.stage.is_some_and(|name| name == stage))
    }

    /// The bases of the stages and of the image.
    pub fn bases(&self) -> impl Iterator<Item = &BaseImage> {
        self.chains().map(|chain| chain.from)
    }

    /// The steps of the stages and of the image.
    pub fn all_steps(&self) -> impl Iterator<Item = &BakeStep> {
        self.chains().flat_map(|chain| chain.steps)
    }

    /// The steps of the stages and of the image, to change them.
    pub fn all_steps_mut(&mut self) -> impl Iterator<Item = &mut BakeStep> {
        let of_stages = self.stages.iter_mut().flat_map(|stage| &mut stage.steps);
        of_stages.chain(&mut self.steps)
    }

    /// The steps of the stages and of the image, with their numbers.
    pub fn numbered_steps(&self) -> impl Iterator<Item = (u16, &BakeStep)> {
        let steps = self
            .chains()
            .flat_map(|chain| (chain.first + 1..).zip(chain.steps));
        steps.map(|(number, step)| (u16::try_from(number).unwrap_or(u16::MAX), step))
    }

    /// The numbers that must be finished directly before this one.
    pub fn prerequisites(&self, number: usize) -> Vec<usize> {
        let Some(chain) = self.chain_at(number) else {
            return Vec::new();
        };
        let read = chain.stages_read(number).into_iter();
        let read = read.filter_map(|stage| self.chain_of(stage).map(StepChain::last));
        let previous = (number > chain.first).then(|| number - 1);
        previous.into_iter().chain(read).collect()
    }

    /// These numbers, and all that follow one of them directly or not.
    pub fn with_dependents(&self, mut numbers: BTreeSet<usize>) -> BTreeSet<usize> {
        for number in 0..=self.own_chain().last() {
            let before = self.prerequisites(number);
            if before.iter().any(|earlier| numbers.contains(earlier)) {
                numbers.insert(number);
            }
        }
        numbers
    }

    /// The stages whose files can reach the image. The others only have to succeed.
    pub fn used_stages(&self) -> BTreeSet<&StageName> {
        let read = self.steps.iter().flat_map(|step| step.action.stages());
        let mut used: BTreeSet<&StageName> = read.collect();
        for stage in self.stages.iter().rev() {
            if used.contains(&stage.name) {
                used.extend(stage.needs());
            }
        }
        used
    }

    /// The recipe that bakes one stage. `inherited` holds the settings of the stage's base.
    pub fn of_stage(&self, name: &str, inherited: StepEnvironment) -> Option<BakeSpec> {
        let chain = self.chain_of(name)?;
        let mut env = inherited.env;
        env.extend(chain.env.clone());
        let mut recipe = BakeSpec {
            from: chain.from.clone(),
            engine: BakeEngine::Disk,
            packages: chain.packages.to_vec(),
            sources: self.sources_for(chain.from).to_vec(),
            env,
            steps: chain.steps.to_vec(),
            stages: Vec::new(),
            packer: None,
            machine: None,
            scope: Some(Box::new(StageScope {
                name: name.to_owned(),
                first_number: u16::try_from(chain.first).unwrap_or(u16::MAX),
                workdir: Some(inherited.workdir).filter(|workdir| workdir != "/"),
                user: inherited.user,
            })),
            ..self.clone()
        };
        if !self.lends_mirror_to(chain.from) {
            recipe.mirror = None;
        }
        Some(recipe)
    }

    /// The package sources of a base. Those of the image apply only to the same release.
    pub fn sources_for(&self, from: &BaseImage) -> &[String] {
        match self.from == *self.root_base(from) {
            true => &self.sources,
            false => &[],
        }
    }

    /// Whether a base takes its packages from `mirror`, which holds the image's distribution.
    pub fn lends_mirror_to(&self, from: &BaseImage) -> bool {
        match (&self.from, self.root_base(from)) {
            (
                BaseImage::Distribution { distribution, .. },
                BaseImage::Distribution {
                    distribution: other,
                    ..
                },
            ) => distribution == other,
            _ => true,
        }
    }

    /// The base below all stages that a base starts from.
    pub fn root_base<'a>(&'a self, mut from: &'a BaseImage) -> &'a BaseImage {
        for stage in self.stages.iter().rev() {
            if from.stage() == Some(&stage.name) {
                from = &stage.from;
            }
        }
        from
    }
}

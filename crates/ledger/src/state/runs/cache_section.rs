//! Sections of the layer cache, one for each sequence of steps.
//!
//! Workers compute layer keys, partly from inputs that the ledger never sees, so it cannot check a
//! key. It does know which step a lease reports. It files the layer in the section of that step,
//! and a key is looked up only in the sections of its step. A worker therefore cannot supply a layer
//! for a step that it was never assigned, whichever key it names.
//!
//! ```text
//! index = section (16 bytes) ++ first 16 bytes of the key
//! section = hash of the base and all steps up to this one, and of the team if it is private
//! ```
//!
//! A section omits what does not change a key, such as titles and timeouts. Otherwise equal keys
//! would miss each other. It also omits the stages that a step copies from, because the key holds
//! the copied content.

use std::collections::BTreeMap;

use oast_model::bake::TrustScope;
use oast_model::codec;
use oast_model::digest::Digest;
use oast_model::pipeline::{
    BakeSpec, BaseImage, CopySource, DockerInstruction, FilePlace, StageName, StepAction,
    StepChain, StepEnvironment,
};
use oast_model::units::TimeSpan;
use serde::Serialize;

use crate::state::workers::assignment::trust_of;
use crate::state::{Ledger, Run};

const SECTION_BYTES: usize = 16;

/// The common prefix of the indexes in one section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CacheSection([u8; SECTION_BYTES]);

impl CacheSection {
    /// The section of an index.
    pub(crate) fn of(index: &Digest) -> CacheSection {
        CacheSection(std::array::from_fn(|at| index.as_bytes()[at]))
    }

    /// The index of a key in this section.
    pub(crate) fn index(self, key: &Digest) -> Digest {
        let mut index = [0; 2 * SECTION_BYTES];
        index[..SECTION_BYTES].copy_from_slice(&self.0);
        index[SECTION_BYTES..].copy_from_slice(&key.as_bytes()[..SECTION_BYTES]);
        Digest::from_bytes(index)
    }
}

/// The sections of one step.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepSections {
    /// For all teams; None if the layer holds a team's data.
    pub shared: Option<CacheSection>,
    /// For the run's team.
    pub private: CacheSection,
    /// For the run's pull request, which adds layers to no other.
    pub own: Option<CacheSection>,
}

impl StepSections {
    /// From the widest section to the narrowest.
    pub(crate) fn all(&self) -> impl Iterator<Item = CacheSection> {
        self.shared
            .into_iter()
            .chain([self.private])
            .chain(self.own)
    }
}

/// A base and the steps on it, up to one of them.
#[derive(Clone, Copy)]
struct StepPrefix {
    digest: Digest,
    /// One of them uses the team's files, images, secrets or step caches.
    has_team_data: bool,
}

impl StepPrefix {
    fn sections(&self, owner: &str, scope: &TrustScope) -> StepSections {
        StepSections {
            shared: (!self.has_team_data).then(|| CacheSection::of(&self.digest)),
            private: CacheSection::of(&hash_inputs(&(self.digest, owner))),
            own: scope
                .is_pull_request()
                .then(|| CacheSection::of(&hash_inputs(&(self.digest, scope)))),
        }
    }
}

fn hash_inputs(inputs: &impl Serialize) -> Digest {
    Digest::of(&codec::encode(inputs))
}

/// The sections of each step of a run's bake, by number. A step that only changes settings has
/// those of the step before it.
pub(super) fn of_steps(ledger: &Ledger, run: &Run) -> Vec<StepSections> {
    let Some(pipeline) = &run.pipeline else {
        return Vec::new();
    };
    let (bake, scope) = (&pipeline.bake, trust_of(ledger, run));
    let trust = scope.of_plain_layers().clone();
    let owner = ledger.cache_owner(&run.team);
    let limited = ledger.limited_secrets(run, bake);
    let fresh = StepEnvironment::fresh();
    let mut all = Vec::new();
    // What a stage hands to those that start from it.
    let mut ends: BTreeMap<&StageName, (StepPrefix, StepEnvironment)> = BTreeMap::new();
    for chain in bake.chains() {
        let inherited = chain
            .from
            .stage()
            .and_then(|stage| ends.get(stage))
            .cloned();
        let (mut prefix, mut environment) =
            inherited.unwrap_or_else(|| (base_prefix(bake, chain, &trust), fresh.clone()));
        environment.env.extend(chain.env.clone());
        let mut sections = prefix.sections(&owner, &scope);
        all.push(sections);
        for step in chain.steps {
            let action = &step.action;
            if !action.is_setting() {
                let runs_commands = matches!(action, StepAction::Run(_) | StepAction::Ansible(_));
                let step_environment = match runs_commands && step.policy.is_none() {
                    true => &environment,
                    false => &fresh,
                };
                let secrets = action.secrets().iter();
                let limits: Vec<_> = secrets.map(|used| limited.get(&used.name)).collect();
                let settings = (
                    &step_environment.env,
                    &step_environment.workdir,
                    &step_environment.user,
                );
                // A pull request must not read what a branch made with a secret.
                let trust = match action.secrets().is_empty() {
                    true => &trust,
                    false => &scope,
                };
                prefix = StepPrefix {
                    digest: hash_inputs(&(
                        prefix.digest,
                        trust,
                        cache_relevant_action(action),
                        settings,
                        limits,
                    )),
                    has_team_data: prefix.has_team_data
                        || *trust != TrustScope::Protected
                        || uses_team_data(action),
                };
                sections = prefix.sections(&owner, &scope);
            }
            environment.set(action);
            all.push(sections);
        }
        ends.extend(chain.stage.map(|stage| (stage, (prefix, environment))));
    }
    all
}

fn base_prefix(bake: &BakeSpec, chain: StepChain<'_>, trust: &TrustScope) -> StepPrefix {
    let (source, has_team_data) = match chain.from {
        BaseImage::Distribution { .. } => {
            let mirror = bake.mirror.as_ref();
            let mirror = mirror.filter(|_| bake.lends_mirror_to(chain.from));
            let mirror = mirror.map(|mirror| (&mirror.url, trust));
            let sources = bake.sources_for(chain.from);
            let mut source = hash_inputs(&(chain.from, chain.packages, sources, mirror));
            if chain.stage.is_some() {
                source = hash_inputs(&(source, "without kernel"));
            }
            (source, mirror.is_some() && *trust != TrustScope::Protected)
        }
        BaseImage::File(file) => match &file.place {
            FilePlace::Url { checksum, .. } => (hash_inputs(&(file.format, checksum)), false),
            _ => (hash_inputs(&chain.from.to_string()), true),
        },
        BaseImage::Azure(image) => (hash_inputs(image), false),
        // Two channels may point to the same version.
        BaseImage::Image { image, .. } => (hash_inputs(image), true),
        // The image may be private, and several tags may name it.
        BaseImage::Registry(image) => {
            let repository = image.parse().ok().map(|name| (name.host, name.repository));
            (hash_inputs(&repository), true)
        }
        BaseImage::Scratch => (hash_inputs(chain.from), false),
        BaseImage::Template | BaseImage::Stage(_) => (hash_inputs(chain.from), true),
    };
    StepPrefix {
        digest: hash_inputs(&(bake.arch, source)),
        has_team_data,
    }
}

/// A step without the settings that have no effect on its layer.
fn cache_relevant_action(action: &StepAction) -> StepAction {
    let mut action = action.clone();
    match &mut action {
        StepAction::Run(run) => (run.timeout, run.retries) = (TimeSpan::from_secs(0), 0),
        StepAction::Ansible(play) => play.timeout = TimeSpan::from_secs(0),
        // Arguments and sources are in the key, where they count only if they have an effect.
        StepAction::Instruction(instruction) => {
            **instruction = DockerInstruction::new(&instruction.text, instruction.escape());
        }
        // Keys identify the content of files and downloads, not their location.
        StepAction::Copy(copy) if !matches!(copy.source, CopySource::Image { .. }) => {
            copy.from.clear();
            copy.list.clear();
            copy.exclude.clear();
            if let CopySource::Stage { stage } = &mut copy.source {
                stage.clear();
            }
        }
        _ => {}
    }
    action
}

fn uses_team_data(action: &StepAction) -> bool {
    let own = match action {
        StepAction::Run(run) => run.uses_caches(),
        // The ledger does not know the variables that earlier instructions give it.
        StepAction::Instruction(_) => true,
        StepAction::Copy(copy) => matches!(copy.source, CopySource::Image { .. }),
        _ => false,
    };
    own || !action.stages().is_empty()
        || !action.secrets().is_empty()
        || !action.sources().is_empty()
}

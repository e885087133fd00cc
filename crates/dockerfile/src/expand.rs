//! Replaces a stage's `dockerfile` by the stages that its target needs, with a step per instruction.
//!
//! The target takes the name of the pipeline's stage, such as `web`. The others are `web.NAME`, or
//! `web.INDEX` if they have no name. An image that `--from` names becomes a stage without steps.

mod context;
mod instructions;
mod scripts;
mod stages;
mod warnings;

use std::collections::BTreeMap;

use context::ContextRead;
pub use context::{DOCKERFILE_BYTES_MAX, RepositoryFiles, names_below};
use oast_model::document::reader::shorten_for_message;
use oast_model::pipeline::{Arch, BakeSpec, BaseImage, BuildStage, DockerfileBuild};
use stages::StageExpander;

use crate::error::{DockerfileError, InstructionError, suggestion_hint};
use crate::file::ParsedDockerfile;
use crate::path::{clean, join_inside};

/// The most stages of a bake, after the expansion.
const STAGES_MAX: usize = 256;
/// The most steps in the stages of a bake, after the expansion.
const STEPS_MAX: usize = 20_000;

/// What the Dockerfiles of a bake become.
#[derive(Debug, Default)]
pub struct DockerfileExpansion {
    /// The new value of `bake.stages`. It is incomplete if there are errors.
    pub stages: Vec<BuildStage>,
    /// Why the bake cannot run.
    pub errors: Vec<DockerfileError>,
    /// What is probably not intended, such as an argument that no `ARG` declares.
    pub warnings: Vec<DockerfileError>,
    /// The paths of the Dockerfiles that were read and parsed.
    pub dockerfiles: Vec<String>,
    reads: Vec<ContextRead>,
}

impl DockerfileExpansion {
    /// The place of an instruction that would read this repository path, or something inside it.
    pub fn reader_of(&self, path: &str) -> Option<&str> {
        let read = self.reads.iter().find(|read| read.overlaps(path))?;
        Some(&read.place)
    }
}

/// Expands every Dockerfile of a bake. `pipeline_file` is the name that errors in its keys show.
pub fn expand(
    bake: &BakeSpec,
    pipeline_file: &str,
    files: &dyn RepositoryFiles,
) -> DockerfileExpansion {
    let mut all = DockerfileExpansion::default();
    for stage in &bake.stages {
        let Some(build) = &stage.dockerfile else {
            all.stages.push(stage.clone());
            continue;
        };
        let request = ExpansionRequest {
            name: &stage.name,
            has_own_steps: !stage.steps.is_empty() || !stage.env.is_empty(),
            build,
            arch: bake.arch,
            pipeline_file,
            files,
        };
        request.add_to(&mut all);
        // The stage's own steps continue from the target, and so inherit its configuration.
        if let Some(target) = all.stages.last().filter(|_| request.has_own_steps) {
            let from = BaseImage::Stage(target.name.clone());
            all.stages.push(BuildStage {
                from,
                dockerfile: None,
                ..stage.clone()
            });
        }
        let steps: usize = all.stages.iter().map(|stage| stage.steps.len()).sum();
        if all.stages.len() > STAGES_MAX || steps > STEPS_MAX {
            let message =
                format!("the bake exceeds the limit of {STAGES_MAX} stages or {STEPS_MAX} steps");
            all.errors
                .push(request.key_error(message, "split the pipeline"));
            break;
        }
    }
    all
}

/// Checks a Dockerfile without its pipeline and its context, for the last stage and those it needs.
pub fn check_dockerfile(file: &str, text: &str) -> DockerfileExpansion {
    let mut build = DockerfileBuild::new("Dockerfile");
    let ids = crate::summary::summary(text).unwrap_or_default().secrets;
    let secrets = ids
        .into_iter()
        .filter_map(|id| Some((id, "secret".parse().ok()?)));
    build.secrets = secrets.collect();
    let mut expansion = expand_alone(&build, &context::LoneDockerfile(text));
    // The keys are made up here, so nobody could act on a warning about them.
    let is_own = |warning: &DockerfileError| warning.file == build.path;
    expansion.warnings.retain(is_own);
    for problem in expansion.errors.iter_mut().chain(&mut expansion.warnings) {
        file.clone_into(&mut problem.file);
    }
    expansion
}

/// Expands one Dockerfile as the stage `web`.
pub(crate) fn expand_alone(
    build: &DockerfileBuild,
    files: &dyn RepositoryFiles,
) -> DockerfileExpansion {
    let request = ExpansionRequest {
        name: "web",
        has_own_steps: false,
        build,
        arch: Arch::default(),
        pipeline_file: "oast.yaml",
        files,
    };
    let mut expansion = DockerfileExpansion::default();
    request.add_to(&mut expansion);
    expansion
}

/// One stage of a pipeline that has a Dockerfile.
struct ExpansionRequest<'a> {
    name: &'a str,
    has_own_steps: bool,
    build: &'a DockerfileBuild,
    arch: Arch,
    pipeline_file: &'a str,
    files: &'a dyn RepositoryFiles,
}

impl ExpansionRequest<'_> {
    fn add_to(&self, all: &mut DockerfileExpansion) {
        let path = clean(&self.build.path);
        all.reads
            .push(ContextRead::whole(format!("stage {}", self.name), &path));
        let (file, target, globals) = match self.prepare(&path) {
            Ok(prepared) => prepared,
            Err(errors) => return all.errors.extend(errors),
        };
        all.dockerfiles.push(path);
        let first_error = all.errors.len();
        StageExpander::new(self, &file, target, globals, all).run();
        all.errors[first_error..].sort_by_key(|error| error.line);
        all.errors.dedup();
        all.warnings.dedup();
    }

    /// The parsed file, the index of its target and the values of its global arguments.
    fn prepare(
        &self,
        path: &str,
    ) -> Result<(ParsedDockerfile, usize, BTreeMap<String, String>), Vec<DockerfileError>> {
        let Some(text) = context::read_text(self.files, path).map_err(|error| vec![error])? else {
            let message = format!(
                "the file {} does not exist in the repository",
                shorten_for_message(path)
            );
            return Err(vec![self.key_error(message, self.missing_file_hint(path))]);
        };
        let file = ParsedDockerfile::parse(path, &text)?;
        let target = match &self.build.target {
            None => file.stages.len() - 1,
            Some(name) => file.stage_named(name).ok_or_else(|| {
                let names = file
                    .stages
                    .iter()
                    .filter_map(|one| one.from.name.as_deref());
                let message = format!("{path} has no stage `{}`", shorten_for_message(name));
                let names = Vec::from_iter(names);
                let hint = match names.is_empty() {
                    true => format!(
                        "name a stage with `FROM IMAGE AS {}`, or remove `target` to build the last one",
                        shorten_for_message(name)
                    ),
                    false => suggestion_hint(name, &names),
                };
                vec![self.key_error(message, hint)]
            })?,
        };
        let globals = file.global_values(&self.build.args, self.arch, &file.stages[target]);
        Ok((file, target, globals.map_err(|error| vec![error])?))
    }

    fn missing_file_hint(&self, path: &str) -> String {
        const RULE: &str = "set `dockerfile` to a path relative to the repository root";
        let beside = self.pipeline_file.rsplit_once('/');
        let beside = beside.map(|(directory, _)| join_inside(directory, path));
        match beside.filter(|beside| beside != path && self.files.may_have(beside)) {
            Some(beside) => format!("{RULE}: write `{}`", shorten_for_message(&beside)),
            None => context::similar_path(self.files, path).unwrap_or_else(|| RULE.to_owned()),
        }
    }

    /// A problem with the `dockerfile` key.
    fn key_error(&self, message: impl Into<String>, hint: impl Into<String>) -> DockerfileError {
        InstructionError::new(message, hint).at(self.pipeline_file, self.build.line)
    }
}

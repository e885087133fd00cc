//! Finds the stages that a target needs, and what each `FROM` and `--from` names.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use oast_model::document::reader::shorten_for_message;
use oast_model::pipeline::{BaseImage, BuildStage, RegistryImage, StageName, too_many_layers};

use super::context::LoadedContext;
use super::scripts::script_words;
use super::{DockerfileExpansion, ExpansionRequest};
use crate::error::{InstructionError, InstructionResult, instruction_error};
use crate::file::{ParsedDockerfile, PlacedInstruction};
use crate::instruction::Instruction;
use crate::lines::LogicalLine;

/// Expands one file.
pub(super) struct StageExpander<'a> {
    pub request: &'a ExpansionRequest<'a>,
    pub file: &'a ParsedDockerfile,
    /// The values of the global arguments.
    pub globals: BTreeMap<String, String>,
    /// The loaded contexts by name; the main one's is empty.
    pub contexts: BTreeMap<String, Rc<LoadedContext>>,
    /// The entries of the `dockerfile` key that the file uses, each after the name of its map.
    pub used: BTreeSet<(&'static str, String)>,
    /// The size of the steps so far.
    pub bytes: usize,
    /// The words of the file's commands that may be scripts.
    pub script_words: Vec<String>,
    pub result: &'a mut DockerfileExpansion,
    target: usize,
    /// The stages that are needed but not yet expanded. Each needs only earlier ones.
    pending: BTreeSet<usize>,
    /// The stages without steps that stand for images.
    images: Vec<BuildStage>,
}

/// What a name in `FROM` or `--from` stands for.
enum NamedBase {
    /// A stage of this file.
    Own(usize),
    Other(Box<BaseImage>),
}

impl<'a> StageExpander<'a> {
    pub(super) fn new(
        request: &'a ExpansionRequest<'a>,
        file: &'a ParsedDockerfile,
        target: usize,
        globals: BTreeMap<String, String>,
        result: &'a mut DockerfileExpansion,
    ) -> StageExpander<'a> {
        StageExpander {
            request,
            file,
            globals,
            contexts: BTreeMap::new(),
            used: BTreeSet::new(),
            bytes: 0,
            script_words: script_words(file),
            result,
            target,
            pending: BTreeSet::from([target]),
            images: Vec::new(),
        }
    }

    /// Adds the stages to the result, with the target last.
    pub(super) fn run(mut self) {
        let (errors, mut stages) = (self.result.errors.len(), Vec::new());
        if let Err(error) = self.load_contexts() {
            return self.result.errors.push(error);
        }
        while let Some(index) = self.pending.pop_last() {
            stages.push(self.expand_stage(index));
        }
        if self.result.errors.len() == errors {
            self.warn_of_unused_keys();
        }
        self.result.stages.append(&mut self.images);
        self.result.stages.extend(stages.into_iter().rev());
    }

    fn expand_stage(&mut self, index: usize) -> BuildStage {
        let parsed = &self.file.stages[index];
        let mut stage = BuildStage::new(self.stage_name(index), BaseImage::Scratch);
        let mut instructions = Vec::new();
        match self.base_of(index) {
            Ok(NamedBase::Own(parent)) => {
                stage.from = BaseImage::Stage(self.need(parent));
                instructions.extend(self.triggers(parent));
            }
            Ok(NamedBase::Other(base)) => {
                self.warn_of_unknown_stage(&parsed.from.image, &base, index, parsed.header.line);
                stage.from = *base;
            }
            Err(error) => self.report(error, parsed.header.line),
        }
        instructions.extend(parsed.instructions.iter().cloned());
        if instructions.is_empty() {
            // Only a step tells the bake that this base is that of a Dockerfile.
            instructions.push(PlacedInstruction {
                source: parsed.header.clone(),
                parsed: Instruction::From(parsed.from.clone()),
            });
        }
        for placed in &instructions {
            match self.step(index, placed) {
                Ok(step) => {
                    self.warn_of_instruction(placed);
                    stage.steps.push(step);
                }
                Err(error) => self.report(error, placed.source.line),
            }
            if self.is_too_large() {
                self.pending.clear();
                break;
            }
        }
        if let Some(why) = too_many_layers(stage.from.fewest_layers(), &stage.steps) {
            let error = InstructionError::new(why, "combine commands into one RUN");
            self.report(error, parsed.header.line);
        }
        stage
    }

    fn report(&mut self, error: InstructionError, line: u32) {
        self.result.errors.push(error.at(&self.file.path, line));
    }

    /// The instructions that a stage's `ONBUILD` lines add to the stages that start from it.
    fn triggers(&self, parent: usize) -> Vec<PlacedInstruction> {
        let instructions = self.file.stages[parent].instructions.iter();
        let triggers = instructions.filter_map(|placed| {
            let Instruction::OnBuild(text) = &placed.parsed else {
                return None;
            };
            let source = LogicalLine {
                text: text.clone(),
                ..placed.source.clone()
            };
            let parsed = Instruction::parse(text, &source.heredocs, self.file.escape).ok()?;
            Some(PlacedInstruction { source, parsed })
        });
        triggers.collect()
    }

    fn stage_name(&self, index: usize) -> StageName {
        let outer = self.request.name;
        match &self.file.stages[index].from.name {
            _ if index == self.target && !self.request.has_own_steps => outer.to_owned(),
            Some(name) => format!("{outer}.{name}"),
            None => format!("{outer}.{index}"),
        }
    }

    fn need(&mut self, index: usize) -> StageName {
        self.pending.insert(index);
        self.stage_name(index)
    }

    fn base_of(&mut self, index: usize) -> InstructionResult<NamedBase> {
        let stage = &self.file.stages[index];
        let scope = self.file.scope(&self.globals);
        if let Some(platform) = &stage.from.platform {
            check_platform(&scope.word(platform)?, self.request.arch.as_str())?;
        }
        let name = scope.word(&stage.from.image)?;
        if self.request.build.contexts.contains_key(&name) {
            let message = format!(
                "`{}` is a directory in `dockerfile.contexts`",
                shorten_for_message(&name)
            );
            return instruction_error(message, "use `FROM scratch`, and copy from that directory");
        }
        let earlier = self.file.stage_named(&name).filter(|own| *own < index);
        self.resolve(&name, earlier, stage.header.line)
            .map_err(|mut error| {
                if stage.from.image.contains('$') {
                    "set its variables with ARG before the first FROM or in `dockerfile.args`"
                        .clone_into(&mut error.hint);
                }
                error
            })
    }

    /// The stage that holds the files of a `--from` in stage `index`.
    pub(super) fn source_stage(
        &mut self,
        name: &str,
        index: usize,
        line: u32,
    ) -> InstructionResult<StageName> {
        let short_name = shorten_for_message(name);
        if name.contains('$') {
            let hint = "add a stage `FROM $VARIABLE AS NAME`, and use that name";
            return instruction_error(
                format!("`--from` cannot contain a variable, found `{short_name}`"),
                hint,
            );
        }
        let own = name
            .parse::<usize>()
            .ok()
            .or_else(|| self.file.stage_named(name));
        if own.is_some_and(|own| own >= index) {
            let message = format!("`{short_name}` is not an earlier stage");
            return instruction_error(message, "use a stage that is defined above this one");
        }
        let base = match self.resolve(name, own, line)? {
            NamedBase::Own(own) => return Ok(self.need(own)),
            NamedBase::Other(base) => *base,
        };
        self.warn_of_unknown_stage(name, &base, index, line);
        if let BaseImage::Stage(stage) = base {
            return Ok(stage);
        }
        let mut images = self.images.iter();
        if let Some(image) = images.find(|image| is_same_base(&image.from, &base)) {
            return Ok(image.name.clone());
        }
        let stage = format!("{}.{}-image", self.request.name, self.images.len() + 1);
        self.images.push(BuildStage::new(stage.clone(), base));
        Ok(stage)
    }

    /// Looks a name up in `dockerfile.bases`, then among the stages, and last in a registry.
    fn resolve(
        &mut self,
        name: &str,
        own: Option<usize>,
        line: u32,
    ) -> InstructionResult<NamedBase> {
        let image = RegistryImage {
            place: Some(format!("line {line} of {}", self.file.path)),
            ..RegistryImage::new(name)
        };
        let replacement = self.request.build.bases.iter().find(|(key, _)| match own {
            Some(own) => self.file.stage_named(key) == Some(own),
            None => {
                key.as_str() == name || is_same_image(&RegistryImage::new(key.as_str()), &image)
            }
        });
        let base = match (replacement, own) {
            (Some((key, base)), _) => {
                self.used.insert(("bases", key.clone()));
                base.clone()
            }
            (None, Some(own)) => return Ok(NamedBase::Own(own)),
            (None, None) if name == "scratch" => BaseImage::Scratch,
            (None, None) => {
                if let Err(why) = image.parse() {
                    let hint = "use an earlier stage, or an image such as `node:22`";
                    return instruction_error(
                        format!("the image `{}` {why}", shorten_for_message(name)),
                        hint,
                    );
                }
                BaseImage::Registry(image)
            }
        };
        Ok(NamedBase::Other(Box::new(base)))
    }
}

/// Whether two names, such as `node` and `docker.io/library/node:latest`, mean one image.
fn is_same_image(one: &RegistryImage, other: &RegistryImage) -> bool {
    one.parse().is_ok_and(|one| other.parse() == Ok(one))
}

fn is_same_base(one: &BaseImage, other: &BaseImage) -> bool {
    match (one, other) {
        (BaseImage::Registry(one), BaseImage::Registry(other)) => is_same_image(one, other),
        _ => one == other,
    }
}

/// All stages run on the bake's architecture, without emulation.
fn check_platform(platform: &str, arch: &str) -> InstructionResult<()> {
    let lowercase = platform.to_ascii_lowercase();
    let platform_arch = match lowercase.strip_prefix("linux/").unwrap_or(&lowercase) {
        "" | "linux" => arch,
        "x86_64" | "amd64/v1" => "amd64",
        "aarch64" | "arm64/v8" => "arm64",
        other => other,
    };
    if platform_arch != arch {
        let message = format!(
            "the platform `{}` does not match the bake's platform (linux/{arch})",
            shorten_for_message(platform)
        );
        return instruction_error(message, "remove `--platform`, or set `bake.arch`");
    }
    Ok(())
}

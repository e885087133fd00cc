//! Makes the step of one instruction: its text, and what it needs of the pipeline.

use std::rc::Rc;

use oast_model::document::reader::shorten_for_message;
use oast_model::document::suggest::nearest_match;
use oast_model::pipeline::{
    BakeStep, DockerInstruction, InstructionOrigin, SecretDelivery, SecretUse, StepAction, rules,
};

use super::context::{ContextRead, LoadedContext};
use super::stages::StageExpander;
use crate::error::{DockerfileError, InstructionError, InstructionResult, instruction_error};
use crate::file::PlacedInstruction;
use crate::instruction::{Instruction, MountKind, MountOptions, is_remote};
use crate::path::clean;

/// The most bytes in the steps of one file, which the ledger stores with each run.
const STEPS_BYTES_MAX: usize = 1 << 20;
/// What a step counts for, besides its texts.
const STEP_BYTES: usize = 128;
/// The arguments that `RUN` receives without an `ARG`, in either case.
const PROXY_ARGUMENTS: [&str; 5] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "FTP_PROXY",
    "NO_PROXY",
    "ALL_PROXY",
];

impl StageExpander<'_> {
    pub(super) fn load_contexts(&mut self) -> Result<(), DockerfileError> {
        let (request, path) = (self.request, &self.file.path);
        let beside = path.rsplit_once('/').map_or("", |(directory, _)| directory);
        let main = request.build.context.as_deref().unwrap_or(beside);
        let contexts = request.build.contexts.iter();
        let contexts = contexts.map(|(name, directory)| (name.as_str(), directory.as_str(), None));
        let own_rules = Some(format!("{path}.dockerignore"));
        for (name, directory, rules) in contexts.chain([("", main, own_rules)]) {
            let directory = clean(directory);
            if !directory.is_empty() && !request.files.may_have(&directory) {
                let message = format!(
                    "the directory {} does not exist in the repository",
                    shorten_for_message(&directory)
                );
                let hint = "use a path relative to the repository root";
                return Err(request.key_error(message, hint));
            }
            let context = LoadedContext::load(request.files, &directory, rules)?;
            self.contexts.insert(name.to_owned(), Rc::new(context));
        }
        Ok(())
    }

    /// The step of an instruction in stage `index`.
    pub(super) fn step(
        &mut self,
        index: usize,
        placed: &PlacedInstruction,
    ) -> InstructionResult<BakeStep> {
        let (build, source) = (self.request.build, &placed.source);
        let mut stored = DockerInstruction {
            heredocs: source.heredocs.clone(),
            has_layer: placed.parsed.has_layer(),
            ..DockerInstruction::new(&source.text, self.file.escape)
        };
        self.bytes += STEP_BYTES + source.text.len();
        self.bytes += source.heredocs.iter().map(String::len).sum::<usize>();
        self.check_size()?;
        match &placed.parsed {
            Instruction::Arg(args) => {
                for (name, default) in args {
                    let global = self.globals.get(name).filter(|_| default.is_none());
                    if let Some(value) = build.args.get(name).or(global) {
                        stored.args.insert(name.clone(), value.clone());
                    }
                }
            }
            Instruction::Run(run) => {
                (stored.timeout, stored.network) = (build.timeout, build.network);
                let proxies = build
                    .args
                    .iter()
                    .filter(|(name, _)| is_proxy_argument(name));
                stored.args = proxies
                    .map(|(name, value)| (name.clone(), value.clone()))
                    .collect();
                for mount in run
                    .mounts
                    .iter()
                    .filter(|one| one.kind == MountKind::Secret)
                {
                    self.add_secret(mount, source.line, &mut stored)?;
                }
            }
            _ => {}
        }
        self.bytes += stored.args.values().map(String::len).sum::<usize>();
        for (from, path) in placed.parsed.inputs() {
            let origin = self.origin(from, path, index, source.line)?;
            let size: usize = origin.context.ignore.iter().map(String::len).sum();
            if stored.origins.insert(from.to_owned(), origin).is_none() {
                self.bytes += size;
            }
        }
        self.check_size()?;
        crate::lower::check_instruction(&placed.parsed, &stored)?;
        let has_secrets = !stored.secrets.is_empty();
        Ok(BakeStep {
            // The title must outlast the instruction, which the bake replaces.
            name: Some(stored.to_string()),
            line: source.line,
            file: Some(self.file.path.clone()),
            allow_secrets_in_image: build.allow_secrets_in_image.filter(|_| has_secrets),
            ..BakeStep::new(StepAction::Instruction(Box::new(stored)))
        })
    }

    pub(super) const fn is_too_large(&self) -> bool {
        self.bytes > STEPS_BYTES_MAX
    }

    fn check_size(&self) -> InstructionResult<()> {
        if self.is_too_large() {
            let message =
                format!("the steps and their .dockerignore rules exceed {STEPS_BYTES_MAX} bytes");
            return instruction_error(
                message,
                "move long scripts into files, and shorten .dockerignore",
            );
        }
        Ok(())
    }

    fn origin(
        &mut self,
        from: &str,
        path: &str,
        index: usize,
        line: u32,
    ) -> InstructionResult<InstructionOrigin> {
        let Some(context) = self.contexts.get(from).cloned() else {
            return Ok(InstructionOrigin {
                stage: Some(self.source_stage(from, index, line)?),
                ..InstructionOrigin::default()
            });
        };
        if is_remote(path) {
            return Ok(InstructionOrigin::default());
        }
        self.used.insert(("contexts", from.to_owned()));
        self.result.reads.push(ContextRead {
            place: format!("line {line} of {}", self.file.path),
            context: Rc::clone(&context),
            source: path.to_owned(),
        });
        context.check_source(self.request.files, path)?;
        Ok(InstructionOrigin {
            stage: None,
            context: context.stored.clone(),
        })
    }

    /// Grants a secret only if the pipeline names it: a Dockerfile cannot choose a team's secrets.
    fn add_secret(
        &mut self,
        mount: &MountOptions,
        line: u32,
        stored: &mut DockerInstruction,
    ) -> InstructionResult<()> {
        let (id, is_required) = (mount.secret_id()?, mount.is_required()?);
        let Some(name) = self.request.build.secrets.get(id) else {
            let id = shorten_for_message(id);
            let missing = InstructionError::new(
                format!("the secret `{id}` is not provided"),
                format!("add `secrets: {{ {id}: TEAM_SECRET }}` to the stage's `dockerfile`"),
            );
            if is_required {
                return Err(missing);
            }
            self.result.warnings.push(missing.at(&self.file.path, line));
            return Ok(());
        };
        self.used.insert(("secrets", id.to_owned()));
        let mut deliveries = Vec::new();
        if let Some(variable) = mount.get("env") {
            if let Err(why) = rules::check_variable_name(variable) {
                return instruction_error(
                    format!("`{}` {why}", shorten_for_message(variable)),
                    "correct `env`",
                );
            }
            deliveries.push(SecretDelivery::Env(variable.to_owned()));
        }
        if deliveries.is_empty() || mount.get("target").is_some() {
            deliveries.push(SecretDelivery::File(name.to_string()));
        }
        stored.secret_ids.insert(id.to_owned(), name.clone());
        for delivery in deliveries {
            let name = name.clone();
            let secret_use = SecretUse { name, delivery };
            if !stored.secrets.contains(&secret_use) {
                stored.secrets.push(secret_use);
            }
        }
        Ok(())
    }

    pub(super) fn warn_of_unused_keys(&mut self) {
        let (request, file) = (self.request, self.file);
        let all = file.stages.iter().flat_map(|stage| &stage.instructions);
        let mut declared: Vec<&str> = self.globals.keys().map(String::as_str).collect();
        for placed in all.chain(&file.globals) {
            if let Instruction::Arg(args) = &placed.parsed {
                declared.extend(args.iter().map(|(name, _)| name.as_str()));
            }
        }
        for name in request.build.args.keys() {
            if !declared.contains(&name.as_str()) && !is_proxy_argument(name) {
                let hint = match nearest_match(name, declared.iter().copied()) {
                    Some(meant) => format!("did you mean `{meant}`?"),
                    None => "declare it with ARG, or remove it from `args`".to_owned(),
                };
                let message = format!("{} has no `ARG {}`", file.path, shorten_for_message(name));
                self.result.warnings.push(request.key_error(message, hint));
            }
        }
        let secrets = request.build.secrets.keys().map(|key| ("secrets", key));
        let contexts = request.build.contexts.keys().map(|key| ("contexts", key));
        let bases = request.build.bases.keys().map(|key| ("bases", key));
        for (map, key) in secrets.chain(contexts).chain(bases) {
            if !self.used.contains(&(map, key.clone())) {
                let message = format!(
                    "none of the stages built from {} uses `{}` from `{map}`",
                    file.path,
                    shorten_for_message(key)
                );
                let hint = "use the name as it appears in the Dockerfile, or remove it";
                self.result.warnings.push(request.key_error(message, hint));
            }
        }
    }
}

fn is_proxy_argument(name: &str) -> bool {
    let mut proxy_name = PROXY_ARGUMENTS.iter();
    proxy_name.any(|proxy_name| proxy_name.eq_ignore_ascii_case(name))
}

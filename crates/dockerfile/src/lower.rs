//! Turns instructions into ordinary steps, one for one, once the bases' configurations are known.

mod copy;
mod run;
mod settings;

use std::collections::BTreeMap;

use oast_model::container::ContainerConfig;
use oast_model::pipeline::{
    BakeSpec, BaseImage, BuildContext, BuildStage, CopySource, DockerInstruction, StageName,
    StepAction,
};

use crate::error::{DockerfileError, InstructionError, InstructionResult, instruction_error};
use crate::instruction::Instruction;
use crate::variables::VariableScope;

/// The `PATH` of an image that sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Replaces every instruction of the bake's stages, and returns the final configuration of each
/// stage, also of those without a Dockerfile. `base_config` is not asked about stages.
pub fn lower(
    bake: &mut BakeSpec,
    base_config: &dyn Fn(&BaseImage) -> ContainerConfig,
) -> Result<BTreeMap<StageName, ContainerConfig>, DockerfileError> {
    lower_stages(&mut bake.stages, base_config)
}

pub(crate) fn lower_stages(
    stages: &mut [BuildStage],
    base_config: &dyn Fn(&BaseImage) -> ContainerConfig,
) -> Result<BTreeMap<StageName, ContainerConfig>, DockerfileError> {
    let mut finished: BTreeMap<StageName, StageState> = BTreeMap::new();
    for stage in stages {
        let mut state = match &stage.from {
            BaseImage::Stage(parent) => {
                let state = finished.get(parent).cloned().unwrap_or_default();
                match pipeline_stage(parent) == pipeline_stage(&stage.name) {
                    true => state.continued(),
                    false => StageState::new(state.config),
                }
            }
            base => StageState::new(base_config(base)),
        };
        state.lower_stage(stage)?;
        finished.insert(stage.name.clone(), state);
    }
    let configs = finished.into_iter();
    Ok(configs.map(|(name, state)| (name, state.config)).collect())
}

/// The pipeline's stage from whose Dockerfile a stage was expanded.
fn pipeline_stage(name: &str) -> &str {
    name.split('.').next().unwrap_or(name)
}

/// Reports the mistakes of an instruction that do not depend on the value of a variable.
pub(crate) fn check_instruction(
    parsed: &Instruction,
    stored: &DockerInstruction,
) -> InstructionResult<()> {
    let mut state = StageState {
        is_base_unknown: true,
        ..StageState::default()
    };
    match state.lower(parsed, stored) {
        Err(error) if !error.is_deferred => Err(error),
        _ => Ok(()),
    }
}

/// What the instructions of a stage have established so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct StageState {
    pub config: ContainerConfig,
    /// The arguments and the variables of `config`. The later instruction wins.
    variables: BTreeMap<String, String>,
    /// Whether this stage has a `CMD`. `ENTRYPOINT` clears only an inherited one.
    has_own_cmd: bool,
    is_base_unknown: bool,
}

impl StageState {
    fn new(config: ContainerConfig) -> StageState {
        StageState {
            variables: config.env.clone(),
            config,
            ..StageState::default()
        }
    }

    /// The start of a later stage of the same file. It inherits the arguments, and already has the
    /// `ONBUILD` triggers among its steps.
    fn continued(mut self) -> StageState {
        self.config.on_build.clear();
        self.has_own_cmd = false;
        // Each `FROM` sets the variables of its base again.
        self.variables.extend(self.config.env.clone());
        self
    }

    fn lower_stage(&mut self, stage: &mut BuildStage) -> Result<(), DockerfileError> {
        let triggers = std::mem::take(&mut self.config.on_build);
        self.set_env(stage.env.clone());
        for step in &mut stage.steps {
            match &step.action {
                StepAction::Instruction(stored) => {
                    let lowered = match triggers.first() {
                        Some(first) => instruction_error(
                            format!(
                                "the base {} has ONBUILD triggers, such as `{first}`",
                                stage.from
                            ),
                            "use a base without triggers, and add those instructions here",
                        ),
                        None => self.lower_stored(stored),
                    };
                    let file = step.file.as_deref().unwrap_or_default();
                    step.action = lowered.map_err(|error| error.at(file, step.line))?;
                }
                StepAction::Env(env) => self.set_env(env.clone()),
                StepAction::Workdir(path) => self.config.workdir = Some(path.clone()),
                StepAction::User(user) => self.config.user = Some(user.clone()),
                _ => {}
            }
        }
        Ok(())
    }

    fn lower_stored(&mut self, stored: &DockerInstruction) -> InstructionResult<StepAction> {
        let parsed = Instruction::parse(&stored.text, &stored.heredocs, stored.escape())?;
        if !self.config.env.contains_key("PATH") {
            self.set_env([("PATH".to_owned(), DEFAULT_PATH.to_owned())]);
        }
        self.lower(&parsed, stored)
    }

    /// Applies an instruction, and returns its step.
    pub(crate) fn lower(
        &mut self,
        parsed: &Instruction,
        stored: &DockerInstruction,
    ) -> InstructionResult<StepAction> {
        match parsed {
            Instruction::Run(run) => self.lower_run(run, stored).map(StepAction::Run),
            Instruction::Copy(copy) => self.lower_copy(copy, stored).map(StepAction::Copy),
            Instruction::Workdir(path) => self.lower_workdir(path, stored).map(StepAction::Copy),
            // Later steps carry all that they need, so this one only keeps the instruction's row.
            setting => self
                .apply_setting(setting, stored)
                .map(|()| StepAction::Env(BTreeMap::new())),
        }
    }

    fn set_env(&mut self, pairs: impl IntoIterator<Item = (String, String)>) {
        for (name, value) in pairs {
            self.variables.insert(name.clone(), value.clone());
            self.config.env.insert(name, value);
        }
    }

    fn scope(&self, stored: &DockerInstruction) -> VariableScope<'_> {
        VariableScope {
            values: (!self.is_base_unknown).then_some(&self.variables),
            escape: stored.escape(),
        }
    }

    fn workdir(&self) -> &str {
        self.config.workdir.as_deref().unwrap_or("/")
    }

    /// The arguments that run a command in shell form.
    fn in_shell(&self, command: &str) -> Vec<String> {
        let mut arguments = match self.config.shell.is_empty() {
            true => vec!["/bin/sh".to_owned(), "-c".to_owned()],
            false => self.config.shell.clone(),
        };
        arguments.push(command.to_owned());
        arguments
    }
}

/// The files that an instruction's `from` names.
fn resolve_copy_source(
    stored: &DockerInstruction,
    from: &str,
) -> InstructionResult<(CopySource, BuildContext)> {
    let origin = stored.origins.get(from).ok_or_else(|| {
        let message = format!("the source `{from}` was not resolved");
        InstructionError::new(
            message,
            "upgrade all workers to the same version, and start a new run",
        )
    })?;
    let source = match origin.stage.clone() {
        Some(stage) => CopySource::Stage { stage },
        None => CopySource::Commit,
    };
    Ok((source, origin.context.clone()))
}

/// Parses the permissions of `--chmod` or of a mount.
fn parse_mode(text: &str) -> InstructionResult<u32> {
    match u32::from_str_radix(text, 8) {
        Ok(mode) if mode <= 0o7777 && !text.starts_with('+') => Ok(mode),
        _ => instruction_error(
            format!("`{text}` is not an octal mode"),
            "use a mode such as 0755, or use `RUN chmod` for a symbolic mode",
        ),
    }
}

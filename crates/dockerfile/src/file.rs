//! A whole Dockerfile: its global arguments and its stages.

use std::collections::BTreeMap;

use oast_model::pipeline::Arch;

use crate::error::{DockerfileError, InstructionError, InstructionResult, instruction_error};
use crate::instruction::{FromInstruction, Instruction};
use crate::lines::{LogicalLine, split_instructions};
use crate::variables::VariableScope;

/// The most instructions in a file, and the most steps that it becomes.
pub(crate) const INSTRUCTIONS_MAX: usize = 2000;
/// The most bytes in the variables of one scope.
pub(crate) const VARIABLES_BYTES_MAX: usize = 256 << 10;

/// A file without syntax errors. It has at least one stage.
#[derive(Debug, Clone)]
pub(crate) struct ParsedDockerfile {
    pub path: String,
    pub escape: char,
    /// The `ARG` instructions before the first `FROM`.
    pub globals: Vec<PlacedInstruction>,
    pub stages: Vec<ParsedStage>,
}

#[derive(Debug, Clone)]
pub(crate) struct ParsedStage {
    pub from: FromInstruction,
    /// The line of its `FROM`.
    pub header: LogicalLine,
    pub instructions: Vec<PlacedInstruction>,
}

#[derive(Debug, Clone)]
pub(crate) struct PlacedInstruction {
    pub source: LogicalLine,
    pub parsed: Instruction,
}

impl ParsedDockerfile {
    /// Parses a file, or returns all its syntax errors.
    pub(crate) fn parse(path: &str, text: &str) -> Result<ParsedDockerfile, Vec<DockerfileError>> {
        let (escape, lines) = split_instructions(path, text).map_err(|error| vec![error])?;
        if let Some(excess) = lines.get(INSTRUCTIONS_MAX) {
            let message = format!("the file exceeds the limit of {INSTRUCTIONS_MAX} instructions");
            let error = InstructionError::new(message, "combine instructions, or split the file");
            return Err(vec![error.at(path, excess.line)]);
        }
        let mut file = ParsedDockerfile {
            path: path.to_owned(),
            escape,
            globals: Vec::new(),
            stages: Vec::new(),
        };
        let mut errors = Vec::new();
        for source in lines {
            let line = source.line;
            match Instruction::parse(&source.text, &source.heredocs, escape) {
                // After an invalid FROM, its instructions would all seem misplaced.
                Ok(_) if !errors.is_empty() => {}
                parsed => {
                    let added = parsed.and_then(|parsed| file.add(source, parsed));
                    errors.extend(added.err().map(|error| error.at(path, line)));
                }
            }
        }
        if errors.is_empty() && file.stages.is_empty() {
            let error = InstructionError::new(
                "the file has no FROM instruction",
                "start with `FROM IMAGE`",
            );
            errors.push(error.at(path, 1));
        }
        if errors.is_empty() {
            Ok(file)
        } else {
            Err(errors)
        }
    }

    fn add(&mut self, source: LogicalLine, parsed: Instruction) -> InstructionResult<()> {
        if let Instruction::From(from) = parsed {
            if let Some(name) = &from.name
                && self.stage_named(name).is_some()
            {
                return instruction_error(
                    format!("two stages are named `{name}`"),
                    "rename one of them",
                );
            }
            self.stages.push(ParsedStage {
                from,
                header: source,
                instructions: Vec::new(),
            });
            return Ok(());
        }
        let list = match (self.stages.last_mut(), &parsed) {
            (Some(stage), _) => &mut stage.instructions,
            (None, Instruction::Arg(_)) => &mut self.globals,
            (None, _) => {
                return instruction_error(
                    "only ARG can come before FROM",
                    "move the line below FROM",
                );
            }
        };
        list.push(PlacedInstruction { source, parsed });
        Ok(())
    }

    /// The index of the stage with this name, in any case.
    pub(crate) fn stage_named(&self, name: &str) -> Option<usize> {
        self.stages.iter().position(|stage| {
            let own = stage.from.name.as_deref();
            own.is_some_and(|own| own.eq_ignore_ascii_case(name))
        })
    }

    /// The values of the global arguments, with those that Docker defines itself.
    pub(crate) fn global_values(
        &self,
        overrides: &BTreeMap<String, String>,
        arch: Arch,
        target: &ParsedStage,
    ) -> Result<BTreeMap<String, String>, DockerfileError> {
        let mut values = BTreeMap::new();
        let platform = format!("linux/{}", arch.as_str());
        for side in ["BUILD", "TARGET"] {
            for (name, value) in [
                ("PLATFORM", platform.as_str()),
                ("OS", "linux"),
                ("OSVERSION", ""),
                ("ARCH", arch.as_str()),
                ("VARIANT", ""),
            ] {
                values.insert(format!("{side}{name}"), value.to_owned());
            }
        }
        let stage = target.from.name.as_deref().unwrap_or("default");
        values.insert("TARGETSTAGE".to_owned(), stage.to_owned());
        for (name, value) in &mut values {
            if let Some(overrides) = overrides.get(name) {
                value.clone_from(overrides);
            }
        }
        for global in &self.globals {
            let Instruction::Arg(args) = &global.parsed else {
                continue;
            };
            let placed = |error: InstructionError| error.at(&self.path, global.source.line);
            for (name, default) in args {
                let value = match (overrides.get(name), default) {
                    (Some(value), _) => value.clone(),
                    (None, Some(default)) => self.scope(&values).word(default).map_err(placed)?,
                    (None, None) => continue,
                };
                values.insert(name.clone(), value);
                check_size(&values).map_err(placed)?;
            }
        }
        Ok(values)
    }

    pub(crate) const fn scope<'a>(
        &self,
        values: &'a BTreeMap<String, String>,
    ) -> VariableScope<'a> {
        VariableScope {
            values: Some(values),
            escape: self.escape,
        }
    }
}

/// Limits variables and labels, which could otherwise double with each instruction.
pub(crate) fn check_size(values: &BTreeMap<String, String>) -> InstructionResult<()> {
    let sizes = values.iter().map(|(name, value)| name.len() + value.len());
    if sizes.sum::<usize>() > VARIABLES_BYTES_MAX {
        let message = format!("the variable values exceed {VARIABLES_BYTES_MAX} bytes in total");
        return instruction_error(message, "keep long values in a file");
    }
    Ok(())
}

//! What a Dockerfile says about its service, without its bases or its context.

use std::collections::{BTreeMap, BTreeSet};

use oast_model::pipeline::{Arch, DockerInstruction};

use crate::error::DockerfileError;
use crate::file::ParsedDockerfile;
use crate::instruction::{Instruction, MountKind};
use crate::lower::StageState;

/// The facts that a first pipeline and fleet need. A registry's image may add to them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerfileSummary {
    /// The exposed TCP ports of the last stage, in ascending order.
    pub ports: Vec<u16>,
    /// Whether the last stage has a health check.
    pub has_healthcheck: bool,
    /// Whether the last stage has `ENTRYPOINT` or `CMD`.
    pub has_command: bool,
    /// The ids of the secret mounts of all stages, sorted.
    pub secrets: Vec<String>,
}

/// Summarizes a file. The error is its first syntax error.
pub fn summary(text: &str) -> Result<DockerfileSummary, DockerfileError> {
    let parsed = ParsedDockerfile::parse("Dockerfile", text);
    let file = parsed.map_err(|mut errors| errors.swap_remove(0))?;
    let last = file.stages.len() - 1;
    let globals = file.global_values(&BTreeMap::new(), Arch::default(), &file.stages[last])?;
    let parent = |index: &usize| {
        let image = file.scope(&globals).word(&file.stages[*index].from.image);
        file.stage_named(&image.ok()?)
            .filter(|parent| parent < index)
    };
    let chain: Vec<usize> = std::iter::successors(Some(last), parent).collect();
    let mut state = StageState::default();
    for placed in chain
        .iter()
        .rev()
        .flat_map(|index| &file.stages[*index].instructions)
    {
        let mut stored = DockerInstruction::new(&placed.source.text, file.escape);
        if let Instruction::Arg(args) = &placed.parsed {
            let inherited = args.iter().filter(|(_, default)| default.is_none());
            let inherited = inherited.filter_map(|(name, _)| globals.get_key_value(name));
            stored.args = inherited
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
        }
        if !placed.parsed.has_layer() {
            // It may need a variable of the base. Other mistakes are for the expansion to report.
            let _ = state.lower(&placed.parsed, &stored);
        }
    }
    let mut secrets = BTreeSet::new();
    for placed in file.stages.iter().flat_map(|stage| &stage.instructions) {
        if let Instruction::Run(run) = &placed.parsed {
            let mounts = run
                .mounts
                .iter()
                .filter(|one| one.kind == MountKind::Secret);
            secrets.extend(mounts.filter_map(|mount| mount.secret_id().ok()));
        }
    }
    let config = state.config;
    let check = config.health_check.as_ref();
    Ok(DockerfileSummary {
        ports: config.tcp_ports(),
        has_healthcheck: check.is_some_and(|check| check.test != ["NONE"]),
        has_command: !config.command().is_empty(),
        secrets: secrets.into_iter().map(str::to_owned).collect(),
    })
}

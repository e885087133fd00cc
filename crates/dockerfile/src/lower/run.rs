//! `RUN`, with its heredocs and mounts.

use oast_model::document::reader::shorten_for_message;
use oast_model::pipeline::{
    ContainerMount, ContainerMountKind, ContainerProcess, DockerInstruction, MountAccess,
    RUN_TIMEOUT, RunStep, StepNetwork,
};

use super::{StageState, parse_mode, resolve_copy_source};
use crate::error::{InstructionResult, instruction_error, suggestion_hint};
use crate::instruction::{CommandForm, MountKind, MountOptions, RunInstruction, parse_boolean};
use crate::lines::heredoc_words;
use crate::path::{clean, make_absolute};

/// The most mounts of one instruction.
const MOUNTS_MAX: usize = 256;
/// The values of a cache mount's `sharing`. One step at a time has a cache, which satisfies all.
const SHARING: [&str; 3] = ["shared", "private", "locked"];

impl StageState {
    pub(super) fn lower_run(
        &self,
        run: &RunInstruction,
        stored: &DockerInstruction,
    ) -> InstructionResult<RunStep> {
        check_supported(run)?;
        let network = match run.flags.get("network").unwrap_or("default") {
            "default" => stored.network,
            "none" => StepNetwork::None,
            "host" => StepNetwork::Host,
            other => {
                let message = format!(
                    "`{}` is not a valid network mode",
                    shorten_for_message(other)
                );
                return instruction_error(
                    message,
                    suggestion_hint(other, &["default", "none", "host"]),
                );
            }
        };
        let mut mounts = Vec::new();
        for mount in &run.mounts {
            mounts.extend(self.lower_mount(mount, stored)?);
        }
        // The proxy arguments need no ARG.
        let mut env = stored.args.clone();
        env.extend(self.variables.clone());
        let (command, exec) = self.command(run);
        Ok(RunStep {
            exec,
            env,
            network,
            timeout: stored.timeout.unwrap_or(RUN_TIMEOUT),
            secrets: stored.secrets.clone(),
            container: Some(Box::new(ContainerProcess {
                workdir: self.workdir().to_owned(),
                user: self.config.user.clone(),
                mounts,
            })),
            ..RunStep::new(command)
        })
    }

    /// The command's text and its arguments. A script with a `#!` line has only the text.
    fn command(&self, run: &RunInstruction) -> (String, Vec<String>) {
        let mut text = match &run.command {
            CommandForm::Exec(arguments) => return (arguments.join(" "), arguments.clone()),
            CommandForm::Shell(text) => text.clone(),
        };
        match &run.heredocs[..] {
            [(marker, content)] if heredoc_words(&text).len() == 1 => {
                text = marker.stripped(content);
                if text.starts_with("#!") {
                    return (text, Vec::new());
                }
            }
            // The shell reads these heredocs itself.
            heredocs => {
                for (marker, content) in heredocs {
                    text.extend(["\n", content.as_str(), marker.name.as_str()]);
                }
            }
        }
        let arguments = self.in_shell(&text);
        (text, arguments)
    }

    /// None for a secret that is only a variable, or that is optional and not given.
    fn lower_mount(
        &self,
        mount: &MountOptions,
        stored: &DockerInstruction,
    ) -> InstructionResult<Option<ContainerMount>> {
        let scope = self.scope(stored);
        let option = |name: &str| mount.get(name).map(|value| scope.word(value)).transpose();
        let switch = |name: &str| option(name)?.map(|on| parse_boolean(name, &on)).transpose();
        let access = |mode: &str| -> InstructionResult<MountAccess> {
            Ok(MountAccess {
                mode: parse_mode(option("mode")?.as_deref().unwrap_or(mode))?,
                uid: parse_id(option("uid")?.as_deref())?,
                gid: parse_id(option("gid")?.as_deref())?,
            })
        };
        let target = match option("target")?.filter(|target| !target.is_empty()) {
            Some(target) => make_absolute(self.workdir(), &target),
            None if mount.kind != MountKind::Secret => self.workdir().to_owned(),
            None if mount.get("env").is_some() => return Ok(None),
            None => {
                let name = mount.secret_id()?.rsplit('/').next().unwrap_or_default();
                make_absolute("/run/secrets", name)
            }
        };
        // Before the bake, a relative target is not yet known to be the root.
        if target == "/" && !self.is_base_unknown {
            return instruction_error(
                "a mount cannot replace the root directory",
                "set a WORKDIR, or use another `target`",
            );
        }
        let is_writable = switch("rw")?.or(switch("ro")?.map(|is_read_only| !is_read_only));
        let kind = match mount.kind {
            MountKind::Bind => {
                let (source, context) =
                    resolve_copy_source(stored, mount.get("from").unwrap_or_default())?;
                ContainerMountKind::Bind {
                    source,
                    from: clean(&option("source")?.unwrap_or_default()),
                    context,
                    writable: is_writable.unwrap_or(false),
                }
            }
            MountKind::Cache => {
                if let Some(sharing) = option("sharing")?
                    && !SHARING.contains(&sharing.to_ascii_lowercase().as_str())
                {
                    let message =
                        format!("`sharing` cannot be `{}`", shorten_for_message(&sharing));
                    return instruction_error(message, suggestion_hint(&sharing, &SHARING));
                }
                let id = option("id")?.filter(|id| !id.is_empty());
                ContainerMountKind::Cache {
                    id: id.unwrap_or_else(|| target.clone()),
                    access: access("755")?,
                    read_only: is_writable == Some(false),
                }
            }
            MountKind::Tmpfs => ContainerMountKind::Tmpfs {
                size: option("size")?.as_deref().map(parse_size).transpose()?,
            },
            MountKind::Secret | MountKind::Ssh => {
                let access = access("400")?;
                let Some(name) = stored.secret_ids.get(mount.secret_id()?).cloned() else {
                    return Ok(None);
                };
                ContainerMountKind::Secret { name, access }
            }
        };
        Ok(Some(ContainerMount { target, kind }))
    }
}

fn check_supported(run: &RunInstruction) -> InstructionResult<()> {
    let unsupported =
        |what: &str, hint: &str| instruction_error(format!("{what} is not supported"), hint);
    if run.flags.get("device").is_some() {
        return unsupported(
            "`--device`",
            "steps cannot use the worker's devices: remove the flag",
        );
    }
    if let Some(mode) = run.flags.get("security").filter(|mode| *mode != "sandbox") {
        let what = format!("`--security={}`", shorten_for_message(mode));
        return unsupported(&what, "steps always run in a sandbox: remove the flag");
    }
    if run.mounts.len() > MOUNTS_MAX {
        let message = format!("RUN can have at most {MOUNTS_MAX} mounts");
        return instruction_error(message, "mount a directory instead of its files");
    }
    for mount in &run.mounts {
        let has_seed = mount.get("from").or_else(|| mount.get("source")).is_some();
        match mount.kind {
            MountKind::Ssh => {
                let hint =
                    "workers have no SSH agent: pass a key or token with `--mount=type=secret`";
                return unsupported("an SSH mount", hint);
            }
            MountKind::Cache if has_seed => {
                let hint = "use a bind mount for those files, and copy them into the cache";
                return unsupported("a cache mount with `from` or `source`", hint);
            }
            _ => {}
        }
    }
    Ok(())
}

fn parse_id(text: Option<&str>) -> InstructionResult<u32> {
    let text = text.unwrap_or("0");
    text.parse().or_else(|_| {
        let message = format!("`{}` is not a numeric ID", shorten_for_message(text));
        instruction_error(message, "set `uid` and `gid` to numbers, such as 1000")
    })
}

/// Parses a size such as `64m`, in which `k`, `m` and `g` are powers of 1024.
fn parse_size(text: &str) -> InstructionResult<u64> {
    let lowercase = text.to_ascii_lowercase();
    let number = lowercase.trim_end_matches(char::is_alphabetic);
    let shift = match &lowercase[number.len()..] {
        "" | "b" => Some(0),
        "k" | "kb" | "kib" => Some(10),
        "m" | "mb" | "mib" => Some(20),
        "g" | "gb" | "gib" => Some(30),
        _ => None,
    };
    let parsed = number.parse::<u64>().ok().zip(shift);
    match parsed.and_then(|(number, shift)| number.checked_mul(1 << shift)) {
        Some(size) => Ok(size),
        None => instruction_error(
            format!("`{}` is not a valid size", shorten_for_message(text)),
            "use a size such as `64m`",
        ),
    }
}

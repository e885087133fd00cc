//! The instructions that change the container's configuration and no file.

use std::collections::BTreeMap;
use std::time::Duration;

use oast_model::container::ContainerHealthCheck;
use oast_model::document::reader::shorten_for_message;
use oast_model::pipeline::DockerInstruction;
use oast_model::units::TimeSpan;

use super::StageState;
use crate::error::{InstructionResult, instruction_error};
use crate::file::check_size;
use crate::instruction::{CommandForm, Instruction, InstructionFlags};
use crate::variables::VariableScope;

/// Linux's signals, besides the real-time ones.
const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR \
    QUIT SEGV STKFLT STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ RTMIN RTMAX";
/// The most ports, and the most volumes, of a container.
const ENTRIES_MAX: usize = 1 << 17;
/// The longest path of a volume.
const VOLUME_BYTES_MAX: usize = 1024;
/// The units of a duration, in seconds.
const UNITS: [(&str, f64); 7] = [
    ("ns", 1e-9),
    ("us", 1e-6),
    ("µs", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
];

impl StageState {
    pub(super) fn apply_setting(
        &mut self,
        setting: &Instruction,
        stored: &DockerInstruction,
    ) -> InstructionResult<()> {
        let scope = self.scope(stored);
        match setting {
            Instruction::Arg(args) => self.declare(args, stored)?,
            Instruction::Env(pairs) => {
                let pairs = expand_pairs(scope, pairs)?;
                if let Some((name, _)) = pairs.iter().find(|(name, _)| name.contains('=')) {
                    let message = format!(
                        "`{}` is not a valid variable name",
                        shorten_for_message(name)
                    );
                    return instruction_error(message, "remove the `=` from the name");
                }
                self.set_env(pairs);
                check_size(&self.variables)?;
            }
            Instruction::Label(pairs) => {
                let pairs = expand_pairs(scope, pairs)?;
                self.config.labels.extend(pairs);
                check_size(&self.config.labels)?;
            }
            Instruction::Cmd(command) => {
                self.config.cmd = self.arguments(command);
                self.has_own_cmd = true;
            }
            Instruction::Entrypoint(command) => {
                self.config.entrypoint = self.arguments(command);
                if !self.has_own_cmd {
                    self.config.cmd.clear();
                }
            }
            Instruction::HealthCheck(flags, command) => {
                self.config.health_check = Some(health_check(flags, command.as_ref())?);
            }
            Instruction::Expose(words) => {
                let ports = scope.word(&words.join(" "))?;
                let mut count = self.config.exposed_ports.len();
                for word in ports.split_whitespace() {
                    let ports = parse_ports(word)?;
                    count += ports.len();
                    if count > ENTRIES_MAX {
                        return instruction_error(
                            "too many ports are exposed",
                            "list only the ports that are in use",
                        );
                    }
                    self.config.exposed_ports.extend(ports);
                }
            }
            Instruction::Volume(paths) => {
                let paths = paths
                    .iter()
                    .map(|path| check_volume_path(scope.word(path)?));
                let paths = paths.collect::<InstructionResult<Vec<String>>>()?;
                self.config.volumes.extend(paths);
            }
            Instruction::Shell(shell) => self.config.shell.clone_from(shell),
            Instruction::User(user) => {
                let user = scope.word(user)?;
                if user.contains(char::is_whitespace) {
                    let message = format!("`{}` is not a valid user", shorten_for_message(&user));
                    return instruction_error(
                        message,
                        "use `USER NAME[:GROUP]`, and put any comment on its own line",
                    );
                }
                self.config.user = Some(user).filter(|user| !user.is_empty());
            }
            Instruction::StopSignal(signal) => {
                let signal = scope.word(signal)?;
                if !is_signal(&signal) {
                    let message =
                        format!("`{}` is not a valid signal", shorten_for_message(&signal));
                    return instruction_error(
                        message,
                        "use a signal name such as SIGTERM, or a signal number",
                    );
                }
                self.config.stop_signal = Some(signal);
            }
            Instruction::OnBuild(trigger) => self.config.on_build.push(trigger.clone()),
            // Docker keeps the author outside the configuration. Here the step's title has it.
            Instruction::Maintainer | Instruction::From(_) => {}
            Instruction::Run(_) | Instruction::Copy(_) | Instruction::Workdir(_) => {}
        }
        Ok(())
    }

    /// Applies `ARG`. It overrides a variable in later instructions, but not in the image.
    fn declare(
        &mut self,
        args: &[(String, Option<String>)],
        stored: &DockerInstruction,
    ) -> InstructionResult<()> {
        for (name, default) in args {
            let value = match (stored.args.get(name), default) {
                (Some(value), _) => value.clone(),
                (None, Some(default)) => self.scope(stored).word(default)?,
                (None, None) => continue,
            };
            self.variables.insert(name.clone(), value);
            check_size(&self.variables)?;
        }
        Ok(())
    }

    fn arguments(&self, command: &CommandForm) -> Vec<String> {
        match command {
            CommandForm::Shell(text) if text.is_empty() => Vec::new(),
            CommandForm::Shell(text) => self.in_shell(text),
            CommandForm::Exec(arguments) => arguments.clone(),
        }
    }
}

/// Expands all pairs with the variables from before the instruction.
fn expand_pairs(
    scope: VariableScope<'_>,
    pairs: &[(String, String)],
) -> InstructionResult<Vec<(String, String)>> {
    let mut expanded = BTreeMap::new();
    for (written, value) in pairs {
        let name = scope.word(written)?;
        if name.is_empty() {
            let message = format!(
                "the name `{}` expands to an empty string",
                shorten_for_message(written)
            );
            return instruction_error(message, "declare its variable with ARG");
        }
        expanded.insert(name, scope.word(value)?);
        check_size(&expanded)?;
    }
    Ok(expanded.into_iter().collect())
}

fn check_volume_path(path: String) -> InstructionResult<String> {
    match path.len() {
        1..=VOLUME_BYTES_MAX => Ok(path),
        _ => instruction_error(
            "a volume's path is empty or too long",
            "specify a directory",
        ),
    }
}

/// Parses `80`, `53/udp` or `8000-8010`, optionally after a host's port, which Docker drops.
fn parse_ports(word: &str) -> InstructionResult<Vec<String>> {
    let (range, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
    let range = range.rsplit(':').next().unwrap_or(range);
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let protocol = protocol.to_ascii_lowercase();
    match (first.parse::<u16>(), last.parse::<u16>(), protocol.as_str()) {
        (Ok(first), Ok(last), "tcp" | "udp" | "sctp") if first <= last => Ok((first..=last)
            .map(|port| format!("{port}/{protocol}"))
            .collect()),
        _ => instruction_error(
            format!("`{}` is not a valid port", shorten_for_message(word)),
            "use a form such as `80`, `53/udp` or `8000-8010`",
        ),
    }
}

fn is_signal(text: &str) -> bool {
    let uppercase = text.to_ascii_uppercase();
    let name = uppercase.strip_prefix("SIG").unwrap_or(&uppercase);
    let offset = name
        .strip_prefix("RTMIN+")
        .or_else(|| name.strip_prefix("RTMAX-"));
    SIGNALS.split(' ').any(|known| known == name)
        || matches!(text.parse::<u8>(), Ok(1..=64))
        || offset.is_some_and(|offset| matches!(offset.parse::<u8>(), Ok(1..=15)))
}

fn health_check(
    flags: &InstructionFlags,
    command: Option<&CommandForm>,
) -> InstructionResult<ContainerHealthCheck> {
    let test = match command {
        None => vec!["NONE".to_owned()],
        Some(CommandForm::Shell(text)) => vec!["CMD-SHELL".to_owned(), text.clone()],
        Some(CommandForm::Exec(arguments)) => [&["CMD".to_owned()], &arguments[..]].concat(),
    };
    // Zero selects the default, as does an absent flag.
    let duration = |name: &str| -> InstructionResult<Option<TimeSpan>> {
        let text = flags.get(name).unwrap_or("0");
        match parse_duration(text).map(|duration| u64::try_from(duration.as_millis())) {
            Some(Ok(0)) => Ok(None),
            Some(Ok(millis)) => Ok(Some(TimeSpan::from_millis(millis))),
            _ => instruction_error(
                format!(
                    "`--{name}={}` is not a valid duration",
                    shorten_for_message(text)
                ),
                "use a duration such as `30s` or `1m30s`",
            ),
        }
    };
    let retries = flags.get("retries").unwrap_or("0");
    let Ok(retries) = retries.parse::<u32>() else {
        let message = format!(
            "`--retries={}` is not a number",
            shorten_for_message(retries)
        );
        return instruction_error(message, "use a number such as `3`");
    };
    Ok(ContainerHealthCheck {
        test,
        interval: duration("interval")?,
        timeout: duration("timeout")?,
        start_period: duration("start-period")?,
        start_interval: duration("start-interval")?,
        retries: (retries > 0).then_some(retries),
    })
}

/// Parses a duration in Go's format.
fn parse_duration(text: &str) -> Option<Duration> {
    let is_numeric = |next: char| next.is_ascii_digit() || next == '.';
    let (mut seconds, mut rest) = (0.0, text);
    while text != "0" && !rest.is_empty() {
        let (number, later) = rest.split_at(rest.find(|next| !is_numeric(next))?);
        let (unit, later) = later.split_at(later.find(is_numeric).unwrap_or(later.len()));
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
        seconds += number.parse::<f64>().ok()? * factor;
        rest = later;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

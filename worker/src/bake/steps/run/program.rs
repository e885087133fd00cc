//! The program that a step starts, with its arguments and its script.

use std::path::Path;

use oast_model::pipeline::SHELL;

use super::{SCRIPT, StepCommand};
use crate::bake::steps::view::LayerView;
use crate::runner::AttemptError;

/// The script's path in a Dockerfile's step, whose `/run` is part of the image.
const CONTAINER_SCRIPT: &str = "/dev/oast/step";

/// Changes to the working directory, creating it if needed, and then execs the step's shell.
const ENTER: &str =
    "{ [ -d \"$1\" ] || mkdir -p -- \"$1\"; } && cd -- \"$1\" && shift && exec \"$@\"";

pub(super) fn working_directory(order: StepCommand<'_>) -> &str {
    match &order.run.container {
        Some(process) => &process.workdir,
        None => &order.state.workdir,
    }
}

pub(super) fn has_shell(order: StepCommand<'_>) -> bool {
    LayerView(order.below).follow("/bin/sh").is_some()
}

/// Whether the image's shell enters the working directory. Otherwise the sandbox does.
pub(super) fn enters_by_shell(order: StepCommand<'_>) -> bool {
    let is_direct = order.run.container.is_some() || !order.run.exec.is_empty();
    !is_direct && order.state.workdir != "/" && has_shell(order)
}

pub(super) fn script_path(order: StepCommand<'_>) -> &'static str {
    match order.run.container {
        Some(_) => CONTAINER_SCRIPT,
        None => SCRIPT,
    }
}

/// The step's commands. Those of `exec` are written only for a debug shell.
pub(super) fn script_text(order: StepCommand<'_>) -> Vec<u8> {
    match &order.found.script {
        Some(script) => script.clone(),
        None if order.run.exec.is_empty() => order.run.command.clone().into_bytes(),
        None => {
            let quote = |word: &String| format!("'{}'", word.replace('\'', r"'\''"));
            let words: Vec<String> = order.run.exec.iter().map(quote).collect();
            words.join(" ").into_bytes()
        }
    }
}

/// The interpreter that the first line of a step's own script names, with its arguments.
fn shebang_interpreter<'a>(order: StepCommand<'a>) -> Option<&'a str> {
    let script = match &order.run.container {
        Some(_) => order.run.command.as_bytes(),
        None => order.found.script.as_deref()?,
    };
    let line = script
        .strip_prefix(b"#!")?
        .split(|byte| *byte == b'\n')
        .next()?;
    let line = std::str::from_utf8(line).ok()?.trim();
    (order.run.shell == SHELL).then_some(line)
}

/// Checks that the image has what it needs to start the step. The kernel would only report a
/// missing file, without naming the right one.
pub(super) fn check_startable(order: StepCommand<'_>) -> Result<(), AttemptError> {
    let line = shebang_interpreter(order);
    let program = match order.run.exec.first() {
        Some(program) => program.as_str(),
        None => {
            let mut words = line.unwrap_or(&order.run.shell).split_whitespace();
            words.next().unwrap_or_default()
        }
    };
    // Paths that are mounted or created with the sandbox are not in any layer.
    let is_beside = |place: &Path| Path::new(program).starts_with(place);
    let mounted = order.run.mounts().iter();
    let binds = order.found.binds.iter().map(|bind| bind.target.as_path());
    let mut beside = binds.chain(mounted.map(|mount| Path::new(&mount.target)));
    let ours = ["/run", "/tmp", "/proc", "/dev"];
    if !program.starts_with('/')
        || beside.any(is_beside)
        || ours.iter().any(|place| is_beside(Path::new(place)))
        || LayerView(order.below).follow(program).is_some()
    {
        return Ok(());
    }
    let script = order.run.script.as_deref().unwrap_or("its script");
    let why = match line {
        _ if !order.run.exec.is_empty() => format!("the image has no {program}"),
        Some(line) => format!("{script} begins with `#!{line}`, but the image has no {program}"),
        None => format!(
            "it is run by `{}`, but the image has no {program}",
            order.run.shell
        ),
    };
    let other_way = match (program, &order.run.container) {
        ("/bin/sh", Some(_)) => r#", or start a program directly with `RUN ["program"]`"#,
        ("/bin/sh", None) => ", or start a program directly with `run: { exec: [program] }`",
        _ => "",
    };
    Err(AttemptError::failed(format!(
        "{}: {why}; install it in an earlier step{other_way}",
        order.label
    )))
}

/// The step's program with its arguments, in the working folder.
pub(super) fn step_argv(order: StepCommand<'_>) -> Vec<String> {
    if !order.run.exec.is_empty() {
        return order.run.exec.clone();
    }
    let mut argv: Vec<String> = Vec::new();
    if enters_by_shell(order) {
        argv.extend(["/bin/sh", "-c", ENTER, "oast"].map(str::to_owned));
        argv.push(order.state.workdir.clone());
    }
    if let Some(launcher) = &order.run.launcher {
        argv.extend(["/bin/sh", "-c", launcher.as_str(), "oast"].map(str::to_owned));
    } else if shebang_interpreter(order).is_none() {
        argv.extend(order.run.shell.split_whitespace().map(str::to_owned));
    }
    argv.push(script_path(order).to_owned());
    argv.extend(order.run.args.iter().cloned());
    argv
}

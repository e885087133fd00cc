//! Decides whether a command failed, and describes why.

use std::time::Duration;

use oast_daemon::telemetry::error_chain;
use oast_sandbox::{BOOT_CALL, IdMap, MissingService, SandboxError, SandboxExit};

use super::StepCommand;
use crate::bake::steps::account::id_limit;
use crate::runner::AttemptError;

/// The failure or error of a step whose sandbox could not run its command.
pub(super) fn sandbox_failure(order: StepCommand<'_>, err: &SandboxError) -> AttemptError {
    let (label, why) = (order.label, error_chain(err));
    match err {
        SandboxError::HostNetwork => AttemptError::failed(format!("{label}: {why}")),
        SandboxError::Setup(fault) if fault.call == BOOT_CALL => AttemptError::failed(format!(
            "{label}: {why}; check what earlier steps changed, or bake in a VM (`engine: azure-vm`)"
        )),
        _ if is_program_error(err) => AttemptError::failed(format!(
            "cannot start {label}: {why}; the image must contain the program and the interpreter \
             or C library that it was built for"
        )),
        _ if order.run.container.is_some() && is_path_error(err) => AttemptError::failed(format!(
            "cannot start {label}: {why}; check the step's mounts, user and working directory"
        )),
        _ => AttemptError::errored(format!("start {label}: {why}")),
    }
}

/// Explains a refused change of owner. The kernel calls an ID that the sandbox lacks invalid.
pub(super) fn large_id_hint(idmap: IdMap, output: &[String]) -> Option<String> {
    const CHANGES: [&str; 5] = ["chown", "chgrp", "ownership", "setfacl", "setuid"];
    let has_failed = |line: &String| {
        line.to_lowercase().contains("invalid argument")
            && CHANGES.iter().any(|word| line.contains(word))
    };
    let limit = id_limit(idmap.highest_id());
    output
        .iter()
        .any(has_failed)
        .then(|| format!("if a user or group ID was refused: {limit}"))
}

/// Whether a sandbox could not be set up because of a path or an id that the step names.
fn is_path_error(err: &SandboxError) -> bool {
    const CALLS: [&str; 9] = [
        "chdir to the working directory",
        "create in the sandbox",
        "create the working directory",
        "mkdir in the sandbox",
        "move_mount",
        "setgroups",
        "setresgid",
        "setresuid",
        "write secret",
    ];
    const CAUSES: [i32; 5] = [
        libc::EEXIST,
        libc::EINVAL,
        libc::EISDIR,
        libc::ENOTDIR,
        libc::EROFS,
    ];
    matches!(err, SandboxError::Setup(fault) if CALLS.contains(&fault.call.as_str()) && CAUSES.contains(&fault.errno))
}

/// Describes a program that found no service, in one sentence.
pub(super) fn describe_missing_service(missed: &MissingService) -> String {
    format!(
        "`{}` needs {}, which is not running; start it with `systemctl start` in a step with \
         `machine: true` or with `service NAME start` in any other step, run the command from a \
         unit at first boot, or bake in a VM (`engine: azure-vm`); if the step works without it, \
         list it in the variable {}",
        missed.program,
        missed.service,
        oast_sandbox::OPTIONAL_SERVICES
    )
}

/// Whether a command failed to start because of the program itself, rather than this machine.
fn is_program_error(err: &SandboxError) -> bool {
    const OURS: [i32; 5] = [
        libc::ENOMEM,
        libc::EAGAIN,
        libc::EIO,
        libc::EMFILE,
        libc::ENFILE,
    ];
    matches!(err, SandboxError::Setup(fault) if fault.call == "execve" && !OURS.contains(&fault.errno))
}

/// Whether a command exited with a status that the step accepts.
pub(super) fn is_accepted_exit(exit: SandboxExit, codes: &[u32]) -> bool {
    match exit {
        SandboxExit::Code(code) if !codes.is_empty() => {
            codes.iter().any(|good| i64::from(*good) == i64::from(code))
        }
        exit => exit.success(),
    }
}

pub(super) fn describe_exit(exit: Option<SandboxExit>, limit: Duration) -> String {
    match exit {
        None => format!("took longer than {} s and was terminated", limit.as_secs()),
        Some(SandboxExit::Code(127)) => "ended with exit code 127: a command was not found (if it is a script that exists, its `#!` line ends in CRLF or names a missing program)".to_owned(),
        Some(SandboxExit::Memory) => "used more memory than this worker allows per step \
            (`bake.step_memory` in its configuration) and was terminated".to_owned(),
        Some(exit) => format!("ended with {exit}"),
    }
}

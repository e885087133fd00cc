//! Runs one suite's process with output to a file, a time limit, and a progress message each
//! minute.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::command::{capture_stdout, display_command, run_to_completion};

/// Interval between progress messages, so that a CI system sees activity.
const SIGN_OF_LIFE: Duration = Duration::from_secs(60);

/// How many lines of a failed suite's output are shown.
const SHOWN_LINES: usize = 80;
/// How many lines of each earlier error are shown.
const ERROR_LINES: usize = 8;

/// How a process ended.
pub struct ProcessResult {
    pub succeeded: bool,
    pub output: String,
}

/// How a process competes for the CPU.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CpuPriority {
    Normal,
    /// It uses the CPU time that the others leave.
    Low,
}

/// The niceness of a process that uses leftover CPU time. It gets a tenth of a core that another
/// process wants in full.
const NICE: &str = "10";

/// Starts a process that ends the process group when its own input closes. That happens however
/// this program ends, and no signal to this program, such as Ctrl-C, reaches another group.
fn spawn_group_guard(group: u32) -> Result<Child> {
    Command::new("sh")
        .args(["-c", &format!("read -r line; kill -TERM -{group}")])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .context("cannot start `sh`")
}

/// Runs `command` with all output in `log`; at `limit` its process group is ended.
pub fn run(
    command: &mut Command,
    log: &Path,
    limit: Duration,
    priority: CpuPriority,
) -> Result<ProcessResult> {
    let name = display_command(command);
    let file = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
    let began = Instant::now();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        .process_group(0)
        .spawn()
        .with_context(|| format!("cannot start `{name}`"))?;
    let group = child.id();
    let mut guard = spawn_group_guard(group)?;
    if priority == CpuPriority::Low {
        capture_stdout(Command::new("renice").args(["-n", NICE, "-g", &group.to_string()]))?;
    }
    let (tell, ended) = channel();
    let waiter = std::thread::spawn(move || {
        let status = child.wait();
        // The receiver is only gone when the caller has already failed.
        let _ = tell.send(());
        status
    });
    let mut is_overdue = false;
    loop {
        let pause = match is_overdue {
            true => SIGN_OF_LIFE,
            false => SIGN_OF_LIFE.min(limit),
        };
        match ended.recv_timeout(pause) {
            Ok(()) | Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {
                let seconds = began.elapsed().as_secs();
                println!(
                    "test:   still running after {seconds} s ({})",
                    log.display()
                );
                if began.elapsed() > limit {
                    println!("test:   limit of {limit:?} reached, ending process group {group}");
                    // Each of nextest's tests has its own group, to which it can only pass on a TERM.
                    let signal = if is_overdue { "-KILL" } else { "-TERM" };
                    is_overdue = true;
                    let target = format!("-{group}");
                    run_to_completion(Command::new("kill").args([signal, "--", &target]))?;
                }
            }
        }
    }
    let status = waiter.join().expect("the waiting thread does not panic")?;
    guard.kill()?;
    guard.wait()?;
    let bytes = std::fs::read(log).with_context(|| format!("cannot read {}", log.display()))?;
    let output = String::from_utf8_lossy(&bytes).into_owned();
    let succeeded = status.success() && !is_overdue;
    if !succeeded {
        // Print in one call, so that no other suite's lines are interleaved.
        println!(
            "test: `{name}` ended with {status}; from {}:\n    {}",
            log.display(),
            excerpt(&output).join("\n    ")
        );
    }
    Ok(ProcessResult { succeeded, output })
}

/// The end of a failed suite's output, after the errors that come before it. A scenario follows its
/// error with the logs of a whole farm.
fn excerpt(output: &str) -> Vec<&str> {
    let lines: Vec<&str> = output.lines().collect();
    let (before, end) = lines.split_at(lines.len().saturating_sub(SHOWN_LINES));
    let is_error =
        |line: &str| line.trim_start().starts_with("Error: ") || line.contains("panicked at");
    let mut shown = Vec::new();
    for at in (0..before.len()).filter(|at| is_error(before[*at])) {
        let error = &before[at..before.len().min(at + ERROR_LINES)];
        // nextest prints each failure twice.
        if shown.len() < SHOWN_LINES && !shown.contains(&error[0]) {
            shown.extend(error);
            shown.push("...");
        }
    }
    shown.extend(end);
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_shown_once_however_much_follows_it() {
        let logs = "INFO a member's line\n".repeat(SHOWN_LINES * 2);
        let output = format!("start\n    Error: no leader\n  in 9 s\n{logs}").repeat(2) + "end";
        let shown = excerpt(&output);
        assert_eq!(shown[..2], ["    Error: no leader", "  in 9 s"]);
        assert_eq!(shown.len(), ERROR_LINES + 1 + SHOWN_LINES);
        assert_eq!(shown.last(), Some(&"end"));
        assert_eq!(excerpt("Error: short\nend"), ["Error: short", "end"]);
    }

    #[test]
    fn an_overdue_suite_can_end_its_tests_and_still_fails() -> Result<()> {
        let log = tempfile::NamedTempFile::new()?;
        let mut command = Command::new("sh");
        command.args(["-c", "trap 'echo ended; exit 0' TERM; sleep 100 & wait"]);
        let limit = Duration::from_secs(5);
        let result = run(&mut command, log.path(), limit, CpuPriority::Normal)?;
        assert!(result.output.contains("ended"), "{}", result.output);
        assert!(!result.succeeded);
        Ok(())
    }

    #[test]
    fn a_suite_ends_with_the_program_that_started_it() -> Result<()> {
        let mut suite = Command::new("sleep").arg("100").process_group(0).spawn()?;
        // Waiting closes the guard's input, as the end of this program does.
        spawn_group_guard(suite.id())?.wait()?;
        assert!(!suite.wait()?.success());
        Ok(())
    }
}

//! `oast-guest launch`: the first program of a generated unit. It waits out the restart delay and
//! replaces itself with the service's command, or runs that in its container.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use crate::container::GuestContainer;
use crate::container_init;
use crate::system::machine::{GuestMachine, make_directory, replace_file};
use crate::system::sys::{self, error_context};

const FIRST_DELAY_MS: u64 = 500;
const LONGEST_DELAY_MS: u64 = 30_000;
/// A service that has run this long starts over with the first delay.
const STABLE_MS: u64 = 30_000;

/// Returns only if the command cannot be started, or has ended in a container.
pub(crate) fn launch_service(machine: &GuestMachine, service: &str) -> ExitCode {
    let delay = RestartDelay::read(machine, service);
    sys::sleep_ms(delay.until_ms.saturating_sub(sys::now_ms()));
    run_service(machine, service).unwrap_or_else(|error| {
        sys::log(format_args!("error: {error}"));
        // The codes that a shell uses.
        let is_missing = error.kind() == io::ErrorKind::NotFound;
        ExitCode::from(if is_missing { 127 } else { 126 })
    })
}

fn run_service(machine: &GuestMachine, name: &str) -> io::Result<ExitCode> {
    let app = machine.app()?;
    let service = app.services.get(name);
    let Some((service, [program, arguments @ ..])) = service.map(|it| (it, &it.argv[..])) else {
        return Err(io::Error::other(format!("`{name}` has no command")));
    };
    if let Some(container) = &service.container {
        let container = GuestContainer::find(machine, &app, container)?;
        return container_init::run_service(&container, name, &service.argv);
    }
    let workdir = service.workdir.as_ref().unwrap_or(&app.workdir);
    std::env::set_current_dir(workdir).map_err(error_context(format_args!(
        "enter the working directory {workdir}"
    )))?;
    let mut command = Command::new(program);
    let error = command.args(arguments).env("OAST_SERVICE", name).exec();
    Err(error_context(format_args!("run {program}"))(error))
}

/// The back-off of a service that keeps crashing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RestartDelay {
    length_ms: u64,
    /// The end of the delay on the monotonic clock.
    pub(crate) until_ms: u64,
}

impl RestartDelay {
    /// The delay after a crash at `now_ms`.
    pub(crate) fn after_exit(self, now_ms: u64) -> Self {
        let was_stable = now_ms >= self.until_ms + STABLE_MS;
        let doubled = if was_stable { 0 } else { self.length_ms * 2 };
        let length_ms = doubled.clamp(FIRST_DELAY_MS, LONGEST_DELAY_MS);
        Self {
            length_ms,
            until_ms: now_ms + length_ms,
        }
    }

    pub(crate) fn read(machine: &GuestMachine, service: &str) -> Self {
        let json = fs::read(Self::path(machine, service)).unwrap_or_default();
        let (length_ms, until_ms) = serde_json::from_slice(&json).unwrap_or_default();
        Self {
            length_ms,
            until_ms,
        }
    }

    pub(crate) fn write(self, machine: &GuestMachine, service: &str) -> io::Result<()> {
        make_directory(&machine.run("delays"), 0o755)?;
        let json = serde_json::to_vec(&(self.length_ms, self.until_ms))?;
        replace_file(&Self::path(machine, service), &json, 0o644)
    }

    pub(crate) fn clear(machine: &GuestMachine, service: &str) {
        let _ = fs::remove_file(Self::path(machine, service));
    }

    fn path(machine: &GuestMachine, service: &str) -> PathBuf {
        machine.run("delays").join(service)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_a_limit_and_starts_over_after_a_stable_run() {
        let mut delay = RestartDelay::default();
        let lengths = [1, 1, 1, 1, 1, 1, 1, 29_999, 30_000].map(|ran_ms| {
            delay = delay.after_exit(delay.until_ms + ran_ms);
            delay.length_ms
        });
        assert_eq!(
            lengths,
            [500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000, 500]
        );
    }
}

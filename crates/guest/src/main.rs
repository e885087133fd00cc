//! `oast-guest`: the daemon in every image whose pipeline has `app`.
//!
//! It receives a release from a worker, starts the release's services through systemd, and reports
//! their state, figures and logs.
//!
//! ```text
//! server, control --> requests --> instance <-- supervisor <-- systemctl, exit records
//!                        |            ^ ^------ follower   <-- journalctl
//!          logs, exec, operations     +-------- probes     <-- health check, metrics endpoint
//!
//! follower --> syslog --> rsyslog
//! ```
//!
//! The same program has short-lived commands for the units and for a root shell; see [`USAGE`].
//! It uses threads and blocking calls, because it must stay small. See
//! docs/design/instances.md#the-guest-daemon.

mod container;
mod container_health;
mod container_init;
mod control;
mod counters;
mod daemon;
mod error_kinds;
mod exec;
mod exits;
mod follower;
mod identity;
mod instance;
mod last_error;
mod launch;
mod link;
mod logs;
mod mask;
mod operations;
mod place;
mod probes;
mod process;
mod requests;
mod server;
mod service;
mod settings;
mod standby;
mod store;
mod supervisor;
mod syslog;

use std::io;
use std::process::ExitCode;

use crate::system::machine::GuestMachine;
use system::stop;
use system::sys;

const USAGE: &str = "usage: oast-guest COMMAND
  status                      Print the instance's status as JSON
  wait SECONDS                Wait until the services are healthy; fail if one crashes
  install [--before NAME]...  Install the release on standard input, run commands, start services
  serve|flush                 Used by systemd for the daemon
  launch|stop|exited          Used by systemd for services";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let machine = GuestMachine::at("/");
    let result = match arguments[..] {
        ["serve"] => daemon::serve(machine),
        ["flush"] => syslog::flush_journal(&machine),
        ["launch", service] => return launch::launch_service(&machine, service),
        ["stop", service] => stop::stop_service(&machine, service),
        ["exited", service] => exits::record_service_exit(&machine, service),
        ["status"] => control::print_status(&machine),
        ["wait", seconds] => match seconds.parse() {
            Ok(seconds) => control::wait_until_healthy(&machine, seconds),
            Err(_) => return print_usage(),
        },
        ["install", ref options @ ..] => match commands_before(options) {
            Some(before) => control::install_release(&machine, io::stdin().lock(), &before),
            None => return print_usage(),
        },
        _ => return print_usage(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            sys::log(format_args!("error: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn commands_before<'a>(options: &[&'a str]) -> Option<Vec<&'a str>> {
    let names = options.chunks(2).map(|option| match option {
        ["--before", name] => Some(*name),
        _ => None,
    });
    names.collect()
}

fn print_usage() -> ExitCode {
    sys::log(USAGE);
    ExitCode::from(2)
}

mod system;
#[cfg(test)]
mod tests;

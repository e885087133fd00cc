//! `oast operator move-private`: moves member-only data out of the shared store.

use oast_client::command::farm::operator::private::Args;
use oast_client::fail::CliError;
use oast_client::output::{OutputArgs, print_note};
use oast_coordinator::config::CoordinatorConfig;
use oast_coordinator::operations::private::move_to;
use oast_daemon::clock::SystemClock;
use oast_daemon::config::{COMMON_ENV, load, process_env};
use oast_daemon::exit::ProcessExit;

use super::ownership::keeping_owner;

pub fn run(args: &Args, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    if !args.to.is_absolute() {
        return Err(CliError::usage("--to must be an absolute path").into());
    }
    let config: CoordinatorConfig = load(Some(&args.config), &COMMON_ENV, &process_env)?;
    let moved = keeping_owner(&args.to, || move_to(&config, &args.to, &SystemClock))?;
    let moved: Vec<String> = moved
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    output.one(&args.to.display().to_string(), &moved, || {
        moved
            .iter()
            .map(|path| format!("moved to {path}\n"))
            .collect()
    })?;
    print_note(format!(
        "Set `private_dir = \"{}\"` in each member's configuration, then start the members.",
        args.to.display()
    ));
    Ok(ProcessExit::Ok)
}

//! The client. It is installed as `oast`; Cargo needs a name that the full binary does not have.

use std::process::ExitCode;

fn main() -> ExitCode {
    oast_client::run_command_line(oast_client::dispatch_command)
}

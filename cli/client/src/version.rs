//! `oast version`: prints the binary's version and commit.

use oast_daemon::build_info::BuildInfo;
use oast_daemon::exit::ProcessExit;

use crate::output::OutputArgs;

/// Print the version and commit of this program
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    output: OutputArgs,
}

/// The version and commit of this binary. `build.rs` determines the commit.
pub fn build_info() -> BuildInfo {
    BuildInfo {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        commit: env!("OAST_BUILD_COMMIT").to_owned(),
    }
}

/// Prints the version and commit.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let BuildInfo { version, commit } = build_info();
    let value = serde_json::json!({
        "version": version,
        "commit": commit,
        "os": std::env::consts::OS,
        "arch": std::env::consts::ARCH,
    });
    args.output
        .one(&version, &value, || match commit.as_str() {
            "" => format!("oast {version}\n"),
            commit => format!("oast {version} ({commit})\n"),
        })?;
    Ok(ProcessExit::Ok)
}

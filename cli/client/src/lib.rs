//! The command line of `oast`, and every command that only needs a farm or the user's files.
//!
//! Host commands have only their arguments here, so that the client and the full binary share one
//! help. The full binary runs them, and passes all others to [`dispatch_command`].
//!
//! Results go to standard output, messages to standard error. Exit codes are defined in
//! [`oast_daemon::exit`]; [`fail`] turns every error into one.

mod browser;
mod checkout;
pub mod client;
pub mod command;
pub mod connection;
pub mod context;
pub mod fail;
mod help;
mod init;
mod json;
pub mod output;
mod sanitize;
mod schema;
mod template_files;
mod terminal;
mod terraform;
pub mod validate;
pub mod version;

use std::fmt::Write as _;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use oast_daemon::exit::{ProcessExit, TABLE};

use crate::fail::needs_linux;
use crate::output::OutputFormat;

/// The output of `oast` without arguments: only the shortest path to a running fleet.
const GOLDEN_PATH: &str = "\
Oast bakes machine images from Git and rolls them out.

  oast quickstart  run a demo farm on this machine
  oast init        create an oast.yaml in your repository
  oast run         bake, test and roll out your files
  oast status      show where your commit is deployed
  oast watch       follow the newest run
  oast logs FLEET  print what a fleet's instances log
  oast rollback    return to the last stable version

For more commands, run `oast --help`.
";

/// A build farm that bakes virtual-machine images and rolls them out
#[derive(Debug, Parser)]
#[command(
    name = "oast",
    version,
    max_term_width = 100,
    after_help = exit_codes(),
    disable_help_subcommand = false
)]
struct Cli {
    #[command(subcommand)]
    command: Option<TopCommand>,
}

#[derive(Debug, Subcommand)]
pub enum TopCommand {
    /// Start a demo farm on this machine and take a guided tour
    Quickstart(command::farm::quickstart::QuickstartArgs),
    Status(command::status::Args),
    Init(init::Args),
    Azure(command::farm::azure::Args),
    Validate(validate::Args),
    Run(command::runs::run::Args),
    Bake(command::runs::bake::Args),
    Watch(command::runs::watch::WatchArgs),
    Cancel(command::runs::watch::CancelArgs),
    Retry(command::runs::retry::Args),
    Logs(command::logs::Args),
    Rollback(command::rollouts::rollback::Args),
    Approve(command::rollouts::approve::Args),
    Promote(command::fleets::promote::Args),
    Image(command::images::image::Args),
    Pipeline(command::runs::pipeline::Args),
    Compare(command::images::compare::Args),
    Search(command::search::Args),
    Packer(command::sources::packer::Args),
    Fleet(command::fleets::fleet::Args),
    Rollout(command::rollouts::rollout::Args),
    Apply(command::apply::Args),
    Resource(command::resource::Args),
    Repository(command::sources::repository::Args),
    Secret(command::teams::secret::Args),
    Notify(command::teams::notify::Args),
    Team(command::teams::team::Args),
    #[command(hide = true)]
    List(command::noun::ListArgs),
    #[command(hide = true, alias = "get")]
    Show(command::noun::ShowArgs),
    Doctor(command::farm::doctor::Args),
    Login(command::teams::login::Args),
    Logout(command::teams::login::OutArgs),
    Whoami(command::teams::whoami::Args),
    Audit(command::farm::audit::Args),
    Context(command::context::Args),
    Operator(command::farm::operator::Args),
    /// Run a member of the cluster
    Coordinator(command::farm::daemon::Args),
    Worker(command::workers::worker::Args),
    /// Run the local cloud, which hosts fleets on one machine
    LocalCloud(command::farm::daemon::Args),
    Ship(command::farm::ship::Args),
    Schema(schema::Args),
    Metrics(command::farm::metrics::Args),
    Errors(command::errors::Args),
    Completion(command::completion::Args),
    Man(command::man::Args),
    #[command(hide = true, after_help = exit_codes())]
    ExitCodes(command::errors::ExitCodes),
    Version(version::Args),
    /// Helper processes of other commands
    #[command(hide = true, subcommand)]
    Internal(InternalCommand),
}

/// Started by our own code only, before any thread exists.
#[derive(Debug, Subcommand)]
pub enum InternalCommand {
    FarmInit,
    Sandbox,
    Preflight { request: String },
    FarmRemove { folder: PathBuf },
    GitCredential { context: String, operation: String },
}

/// Parses the process's arguments, runs the command with `dispatch`, and reports its error.
pub fn run_command_line(dispatch: fn(TopCommand) -> anyhow::Result<ProcessExit>) -> ExitCode {
    #[cfg(windows)]
    let _console = terminal::enable_escape_sequences();
    let cli = match parse_cli() {
        Ok(cli) => cli,
        Err(err) => return report_parse_error(&err).into(),
    };
    match cli.command.map_or_else(print_golden_path, dispatch) {
        Ok(exit) => exit.into(),
        Err(err) => fail::report_error(&err).into(),
    }
}

/// Prints the help, the version or a usage error.
fn report_parse_error(err: &clap::Error) -> ProcessExit {
    let words = std::env::args_os().skip(1);
    let words: Vec<String> = words
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    if err.use_stderr()
        && let Some(error) = help::explain_unknown_command(&Cli::command(), &words)
    {
        return fail::report_error(&error.into());
    }
    // Ignore errors: standard error may be closed.
    let _ = err.print();
    match err.use_stderr() {
        true => ProcessExit::Usage,
        false => ProcessExit::Ok,
    }
}

fn parse_cli() -> Result<Cli, clap::Error> {
    let command = help::with_details(Cli::command());
    let mut command = match std::env::args_os().nth(1).is_some_and(|it| it == "help") {
        true => help::with_all_commands(command),
        false => help::with_everyday_commands(command),
    };
    let matches = command.try_get_matches_from_mut(std::env::args_os())?;
    output::adapt_to_terminal(is_wide_output(&matches));
    Cli::from_arg_matches(&matches).map_err(|err| err.format(&mut command))
}

/// Whether the command line has `-o wide`.
fn is_wide_output(matches: &ArgMatches) -> bool {
    let format = matches.try_get_one::<OutputFormat>("format");
    let inner = matches.subcommand();
    matches!(format, Ok(Some(OutputFormat::Wide)))
        || inner.is_some_and(|(_, inner)| is_wide_output(inner))
}

fn print_golden_path() -> anyhow::Result<ProcessExit> {
    anstream::stdout().write_all(GOLDEN_PATH.as_bytes())?;
    Ok(ProcessExit::Ok)
}

/// Runs a command. A host command fails, and says that it needs Linux.
pub fn dispatch_command(command: TopCommand) -> anyhow::Result<ProcessExit> {
    match command {
        TopCommand::Status(args) => command::status::run(&args),
        TopCommand::Init(args) => init::run(&args),
        TopCommand::Azure(args) => command::farm::azure::run(&args, None),
        TopCommand::Internal(InternalCommand::GitCredential { context, operation }) => {
            command::farm::azure::answer_credential_request(&context, &operation)
        }
        TopCommand::Validate(args) => validate::run(&args),
        TopCommand::Run(args) => command::runs::run::run(&args),
        TopCommand::Bake(args) => command::runs::bake::run(&args),
        TopCommand::Watch(args) => command::runs::watch::run_watch(&args),
        TopCommand::Cancel(args) => command::runs::watch::run_cancel(&args),
        TopCommand::Retry(args) => command::runs::retry::run(&args),
        TopCommand::Logs(args) => command::logs::run(&args),
        TopCommand::Rollback(args) => command::rollouts::rollback::run(&args),
        TopCommand::Approve(args) => command::rollouts::approve::run(&args),
        TopCommand::Promote(args) => command::fleets::promote::run(&args),
        TopCommand::Image(args) => command::images::image::run(&args),
        TopCommand::Pipeline(args) => command::runs::pipeline::run(&args),
        TopCommand::Compare(args) => command::images::compare::run(&args),
        TopCommand::Search(args) => command::search::run(&args),
        TopCommand::Packer(args) => command::sources::packer::run(&args),
        TopCommand::Fleet(args) => command::fleets::fleet::run(&args),
        TopCommand::Rollout(args) => command::rollouts::rollout::run(&args),
        TopCommand::Apply(args) => command::apply::run(&args),
        TopCommand::Resource(args) => command::resource::run(&args),
        TopCommand::Repository(args) => command::sources::repository::run(&args),
        TopCommand::Secret(args) => command::teams::secret::run(&args),
        TopCommand::List(args) => command::noun::run_list(&args),
        TopCommand::Show(args) => command::noun::run_show(&args),
        TopCommand::Login(args) => command::teams::login::run(&args),
        TopCommand::Logout(args) => command::teams::login::run_logout(&args),
        TopCommand::Notify(args) => command::teams::notify::run(&args),
        TopCommand::Team(args) => command::teams::team::run(&args),
        TopCommand::Whoami(args) => command::teams::whoami::run(&args),
        TopCommand::Audit(args) => command::farm::audit::run(&args),
        TopCommand::Context(args) => command::context::run(&args),
        TopCommand::Operator(args) => command::farm::operator::run(&args),
        TopCommand::Worker(args) => match &args.command {
            None => Err(needs_linux()),
            Some(command) => command::workers::worker::run(command),
        },
        TopCommand::Schema(args) => schema::run(&args),
        TopCommand::Metrics(args) => command::farm::metrics::run(&args),
        TopCommand::Errors(args) => command::errors::run(&args),
        TopCommand::Man(args) => command::man::run(&args, help::with_details(Cli::command())),
        TopCommand::ExitCodes(args) => command::errors::exit_codes(&args),
        TopCommand::Completion(args) => command::completion::run(&args, Cli::command()),
        TopCommand::Version(args) => version::run(&args),
        TopCommand::Quickstart(_)
        | TopCommand::Doctor(_)
        | TopCommand::Coordinator(_)
        | TopCommand::LocalCloud(_)
        | TopCommand::Ship(_)
        | TopCommand::Internal(_) => Err(needs_linux()),
    }
}

fn exit_codes() -> String {
    let mut text = String::from("Exit codes:\n");
    for (exit, meaning) in TABLE {
        let _ = writeln!(text, "  {:<4} {meaning}", exit.code());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split(' '))
    }

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn what_the_readme_and_quickstart_say_can_be_typed() {
        for line in [
            "oast",
            "oast run",
            "oast run --var a=1 --var b=2 --detach -o json",
            "oast run --input a=1 --var b=2",
            "oast run --repository web --branch main",
            "oast run list -o name",
            "oast run list --context other --open",
            "oast run show r-1 -o json",
            "oast run watch r-1 --exit-status",
            "oast run cancel r-1 --reason because",
            "oast run --priority batch",
            "oast run --no-cache",
            "oast bake explain r-4",
            "oast bake explain r-4 --against r-2 -o json",
            "oast bake revoke 5c0e2f7a91bd --reason poisoned --yes",
            "oast watch",
            "oast watch ro-1 --timeout 10m",
            "oast cancel r-1",
            "oast retry r-1 --from 2 --detach",
            "oast run list --stale=5s --phase failed --since 2h --branch main",
            "oast run list --stale",
            "oast watch --all --from 5 --kind run --pipeline web -o jsonl",
            "oast logs -f r-1 --step 3 --tail 20 --timestamps",
            "oast logs r-1 --step install",
            "oast bake shell r-1 --step install",
            "oast image list",
            "oast image list web",
            "oast image show web@stable --packages",
            "oast image sbom web --format spdx",
            "oast image provenance web:3 --key",
            "oast image verify web@stable --key farm.pem -o json",
            "oast image verify --key farm.pem --provenance web.json --disk web.vhd --spdx web.spdx",
            "oast image export web:3 --format vhd -o web.vhd --force",
            "oast image diff web:1 web:2 --detailed-exitcode -o json",
            "oast image diff ./old.vhd disk.raw",
            "oast image diff web:1 web --packages",
            "oast image lint --azure web@stable",
            "oast image lint --azure ./web.vhd -o json",
            "oast packer lint images/web.pkr.hcl -o github",
            "oast packer inspect images --var-file prod.pkrvars.hcl",
            "oast packer explain web.json --var a=1 --only qemu.web,x --except vagrant --from debian-12 -o json",
            "oast init --from-packer images/web.pkr.hcl",
            "oast fleet show web -w",
            "oast fleet logs web -f -n 5 --instance a-0 --unit web --release web:3+2 --since 2h",
            "oast fleet exec web --instance a-0 --root -T -- ls -l --all",
            "oast fleet top web -w --sort memory",
            "oast fleet evidence ro-4 -o json",
            "oast rollout list web",
            "oast rollout status web --wait --timeout 1m",
            "oast rollout abort ro-1 --reason because --yes",
            "oast rollout rollback web --to web:1 --yes",
            "oast apply -f farm.yaml --dry-run",
            "oast apply -f farm --prune --team shop --yes",
            "oast resource export fleet --dir farm",
            "oast team add-member shop --group web --role viewer",
            "oast team remove-member shop ann --revoke-tokens",
            "oast resource list",
            "oast resource delete fleet web --yes",
            "oast secret set db --team demo",
            "oast list workers",
            "oast list runs --limit 5",
            "oast get run r-1",
            "oast get runs",
            "oast show fleet web",
            "oast worker list -o json",
            "oast worker --config w.toml",
            "oast worker --config w.toml --name w1 --join t --coordinator 10.0.0.1:7444,10.0.0.2:7444 --ca-hash sha256:00",
            "oast operator raft list-peers",
            "oast operator pki init --dir pki --name acme",
            "oast operator pki issue member m1 --host m1.example --host 10.0.0.1 --life 30d",
            "oast operator pki show pki/ca.pem -o json",
            "oast operator worker-token create --name w1 --ttl 1h",
            "oast operator worker-token list",
            "oast operator worker-token revoke 0123456789ab --yes",
            "oast context set acme --addr https://m1.example:7443 --ca pki/ca.pem",
            "oast run list --ca pki/ca.pem --addr https://m1.example:7443",
            "oast operator token create ci --role operator --for-team demo",
            "oast operator worker reserve w1 demo shop",
            "oast operator worker reserve w1 --for-team demo --for-team shop",
            "oast operator snapshot save farm.oast",
            "oast operator snapshot inspect farm.oast -o json",
            "oast operator snapshot restore farm.oast --data-dir d --member 2 --members 1,2,3 --cluster-id demo.28123456.9f3a11c2",
            "oast operator recover --data-dir d --i-accept-that-acknowledged-writes-may-be-lost",
            "oast operator version show -o json",
            "oast context use quickstart",
            "oast doctor -o json",
            "oast init",
            "oast version -o json",
            "oast completion bash",
            "oast man man",
            "oast errors explain OAST-P0101 -o yaml",
            "oast errors list",
            "oast exit-codes",
            "oast run list -o wide",
        ] {
            if let Err(err) = parse(line) {
                panic!("`{line}`: {err}");
            }
        }
    }

    #[test]
    fn earlier_names_of_flags_and_commands_mean_the_same() {
        for (earlier, current) in [
            (
                "operator token create ci --expires 9d",
                "operator token create ci --ttl 9d",
            ),
            (
                "operator pki issue member m1 --host h --life 9d --issuer-life 90d",
                "operator pki issue member m1 --host h --ttl 9d --issuer-ttl 90d",
            ),
            (
                "fleet release g/s --azure w --plan",
                "fleet disown g/s --azure w --dry-run",
            ),
            (
                "rollout terraform web --plan",
                "rollout terraform web --dry-run",
            ),
            ("rollout promote web --full", "rollout skip-soak web --full"),
            ("retry r-1 --from 2", "retry r-1 --step 2"),
            ("watch --all --from 5", "watch --all --after 5"),
            (
                "packer lint --from debian-12",
                "packer lint --base debian-12",
            ),
            (
                "image unshare web --from pay",
                "image unshare web --with pay",
            ),
            ("image export web -o web.raw", "image export web -f web.raw"),
            (
                "image export web --output web.raw",
                "image export web --file web.raw",
            ),
            ("quickstart --data d", "quickstart --data-dir d"),
            ("doctor --data d", "doctor --data-dir d"),
            ("run --input a=1", "run --var a=1"),
            ("run list --status failed", "run list --phase failed"),
        ] {
            let parsed = |line: &str| format!("{:?}", parse(&format!("oast {line}")).unwrap());
            assert_eq!(parsed(earlier), parsed(current));
        }
    }

    #[test]
    fn wide_output_is_found_at_any_depth() {
        for (line, is_wide) in [
            ("oast run list -o wide", true),
            ("oast image list -o wide", true),
            ("oast run list", false),
            ("oast image sbom web --format spdx", false),
            ("oast version", false),
        ] {
            let matches = Cli::command().try_get_matches_from(line.split(' '));
            assert_eq!(is_wide_output(&matches.unwrap()), is_wide, "{line}");
        }
    }

    #[test]
    fn mistakes_are_usage_errors_with_a_suggestion() {
        let err = parse("oast rollot list web").expect_err("a typing mistake");
        assert!(err.to_string().contains("rollout"), "{err}");
        for line in [
            "oast run --branch x",
            "oast run --timeout 10",
            "oast image export web",
            "oast image lint web",
            "oast image diff web",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}

//! `oast search`: finds commits, runs, versions, fleets and packages, and where they are deployed.

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use super::block_on;
use crate::browser::{path_with_query, show_page};
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    OutputArgs, OutputFormat, format_table, or_dash, print_note, state_or_phase,
    strip_control_sequences,
};

/// Find a commit, run, version, fleet or package
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A commit hash (at least 7 characters), an ID, a version, part of a name, or a package
    #[arg(value_name = "TEXT")]
    query: String,
    /// Open the page in a browser
    #[arg(long)]
    web: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast search`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    if args.web {
        let path = path_with_query("/search", &[("q", &args.query)]);
        return show_page(&args.connect, args.output, &path);
    }
    block_on(async {
        let client = args.connect.client()?;
        let results = client
            .call(|member| {
                let query = args.query.clone();
                async move { member.insights().search(v1::SearchRequest { query }).await }
            })
            .await?;
        for warning in &results.warnings {
            print_note(format!("warning: {}", strip_control_sequences(warning)));
        }
        if args.output.is_text() && results.hits.is_empty() && results.packages.is_empty() {
            print_note(
                "No results found. To find a commit, enter at least 7 characters of its hash. \
                 For a commit without a run, try `oast status COMMIT` in a clone.",
            );
            print_note("To find a package, enter its full name or a pattern such as 'libssl*'.");
        }
        let value = json::SearchResults::from(results.clone());
        if args.output.format == OutputFormat::Name {
            let hits = value.hits.iter().map(|hit| &hit.name);
            let names: Vec<&String> = hits
                .chain(value.packages.iter().map(|one| &one.fleet))
                .collect();
            args.output
                .list(&names, |name| name.as_str(), "", |_| String::new())?;
        } else {
            args.output
                .one(&args.query, &value, || render_results(&results))?;
        }
        Ok(ProcessExit::Ok)
    })
}

fn render_results(results: &v1::SearchResults) -> String {
    let mut tables = Vec::new();
    if !results.hits.is_empty() {
        let rows = results.hits.iter().map(|hit| {
            [
                hit.kind.clone(),
                hit.name.clone(),
                hit.team.clone(),
                state_or_phase(hit.status.as_ref(), "-").replace('_', " "),
                hit.detail.clone(),
            ]
        });
        tables.push(format_table(
            ["TYPE", "NAME", "TEAM", "STATUS", "DETAILS"],
            rows,
        ));
    }
    if !results.deployments.is_empty() {
        let rows = results.deployments.iter().map(|deployment| {
            let state = match deployment.state.as_str() {
                "superseded" => "included in another version".to_owned(),
                state => state.replace('_', " "),
            };
            let version = or_dash(&deployment.version);
            [deployment.fleet.clone(), state, version]
        });
        tables.push(format_table(["FLEET", "STATE", "STABLE VERSION"], rows));
    }
    if !results.packages.is_empty() {
        let rows = results.packages.iter().map(|one| {
            let package = one.package.clone().unwrap_or_default();
            [
                package.name,
                package.version,
                one.fleet.clone(),
                one.version.clone(),
                one.instances.len().to_string(),
            ]
        });
        let heads = ["PACKAGE", "VERSION", "FLEET", "IMAGE", "INSTANCES"];
        tables.push(format_table(heads, rows));
    }
    tables.join("\n")
}

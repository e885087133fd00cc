//! Runs the examples of the help in the order of their file. Each must succeed, unless it needs
//! something that this farm lacks; it must then fail for exactly that reason.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use oast_tests::cli::{Cli, Done};
use oast_tests::farm::Farm;
use oast_tests::released::{IMAGE, SECRET, TEAM};
use oast_tests::{need, small};

use super::split_arguments;

/// How long a command may run if it does not end by itself.
const FOLLOW_TIME: Duration = Duration::from_secs(3);
/// Ports above the farm's first: one of the second fleet, and one on which nothing listens.
const STAGING_PORT: u16 = 12;
const CLOSED_PORT: u16 = 30;

const TEMPLATE: &str = r#"source "azure-chroot" "web" {
  source = "Debian:debian-12:12:latest"
}
build {
  sources = ["azure-chroot.web"]
  provisioner "shell" { inline = ["echo hello"] }
}
"#;

/// These start a farm, so the suites `quickstart`, `watched`, `examples`, `one_host` and `azure_up`
/// run them.
const RUN_ELSEWHERE: [&str; 5] = [
    "oast azure up --region westeurope --postgres",
    "oast azure down",
    "oast quickstart",
    "oast quickstart --no-demo",
    "oast operator install --host farm.example.com",
];
/// These run until the user ends them.
const ENDLESS: [&str; 2] = ["oast watch --all", "oast bake shell"];

/// Arguments that keep an example away from this host's files and programs.
const EXTRA_ARGUMENTS: [(&str, &[&str]); 3] = [
    ("oast rollout terraform", &["--program", "./no-terraform"]),
    ("oast repository connect", &["--kind", "gitea"]),
    (
        "oast worker join",
        &[
            "--name",
            "w9",
            "--config",
            "joined.toml",
            "--data-dir",
            "joined",
        ],
    ),
];

/// The start of each example that fails on this farm, and a part of its message.
const EXPECTED_FAILURES: &[(&str, &str)] = &[
    ("logs web-prod", "NO_DAEMON"),
    ("fleet exec", "NO_DAEMON"),
    ("fleet top", "NO_DAEMON"),
    ("fleet run", "`migrate`"),
    ("fleet cancel", "`cmd-42`"),
    ("fleet adopt", "farm.yaml"),
    ("fleet disown", "worker.toml"),
    ("approve", "WRONG_STATE"),
    ("rollout skip-hook", "WRONG_STATE"),
    ("rollout abort", "no active rollout"),
    ("rollout terraform", "no-terraform"),
    ("image lint", "waagent"),
    ("image scan", "NO_DOCUMENT"),
    ("image rescan", "WRONG_STATE"),
    ("cancel", "ended"),
    ("run permit", "WRONG_STATE"),
    ("bake revoke", "NOT_FOUND"),
    ("resource release", "NOT_FOUND"),
    ("repository connect", "token were saved"),
    ("notify test", "no notification rules"),
    ("login", "NO_SIGN_IN"),
    ("logout", "FORBIDDEN"),
    ("operator init", "no member certificates"),
    ("operator pki renew", "no list of members"),
    ("operator token recover", "coordinator.toml"),
    ("operator user release", "NOT_FOUND"),
    ("operator raft promote", "NOT_READY"),
    ("operator worker remove", "NOT_FOUND"),
    ("operator worker-token create", "NO_TLS"),
    ("operator worker-token revoke", "NOT_FOUND"),
    ("operator backup restore", "coordinator.toml"),
    ("operator store take-over", "WRONG_STATE"),
    ("operator move-private", "coordinator.toml"),
    ("coordinator", "coordinator.toml"),
    ("worker --config", "worker.toml"),
    ("worker join", "sha256"),
    ("local-cloud", "local-cloud.toml"),
    ("ship", "ship.toml"),
];

pub async fn run_all(farm: &Farm, cli: &Cli, directory: &Path) -> Result<()> {
    prepare_farm(farm, cli).await?;
    fs::write(directory.join("web.pkr.hcl"), TEMPLATE)?;
    fs::write(directory.join(".env"), "export API_KEY='a secret'\n")?;
    let closed = farm.ports().at(CLOSED_PORT).to_string();
    let values = [
        ("r-42", "r-16".to_owned()),
        ("r-43", "r-49".to_owned()),
        ("ro-42", "ro-70".to_owned()),
        ("a-0", "one-0".to_owned()),
        ("m1.example:7444", closed.clone()),
        ("m4.example:7444", closed.clone()),
        (
            "https://m1.example:7443",
            format!("http://{}", farm.address(1)),
        ),
        (
            "https://github.com/acme/shop.git",
            format!("http://{closed}/acme/shop.git"),
        ),
    ];
    let examples = fs::read_to_string(need::workspace().join("cli/client/src/help/examples.txt"))?;
    let lines: Vec<&str> = examples
        .lines()
        .filter(|it| it.starts_with("oast "))
        .collect();
    ensure!(
        lines.len() > 100,
        "only {} examples were found",
        lines.len()
    );
    let mut problems = Vec::new();
    for line in lines
        .into_iter()
        .filter(|line| !RUN_ELSEWHERE.contains(line))
    {
        let mut arguments = split_arguments(line);
        for argument in &mut arguments {
            if let Some((_, value)) = values.iter().find(|(name, _)| *name == *argument) {
                *argument = value.as_str();
            }
        }
        let has_url = |argument: &&str| argument.contains("://") || argument.contains(".example:");
        let remote = arguments
            .iter()
            .copied()
            .filter(has_url)
            .find(|it| !it.contains("127."));
        ensure!(
            remote.is_none(),
            "`{line}` needs a loopback value for {remote:?}"
        );
        let extra = EXTRA_ARGUMENTS
            .iter()
            .find(|(start, _)| line.starts_with(start));
        arguments.extend(extra.iter().flat_map(|(_, extra)| extra.iter().copied()));
        if let Err(error) = check_example(cli, line, arguments) {
            problems.push(format!("{line}\n  {error:#}"));
        }
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// Adds what the examples name: a second team, and a second fleet that runs a version.
async fn prepare_farm(farm: &Farm, cli: &Cli) -> Result<()> {
    cli.good(&["operator", "version", "finalize"])?;
    farm.newest_version().await?;
    farm.apply("apiVersion: oast/v1\nkind: Team\nname: shop\nspec: {}\n")
        .await?;
    let address = farm.ports().at(STAGING_PORT).to_string();
    let staging = small::fleet(TEAM, "web-staging", IMAGE, &address, 1);
    farm.apply(&staging.replace("channel: stable", "channel: staging"))
        .await?;
    cli.good(&["rollout", "start", "web-staging", "web:2", "--yes"])?;
    // Uploads need the secret too.
    let (name, value) = SECRET;
    cli.clone()
        .typed(value)
        .good(&["secret", "set", name, "--any-branch"])?;
    Ok(())
}

fn check_example(cli: &Cli, line: &str, mut arguments: Vec<&str>) -> Result<()> {
    if ENDLESS.iter().any(|start| line.starts_with(start)) {
        // The only error is that it was still running.
        let result = cli.clone().limit(FOLLOW_TIME).run(&arguments);
        return result.map_or(Ok(()), |done| check_outcome(line, &done));
    }
    let mut done = cli.run(&arguments)?;
    if done.err.contains("cannot ask for confirmation") {
        arguments.push("--yes");
        done = cli.run(&arguments)?;
    }
    check_outcome(line, &done)
}

fn check_outcome(line: &str, done: &Done) -> Result<()> {
    let mut failures = EXPECTED_FAILURES.iter();
    let expected = failures.find(|(start, _)| line.starts_with(&format!("oast {start}")));
    let is_expected = match expected {
        None => done.code == 0,
        Some((_, message)) => done.code != 0 && done.said().contains(message),
    };
    ensure!(is_expected, "exit code {}: {}", done.code, done.said());
    Ok(())
}

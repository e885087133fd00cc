//! A service with settings, a secret and a hook, whose next release waits for an approval.

use std::fs;

use anyhow::{Result, ensure};

use crate::cli::Cli;
use crate::farm::{Farm, START};
use crate::git::Copy;
use crate::http;
use crate::wait::{LONG, seen, until};

/// The name of its team, pipeline, image and fleet.
pub const NAME: &str = "till";
/// Where the fleet listens, above the farm's first port.
const PORT: u16 = 12;
const API_KEY: &str = "tangerine-4711";
const APPROVAL: &str = "  rollout: { gates: [{ approval: { when: before, allowRequester: true } }], strategy: { soak: 1s } }\n";
const SERVER: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = "IGNORE";
my $listener = IO::Socket::INET->new(LocalPort => 8080, Listen => 16, ReuseAddr => 1) or die $!;
while (my $client = $listener->accept) {
    while (<$client>) { last if /^\r?$/ }
    my $body = "$ENV{GREETING} $ENV{API_KEY}";
    print $client "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: ", length $body, "\r\n\r\n$body";
}
"#;

fn pipeline() -> String {
    format!(
        r#"apiVersion: oast/v1
name: {NAME}
team: {NAME}
bake:
  from: debian-12
  steps: [{{ copy: {{ from: server.pl, to: /srv/server.pl }} }}]
app:
  services: {{ web: {{ command: perl /srv/server.pl }} }}
  commands: {{ migrate: {{ command: 'test -n "$API_KEY" && echo "migrated for $GREETING"' }} }}
publish: {{ image: {NAME}, channel: candidate }}
rollout: [{{ fleet: {NAME}, strategy: {{ soak: 1s }} }}]
"#
    )
}

fn fleet(farm: &Farm, greeting: &str, policy: &str) -> String {
    format!(
        "apiVersion: oast/v1
kind: Fleet
name: {NAME}
spec:
  team: {NAME}
  provider: local
  sets: [{{ name: one, count: 1 }}]
  listen: {}
  serve: {{ port: 8080 }}
  health: {{ http: {{ port: 8080 }}, interval: 500ms }}
  drain: {{ timeout: 2s }}
  channel: {{ image: {NAME}, channel: stable }}
  settings: {{ env: {{ GREETING: {greeting}, API_KEY: {{ secret: api-key }} }} }}
  hooks: {{ before: [{{ command: migrate, when: always }}] }}
{policy}",
        farm.ports().at(PORT)
    )
}

/// Creates the team, the secret and the fleet.
///
/// # Errors
/// The farm refused one of them.
pub async fn declare(farm: &Farm, cli: &Cli) -> Result<()> {
    let team = format!("apiVersion: oast/v1\nkind: Team\nname: {NAME}\nspec: {{}}\n");
    farm.apply(&team).await?;
    farm.apply(&fleet(farm, "hello", "")).await?;
    let typed = cli.clone().typed(API_KEY);
    typed.good(&["secret", "set", "api-key", "--team", NAME, "--fleet", NAME])?;
    Ok(())
}

/// Deploys the service and changes a setting. Returns the rollout that then waits.
///
/// # Errors
/// The service does not answer with its settings, or no rollout starts.
pub async fn deploy(farm: &Farm, cli: &Cli) -> Result<String> {
    let checkout = Copy::new()?;
    fs::write(checkout.folder().join("oast.yaml"), pipeline())?;
    fs::write(checkout.folder().join("server.pl"), SERVER)?;
    let cli = cli.clone().env("OAST_TEAM", NAME);
    cli.limit(LONG).at(checkout.folder()).good(&["run"])?;
    wait_for_greeting(farm, "hello").await?;
    farm.apply(&fleet(farm, "welcome", APPROVAL)).await?;
    Ok(farm.rollout(NAME, "a rollout waits", |_| true).await?.id)
}

/// Approves the waiting rollout, which runs the hook and delivers the new setting with the secret.
///
/// # Errors
/// It had not waited, or does not do that.
pub async fn approve(farm: &Farm) -> Result<()> {
    wait_for_greeting(farm, "hello").await?;
    let cli = farm.cli().env("OAST_TEAM", NAME);
    cli.good(&["rollout", "approve", NAME])?;
    wait_for_greeting(farm, "welcome").await?;
    let executions = cli.good(&["fleet", "commands", NAME])?;
    ensure!(executions.matches("succeeded").count() == 2, "{executions}");
    Ok(())
}

async fn wait_for_greeting(farm: &Farm, greeting: &str) -> Result<()> {
    let address = farm.ports().at(PORT).to_string();
    until("the service has its settings", START, async || {
        let body = http::get(&address, "/")?.body;
        Ok(seen(
            (body == format!("{greeting} {API_KEY}")).then_some(()),
            body,
        ))
    })
    .await
}

//! A team is renamed and gives its service away, while the instances keep running.

use anyhow::{Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::wait::{LONG, seen, until};
use oast_tests::{http, need};

const PIPELINE: &str = r#"apiVersion: oast/v1
name: web
team: demo
triggers:
  - git: { branches: [main] }
bake:
  from: debian-12
  steps:
    - run: 'test -n "$NPM"'
      secrets: [{ name: npm, env: NPM }]
    - copy: { from: page, to: /srv/page }
app:
  services:
    web: { command: sleep infinity }
publish: { image: web, channel: candidate }
rollout:
  - fleet: web-prod
    strategy: { soak: 0s }
"#;

const REPOSITORY: &str =
    "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: { team: demo, url: \"farm:web\" }\n";

const FLEET: &str = "apiVersion: oast/v1
kind: Fleet
name: web-prod
spec:
  team: demo
  provider: local
  sets: [{ name: a, count: 1 }]
  channel: { image: web, channel: candidate }
  settings:
    env: { DB: { secret: db } }
";

const DB: &str = "the-database-password";

/// Runs a command that must succeed, and returns all that it printed.
fn oast(cli: &Cli, line: &str) -> Result<String> {
    let done = cli.run(&line.split(' ').collect::<Vec<_>>())?;
    ensure!(done.code == 0, "oast {line}: {}", done.said());
    Ok(done.said())
}

fn expect(cli: &Cli, line: &str, succeeds: bool, parts: &[&str]) -> Result<()> {
    let done = cli.run(&line.split(' ').collect::<Vec<_>>())?;
    let said = done.said();
    let is_right = (done.code == 0) == succeeds && parts.iter().all(|part| said.contains(part));
    ensure!(is_right, "oast {line}: expected {parts:?} in:\n{said}");
    Ok(())
}

fn member_of(farm: &Farm, team: &str) -> Result<Cli> {
    let words = ["operator", "token", "create", team, "--role", "admin"];
    let token = farm
        .cli()
        .good(&[&words[..], &["--for-team", team]].concat())?;
    Ok(farm.cli().env("OAST_TOKEN", token.trim()))
}

async fn serves(farm: &Farm, version: &str) -> Result<()> {
    until("an idle fleet on that version", LONG, async || {
        farm.all_run("web-prod", version).await?;
        let open = farm.cli().good(&["run", "list", "--open", "-o", "name"])?;
        let fleet = farm.fleet("web-prod").await?;
        let is_idle = open.trim().is_empty() && fleet.active_rollout.is_empty();
        Ok(seen(is_idle.then_some(()), open))
    })
    .await
}

/// The instance's first process and its start, which change with every restart. It needs a ticket that
/// the instance accepts.
fn life(cli: &Cli) -> Result<String> {
    let script = "test ${#DB} -eq 21 && cut -d ' ' -f 22 /proc/1/stat";
    cli.good(&["fleet", "exec", "web-prod", "--", "sh", "-c", script])
}

async fn play(farm: &Farm) -> Result<()> {
    let admin = farm.cli();
    for document in [TEAM, &TEAM.replace("demo", "sre"), REPOSITORY, FLEET] {
        farm.apply(document).await?;
    }
    let (old, new) = (member_of(farm, "demo")?, member_of(farm, "sre")?);
    oast(&old.clone().typed("a-token-for-npm"), "secret set npm")?;
    oast(&old.clone().typed(DB), "secret set db --fleet web-prod")?;
    let copy = Copy::new()?;
    copy.commit("first", &[("oast.yaml", PIPELINE), ("page", "one")])?;
    copy.push(farm, 1, "demo/web")?;
    serves(farm, "web:1").await?;
    let first = life(&old)?;

    expect(&old, "team rename demo shop --yes", false, &["whole farm"])?;
    let plan = "team demo becomes team shop";
    expect(&admin, "team rename demo shop --dry-run", true, &[plan])?;
    expect(&admin, "team rename demo shop", false, &["--yes"])?;
    oast(&admin, "team rename demo shop --yes")?;
    ensure!(life(&old)? == first, "the rename restarted the instance");
    expect(&old, "run list --team demo", true, &["succeeded"])?;
    expect(&old, "list pipelines --team demo", true, &["shop", "web"])?;
    expect(&old, "audit", true, &["secret npm", "team demo to shop"])?;
    ensure!(farm.apply(TEAM).await.is_err(), "the former name is taken");
    // The old file, URL and pipeline work, and the step gets its secret.
    farm.apply(FLEET).await?;
    let changed = PIPELINE.replace("test -n", "true && test -n");
    copy.commit("second", &[("oast.yaml", &changed)])?;
    copy.push(farm, 1, "demo/web")?;
    serves(farm, "web:2").await?;
    let second = life(&old)?;

    let all = [
        "fleet `web-prod`",
        "image `web`",
        "secret `npm`",
        "token `demo`",
    ];
    expect(&admin, "resource delete team shop --yes", false, &all)?;
    let moved = ["image web moves", "move repository web --to sre"];
    expect(
        &admin,
        "resource move fleet web-prod --to sre --yes",
        true,
        &moved,
    )?;
    oast(&admin, "resource move repository web --to sre --yes")?;
    ensure!(life(&new)? == second, "the move restarted the instance");
    expect(&old, "fleet show web-prod", false, &["to team `sre`"])?;
    expect(&new, "fleet show web-prod", true, &["web:2"])?;
    expect(&new, "rollout status web-prod", true, &["succeeded"])?;
    ensure!(
        farm.apply(FLEET).await.is_err(),
        "the file names the old team"
    );
    let secrets = oast(&new, "secret list")?;
    ensure!(
        secrets.contains("db") && !secrets.contains("npm"),
        "{secrets}"
    );
    Copy::new()?.pull(farm, 1, "demo/web")?;
    let metrics = http::get(&farm.address(1), "/metrics")?.body;
    for (kind, count) in [("rename", 1), ("move", 2)] {
        let line = format!("oast_reorganizations_total{{kind=\"{kind}\"}} {count}");
        ensure!(metrics.contains(&line), "{line} is missing");
    }

    for line in [
        "secret delete npm --team shop --yes",
        "operator token revoke demo --yes",
        "resource delete team shop --yes",
    ] {
        oast(&admin, line)?;
    }
    oast(&new, "rollout rollback web-prod --reason drill --yes")?;
    serves(farm, "web:1").await?;
    expect(
        &new,
        "fleet show web-prod",
        true,
        &["Rolled back to", ": drill"],
    )?;
    ensure!(life(&new)? != second, "the rollback replaces the instance");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_survives_a_rename_and_a_move_without_a_restart() -> Result<()> {
    let test = "a_service_survives_a_rename_and_a_move_without_a_restart";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let farm = Plan::new(&oast)
        .members(1)
        .shared_base()
        .worker(&["source", "bake", "test", "publish", "batch"])
        .cloud()
        .start()
        .await?;
    farm.explain(play(&farm).await)?;
    farm.finish().await
}

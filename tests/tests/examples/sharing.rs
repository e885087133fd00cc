//! What team `platform` does with the shared base while an example runs on it.

use std::time::Duration;

use anyhow::{Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::examples::{DeployedExample, ExampleFarm};
use oast_tests::wait::{seen, until};

/// The leader looks at triggers every few seconds.
const TRIGGER: Duration = Duration::from_secs(60);

fn administrator(farm: &ExampleFarm, team: &str) -> Result<Cli> {
    let create = ["operator", "token", "create", "sharing", "--role", "admin"];
    let cli = farm.farm.cli();
    let token = cli.good(&[&create[..], &["--for-team", team]].concat())?;
    Ok(cli.env("OAST_TOKEN", token.trim()))
}

/// Ends the grant, replaces and revokes the base, and shares it again.
pub async fn replace_the_base(farm: &ExampleFarm, app: &DeployedExample<'_>) -> Result<()> {
    let (owner, user) = (
        administrator(farm, "platform")?,
        administrator(farm, "demo")?,
    );
    let fleet = format!("demo/{}", app.production.name);
    let has_row = |text: &str, words: &[&str]| {
        let mut rows = text.lines().filter(|row| row.starts_with(&fleet));
        rows.any(|row| words.iter().all(|word| row.contains(word)))
    };
    let shown = user.good(&["image", "show", "platform/base@stable"])?;
    ensure!(shown.contains("visible only to its team"), "{shown}");
    let usage = owner.good(&["image", "usage", "base"])?;
    ensure!(has_row(&usage, &["base:1", "current", "3"]), "{usage}");

    owner.good(&["image", "unshare", "base"])?;
    let commit = app.commit_heading("Without a base")?;
    app.push()?;
    let refused = app.finished_run(&commit).await?;
    let fix = "oast image share platform/base --with demo";
    ensure!(refused.reason.contains(fix), "{refused:?}");

    owner.good(&["run", "--repository", "base"])?;
    let usage = owner.good(&["image", "usage", "base", "--outdated"])?;
    ensure!(has_row(&usage, &["base:1", "outdated"]), "{usage}");
    let revoke = ["image", "revoke", "base:1", "--reason", "a hole", "--yes"];
    let revoked = owner.good(&revoke)?;
    ensure!(has_row(&revoked, &["3 instances"]), "{revoked}");
    let shown = user.good(&["image", "show", &app.example.pipeline()])?;
    ensure!(shown.contains("a hole, by team platform"), "{shown}");

    owner.good(&fix.split(' ').skip(1).collect::<Vec<_>>())?;
    until("the new base starts a run", TRIGGER, async || {
        let runs = user.good(&["run", "list", "-o", "json"])?;
        let has_started = runs.contains("is platform/base:2 now");
        Ok(seen(has_started.then_some(()), runs))
    })
    .await
}

//! Bootstrap and the first commands on a new farm.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use oast_ledger::state::VERSION;
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::need;
use oast_tests::wait::{seen, until};

use super::json;

/// Restarts the three members, each with the store folder that `store` names for its id.
async fn restart_with_stores(farm: &Farm, store: fn(usize) -> String) -> Result<()> {
    for id in 1..=3 {
        farm.kill(&format!("member-{id}")).await?;
    }
    for id in 1..=3 {
        let file = farm.folder().join(format!("config/member-{id}.toml"));
        let mut config: toml::Table = fs::read_to_string(&file)?.parse()?;
        let folder = farm.folder().join(store(id)).display().to_string();
        config.insert("store_dir".into(), folder.into());
        fs::write(file, config.to_string())?;
        farm.begin(&format!("member-{id}")).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_refuses_separate_stores_and_loses_no_administrator_token() -> Result<()> {
    let test = "init_refuses_separate_stores_and_loses_no_administrator_token";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let farm = Plan::new(&oast).tls("30d").spawn().await?;
    let folder = farm.folder();
    fs::copy(folder.join("tokens/peer"), folder.join("pki/peer.token"))?;
    let cli = Cli::new(&oast, &folder.join("home")).at(folder);
    let address = format!("http://{}", farm.address(1));
    let init = ["operator", "init", "--addr", &address, "-o", "json"];

    restart_with_stores(&farm, |id| format!("store-{id}")).await?;
    let refused = cli.run(&init)?;
    farm.explain(refused.failed(1, &["STORE_NOT_SHARED", "store-1", "`store_dir`"]))?;
    restart_with_stores(&farm, |_| "store".into()).await?;

    // The context file cannot be created below a regular file.
    let blocked = folder.join("pki/ca.pem").display().to_string();
    let refused = cli.clone().env("XDG_CONFIG_HOME", &blocked).run(&init)?;
    refused.failed(1, &["config.toml"])?;

    // Another farm of the same name has a context already.
    let other = cli.clone().typed("other-token");
    other.good(&["context", "set", "test", "--addr", "127.0.0.1:1"])?;
    let pending = folder.join("pki/init.token");
    let token = fs::read_to_string(&pending)?;
    let init = [&init[..], &["--for-team", "shop"]].concat();
    let created = json(&farm.explain(cli.good(&init))?)?;
    ensure!(created["context"] == "test-2", "{created}");
    ensure!(!pending.exists(), "the token stays in the CA directory");
    let file = folder.join("home/.config/oast/config.toml");
    let saved: toml::Table = fs::read_to_string(&file)?.parse()?;
    ensure!(saved["contexts"]["test"]["token"].as_str() == Some("other-token"));

    // An attempt that ended after the bootstrap, before it saved the context, can be repeated.
    fs::remove_file(&file)?;
    cli.run(&init)?.failed(1, &["already called `test`"])?;
    fs::write(&pending, token)?;
    cli.good(&init[..6])?;
    ensure!(json(&cli.good(&["whoami", "-o", "json"])?)?["role"] == "admin");

    let learner = ["operator", "raft", "add-learner", "-o", "name"];
    let refused = cli.run(&[&learner[..], &[&farm.address(1)]].concat())?;
    refused.failed(1, &["WRONG_PORT", "tls.listen"])?;
    let id = cli.good(&[&learner[..], &[&farm.ports().at(6).to_string()]].concat())?;
    ensure!(id.trim() == "4", "the refused address used up an id: {id}");

    // New pipelines belong to the team of the first context.
    fs::write(&file, saved.to_string())?;
    cli.good(&["init", "--name", "app", "home"])?;
    let pipeline = fs::read_to_string(folder.join("home/oast.yaml"))?;
    ensure!(pipeline.contains("\nteam: shop\n"), "{pipeline}");

    let raised = until("the cluster version is raised", START, async || {
        let shown = json(&cli.good(&["operator", "version", "show", "-o", "json"])?)?;
        Ok(seen((shown["version"] == VERSION).then_some(()), shown))
    });
    farm.explain(raised.await)?;
    let revoke = ["operator", "token", "revoke", "admin", "--yes"];
    let refused = cli.run(&revoke)?;
    ensure!(
        refused.code != 0 && refused.err.contains("--force"),
        "{refused:?}"
    );
    cli.good(&[&revoke[..], &["--force"]].concat())?;
    cli.run(&["whoami"])?.failed(4, &[])?;
    farm.finish().await
}

#[test]
fn daemons_with_an_invalid_configuration_are_not_restarted() -> Result<()> {
    let test = "daemons_with_an_invalid_configuration_are_not_restarted";
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("bad.toml"), "misspelled = 1\n")?;
    let cli = Cli::new(&oast, folder.path());
    for daemon in ["coordinator", "worker", "ship"] {
        cli.run(&[daemon, "--config", "bad.toml"])?
            .failed(78, &["bad.toml:1", "misspelled"])?;
        // A missing file may be on a disk that is not mounted yet.
        cli.run(&[daemon, "--config", "missing.toml"])?
            .failed(1, &["missing.toml"])?;
        let unit = need::workspace().join(format!("deploy/package/oast-{daemon}.service"));
        ensure!(fs::read_to_string(unit)?.contains("\nRestartPreventExitStatus=64 78\n"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_push_example_of_the_readme_starts_a_run() -> Result<()> {
    let Some(oast) = need::oast("the_push_example_of_the_readme_starts_a_run") else {
        return Ok(());
    };
    let farm = Plan::new(&oast).members(1).start().await?;
    farm.apply(TEAM).await?;
    let checkout = Copy::new()?;
    let cli = farm.cli().at(checkout.folder());
    let files = [
        ("package.json", r#"{"scripts":{"start":"node server.js"}}"#),
        ("server.js", "require('http').createServer().listen(3000);"),
    ];
    checkout.commit("Add a service", &files)?;

    let readme = fs::read_to_string(need::workspace().join("README.md"))?;
    let mut blocks = readme
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"));
    let block = blocks.find(|block| block.contains("git push"));
    let script = block.context("the README has no push example")?;
    let script = script.replace("127.0.0.1:7443", &farm.address(1));
    let programs = oast.parent().context("a folder")?.display();
    let output = Command::new("sh")
        .args(["-ec", &script])
        .env_clear()
        .env("PATH", format!("{programs}:{}", std::env::var("PATH")?))
        .env("HOME", farm.folder().join("home"))
        .env("OAST_ADDR", farm.address(1))
        .env("OAST_TOKEN", farm.token("admin"))
        .env("TOKEN", farm.token("admin"))
        .envs(["GIT_AUTHOR_NAME", "GIT_COMMITTER_NAME"].map(|name| (name, "you")))
        .env("EMAIL", "you@example.com")
        .current_dir(checkout.folder())
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    let started = until("the push starts a run", START, async || {
        let runs = cli.good(&["run", "list", "-o", "json"])?;
        Ok(seen(runs.contains("main").then_some(()), runs))
    });
    farm.explain(started.await)?;
    farm.finish().await
}

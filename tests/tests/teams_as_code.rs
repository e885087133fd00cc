//! A team's administrator manages its members, tokens and resources without a farm administrator.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use oast_tests::cli::Cli;
use oast_tests::farm::{Plan, START};
use oast_tests::git::Copy;
use oast_tests::need;
use oast_tests::wait::{seen, until_blocking};
use serde_json::Value;

const TEAMS: &str = "apiVersion: oast/v1\nkind: Team\nname: ads\nspec: {}\n---\n\
    apiVersion: oast/v1\nkind: Team\nname: shop\n\
    spec: { weight: 2, members: [{ user: lead, role: admin }] }\n";
const FLEET: &str = "apiVersion: oast/v1\nkind: Fleet\nname: web\nspec:\n  team: shop\n  provider: local\n  \
    sets: [{ name: a, count: 1, maxCount: 3 }]\n  scale: { cpu: 60% }\n  channel: { image: web, channel: stable }\n  \
    settings: { env: { KEY: { secret: key }, NOTE: \"two\\nlines: \" } }\n";

/// Runs a command that must succeed, and returns all that it printed.
fn run(cli: &Cli, line: &str) -> Result<String> {
    let done = cli.run(&line.split(' ').collect::<Vec<_>>())?;
    ensure!(done.code == 0, "{line}: {done:?}");
    Ok(done.said())
}

fn fails(cli: &Cli, line: &str, code: i32, parts: &[&str]) -> Result<()> {
    let done = cli.run(&line.split(' ').collect::<Vec<_>>())?;
    done.failed(code, parts).with_context(|| line.to_owned())
}

fn output(cli: &Cli, line: &str) -> Result<String> {
    cli.good(&line.split(' ').collect::<Vec<_>>())
}

fn has(text: &str, parts: &[&str]) -> Result<()> {
    ensure!(
        parts.iter().all(|part| text.contains(part)),
        "{parts:?} in {text}"
    );
    Ok(())
}

/// Creates a token, and returns a CLI that uses it.
fn with_token(by: &Cli, arguments: &str) -> Result<Cli> {
    let token = output(by, &format!("operator token create {arguments}"))?;
    Ok(by.clone().env("OAST_TOKEN", token.trim()))
}

fn repository(team: &str, name: &str) -> String {
    format!(
        "apiVersion: oast/v1\nkind: Repository\nname: {name}\nspec: {{ team: {team}, url: 'farm:{name}' }}\n"
    )
}

/// Runs a story with the CLI of the farm's administrator, that of the administrator of team `shop`,
/// and their directory.
async fn on_a_farm(test: &str, story: fn(&Cli, &Cli, &Path) -> Result<()>) -> Result<()> {
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let farm = Plan::new(&oast).members(1).start().await?;
    farm.newest_version().await?;
    let folder = tempfile::tempdir()?;
    let root = farm.cli().at(folder.path());
    let told = tokio::task::block_in_place(|| {
        run(&root.clone().typed(TEAMS), "apply -f - --yes")?;
        let lead = with_token(&root, "laptop --user lead")?;
        story(&root, &lead, folder.path())
    });
    farm.explain(told)?;
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leavers_tokens_are_listed_and_revoked_only_within_the_team() -> Result<()> {
    on_a_farm("a_leavers_tokens_are_listed_and_revoked", leaver).await
}

fn leaver(root: &Cli, lead: &Cli, folder: &Path) -> Result<()> {
    fails(
        lead,
        "team remove-member shop lead",
        1,
        &["no administrator"],
    )?;
    fails(
        lead,
        "team add-member ads lead --role admin",
        4,
        &["team `ads`"],
    )?;
    fails(
        lead,
        "team add-member shop a<b --role viewer",
        64,
        &["not a valid user name"],
    )?;
    let unknown = lead.run(&["team", "remove-member", "shop", "dev"])?;
    has(&unknown.said(), &["no team member", "oast team members"])?;
    run(lead, "team add-member shop dev --role admin")?;
    run(lead, "team add-member shop --group web --role viewer")?;
    ensure!(output(lead, "team members shop -o name")? == "lead\ndev\nweb\n");
    let dev = with_token(root, "desk --user dev")?;
    let bot = with_token(lead, "bot --role admin --for-team shop")?;
    let tablet = with_token(&bot, "tablet --user dev --for-team shop")?;

    // The farm's administrator has created tokens outside the team.
    run(lead, "team add-member shop admin --role viewer")?;
    let through_chain = run(lead, "team revoke-tokens shop admin --dry-run")?;
    let removed = run(lead, "team remove-member shop admin")?;
    for said in [through_chain, removed] {
        ensure!(!said.contains("laptop") && !said.contains("desk"), "{said}");
    }

    until_blocking("the token's use is recorded", START, || {
        let listed: Value = serde_json::from_str(&output(&dev, "operator token list -o json")?)?;
        let mut tokens = listed.as_array().into_iter().flatten();
        let used = tokens.find(|it| it["name"] == "bot" && it["lastUsedAtMs"].as_u64() > Some(0));
        Ok(seen(used.map(drop), &listed))
    })?;
    has(
        &run(&dev, "operator token list")?,
        &["USER", "LAST USED", "tablet"],
    )?;

    let team = output(&dev, "resource export team")?;
    let without_lead = team.replace("user: lead", "user: new");
    fs::write(
        folder.join("team.yaml"),
        without_lead.replace("weight: 2", "weight: 9"),
    )?;
    fails(
        &dev,
        "apply -f team.yaml --yes",
        4,
        &["only `members` and `notifications`"],
    )?;
    fs::write(folder.join("team.yaml"), without_lead)?;
    let applied = run(&dev, "apply -f team.yaml --yes")?;
    has(
        &applied,
        &["bot", "tablet", "oast team revoke-tokens shop lead"],
    )?;
    fails(lead, "whoami", 4, &["no longer belongs"])?;
    run(&bot, "whoami")?;
    fails(&dev, "team revoke-tokens shop lead", 64, &["--yes"])?;
    ensure!(output(&dev, "team revoke-tokens shop lead --yes -o name")? == "bot\ntablet\n");
    for revoked in [&bot, &tablet] {
        fails(revoked, "whoami", 4, &["revoked"])?;
    }
    let audit = output(&dev, "audit")?;
    for once in [
        "user dev: none -> admin",
        "user lead: admin -> none",
        "revoked token bot",
    ] {
        ensure!(audit.matches(once).count() == 1, "{once} in {audit}");
    }
    has(
        &audit,
        &[
            "lead (token laptop)",
            "tablet (held by dev, created by bot)",
        ],
    )?;

    let other = with_token(&dev, "other --for-team shop")?;
    fs::write(
        folder.join("team.yaml"),
        team.replace("user: dev", "user: new"),
    )?;
    let planned = run(root, "apply -f team.yaml --dry-run --revoke-tokens")?;
    has(
        &planned,
        &["Applying this change will revoke these tokens."],
    )?;
    ensure!(!planned.contains("To revoke them"), "{planned}");
    run(&other, "whoami")?;
    run(root, "apply -f team.yaml --yes --revoke-tokens")?;
    fails(&other, "whoami", 4, &["revoked"])?;
    let own = with_token(lead, "own --for-team shop")?;
    run(lead, "team remove-member shop lead --revoke-tokens")?;
    fails(&own, "whoami", 4, &["revoked"])
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exported_directory_applies_without_changes_and_prunes_only_its_scope() -> Result<()> {
    on_a_farm("an_exported_directory_applies_without_changes", as_code).await
}

fn as_code(root: &Cli, lead: &Cli, folder: &Path) -> Result<()> {
    let resources = [
        repository("ads", "web"),
        repository("shop", "web"),
        repository("shop", "old"),
    ];
    let resources = format!("{}---\n{FLEET}", resources.join("---\n"));
    run(&root.clone().typed(&resources), "apply -f - --yes")?;
    run(&lead.clone().typed("hunter2"), "secret set key --fleet web")?;
    for cli in [root, lead] {
        let exported = output(cli, "resource export")?;
        ensure!(
            exported.contains("secret: key") && !exported.contains("hunter2"),
            "{exported}"
        );
        has(
            &run(&cli.clone().typed(&exported), "apply -f -")?,
            &["Nothing to change."],
        )?;
    }
    run(lead, "resource export --dir farm")?;
    fails(lead, "resource export --dir farm", 1, &["not empty"])?;
    has(
        &run(lead, "apply -f farm --prune --team shop")?,
        &["Nothing to change."],
    )?;

    let old = folder.join("farm/shop/repository-old.yaml");
    fs::write(&old, repository("ads", "old"))?;
    fails(
        root,
        "apply -f farm --prune --team shop --yes",
        1,
        &["belongs to team `shop`"],
    )?;
    fs::write(&old, repository("shop", "old"))?;
    let renamed = old.with_extension("yaml.txt");
    fs::rename(old, &renamed)?;
    let unread = ["skipped files: farm/shop/repository-old.yaml.txt"];
    fails(lead, "apply -f farm --prune --team shop --yes", 1, &unread)?;
    has(&run(lead, "apply -f farm")?, &["warning: skipped"])?;
    fs::remove_file(renamed)?;
    let foreign = folder.join("farm/renovate.json");
    fs::write(&foreign, r#"{"extends": ["config:recommended"]}"#)?;
    let blocked = lead.run(&["apply", "-f", "farm"])?;
    let said = blocked.said();
    has(&said, &["farm/renovate.json has neither", "subdirectory"])?;
    ensure!(blocked.code == 1 && !said.contains("extends"), "{said}");
    fs::remove_file(foreign)?;
    fs::create_dir(folder.join("empty"))?;
    fails(
        lead,
        "apply -f empty --prune --team shop --yes",
        1,
        &["declares no resource"],
    )?;
    fails(
        root,
        "apply -f farm --prune --team ads --yes",
        1,
        &["nothing for team `ads`"],
    )?;
    let by_default = lead.clone().env("OAST_TEAM", "shop");
    fails(
        &by_default,
        "apply -f farm --prune --yes",
        64,
        &["requires exactly one scope"],
    )?;
    fails(
        lead,
        "apply -f farm --prune --team shop",
        64,
        &["delete 1 resource", "--yes"],
    )?;
    has(
        &run(lead, "apply -f farm --prune --team shop --dry-run")?,
        &["- Repository old"],
    )?;
    run(lead, "apply -f farm --yes")?;
    let names = || output(root, "resource list repository -o name");
    ensure!(names()? == "old\nshop/web\nweb\n", "{}", names()?);

    fs::remove_file(folder.join("farm/shop/fleet-web.yaml"))?;
    let pruned = output(lead, "apply -f farm --prune --team shop --yes -o jsonl")?;
    ensure!(pruned.matches("\"pruned\":true").count() == 2, "{pruned}");
    ensure!(names()? == "shop/web\nweb\n", "{}", names()?);
    ensure!(output(root, "resource list fleet -o name")?.is_empty());

    // The team's hosted repository outlives its resource, and keeps the team.
    let refused = [
        "error: Team ads would be rejected",
        "hosted repository `web`",
    ];
    fails(
        root,
        "apply -f farm --prune --all-teams --dry-run",
        1,
        &refused,
    )?;
    let kept = ["Repository web was deleted", "Team ads was not deleted"];
    fails(root, "apply -f farm --prune --all-teams --yes", 1, &kept)?;
    run(root, "resource release repository web --yes")?;
    has(
        &run(root, "apply -f farm --prune --all-teams --yes")?,
        &["Team ads was deleted"],
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_follows_a_rename_and_spares_what_was_moved() -> Result<()> {
    on_a_farm("pruning_follows_a_rename", reorganized).await
}

fn reorganized(root: &Cli, lead: &Cli, folder: &Path) -> Result<()> {
    let resources = [
        repository("ads", "given"),
        repository("shop", "web"),
        repository("shop", "old"),
    ];
    let typing = root.clone().typed(&resources.join("---\n"));
    run(&typing, "apply -f - --yes")?;
    run(root, "resource move repository given --to shop --yes")?;
    run(root, "team rename shop store --yes")?;
    fs::create_dir(folder.join("farm"))?;
    fs::write(folder.join("farm/web.yaml"), repository("shop", "web"))?;
    has(
        &run(lead, "apply -f farm --prune --team store --yes")?,
        &[
            "warning: Repository given",
            "oast resource delete repository store/given",
            "Repository old was deleted",
        ],
    )?;
    ensure!(output(root, "resource list repository -o name")? == "given\nweb\n");
    run(lead, "resource delete repository store/given --yes")?;
    fs::write(folder.join("farm/again.yaml"), repository("store", "web"))?;
    fails(
        lead,
        "apply -f farm --yes",
        1,
        &["declared twice", "`shop`", "`store`"],
    )?;

    let pipeline = "apiVersion: oast/v1\nname: web\nteam: shop\n\
        bake: { from: debian-12, steps: [{ run: 'true' }] }\npublish: { image: web, channel: stable }\n";
    let copy = Copy::new()?;
    copy.commit("a pipeline", &[("oast.yaml", pipeline)])?;
    let [root, lead] = [root, lead].map(|cli| cli.clone().at(copy.folder()));
    fails(&root, "run --team ads --detach", 64, &["not to `ads`"])?;
    run(&lead, "run --team store --detach")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_tries_each_change_after_those_before_it() -> Result<()> {
    on_a_farm("a_dry_run_tries_each_change", dry_run).await
}

fn dry_run(root: &Cli, _: &Cli, folder: &Path) -> Result<()> {
    let declare = |quota: u32| {
        let fleet = FLEET.replace("shop", "lab").replace("count: 1", "count: 3");
        let team = format!(
            "apiVersion: oast/v1\nkind: Team\nname: lab\nspec: {{ quota: {{ instances: {quota} }} }}\n"
        );
        fs::write(folder.join("lab.yaml"), format!("{team}---\n{fleet}"))
    };
    let (plain, pruning) = (
        "apply -f lab.yaml --dry-run",
        "apply -f lab.yaml --dry-run --prune --team lab",
    );
    declare(2)?;
    let quota = "quota of 2 instances";
    has(
        &run(root, plain)?,
        &["warning: Fleet web would be rejected", quota],
    )?;
    fails(
        root,
        pruning,
        1,
        &["error: Fleet web would be rejected", quota],
    )?;
    declare(3)?;
    let said = run(root, pruning)?;
    ensure!(!said.contains("rejected"), "{said}");
    ensure!(output(root, "resource list team -o name")? == "ads\nshop\n");
    Ok(())
}

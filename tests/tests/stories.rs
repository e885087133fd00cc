//! Chromium answers users' questions from the deployment board, on a desktop and a phone, in light
//! and dark. `tools/stories.mjs` counts the clicks and keeps a screenshot of every step.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{CreateTokenRequest, Fleet};
use oast_tests::api::call;
use oast_tests::browser::{CHROMIUM, LoginBrowser};
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::wait::{LONG, seen, until};
use oast_tests::{debian, need};

/// The fleets, each with its instances and its port above the farm's base.
const FLEETS: [(&str, u32, u16); 4] = [
    ("shop-staging", 1, 10),
    ("shop-prod", 4, 11),
    ("search-staging", 1, 12),
    ("search-prod", 1, 13),
];
const STRATEGY: &str = "strategy: { canary: 1, batch: 1, soak: 1s, healthyDeadline: 30s }";
const GATES: &str = "gates: [{ http: { path: / } }, { compare: { for: 10s } }, { approval: {} }]";
const SERVER: &str = "echo listening on port 8000\nexec busybox httpd -f -p 8000 -h /app\n";
const CRASH: &str = "echo 'error: cannot open the search index' >&2\nexit 1\n";

#[tokio::test(flavor = "multi_thread")]
async fn every_story_takes_few_clicks_and_every_page_is_accessible() -> Result<()> {
    let test = "every_story_takes_few_clicks_and_every_page_is_accessible";
    let (Some(oast), Some(browser)) = (need::oast(test), LoginBrowser::find(test)) else {
        return Ok(());
    };
    let everything = ["source", "bake", "test", "publish", "batch"];
    let plan = Plan::new(&oast).members(1).worker(&everything);
    // Not the shared base: that restores a farm, whose long IDs would be in the manual's pictures.
    let farm = plan.cloud().package_cache(need::cache()).start().await?;
    farm.explain(prepare(&farm).await)?;
    farm.explain(walk_stories(&farm, &browser.modules).await)?;
    farm.explain(retry_and_revoke(&farm))?;
    farm.explain(find_a_commit_on_another_branch(&farm).await)?;
    farm.finish().await
}

/// Leaves `shop` awaiting approval for production. The newest commit of `search` has crashed in
/// staging, and the one before it can be promoted.
async fn prepare(farm: &Farm) -> Result<()> {
    farm.newest_version().await?;
    farm.apply(TEAM).await?;
    for (name, count, port) in FLEETS {
        let image = name.split('-').next().context("a service")?;
        let listen = farm.ports().at(port);
        farm.apply(&format!(
            "apiVersion: oast/v1\nkind: Fleet\nname: {name}\nspec:\n  team: demo\n  provider: local\n  \
             sets: [{{ name: a, count: {count} }}]\n  listen: {listen}\n  serve: {{ port: 8000 }}\n  \
             health: {{ http: {{ port: 8000, path: / }}, interval: 200ms }}\n  \
             channel: {{ image: {image}, channel: candidate }}\n"
        ))
        .await?;
    }
    prepare_search(farm).await?;

    let rollout = |gates: &str| {
        format!("{{ fleet: shop-staging, {STRATEGY} }}, {{ fleet: shop-prod, {STRATEGY}{gates} }}")
    };
    let shop = create_service(farm, "shop", &rollout("")).await?;
    stable(farm, "shop-prod", "shop:1").await?;
    shop.commit("Show prices with tax", &[("app/index.html", "2")])?;
    shop.push(farm, 1, "shop")?;
    stable(farm, "shop-prod", "shop:2").await?;
    let gated = pipeline("shop", &rollout(&format!(", {GATES}")));
    let inner_commit = shop.commit(
        "Require an approval for production",
        &[("oast.yaml", &gated)],
    )?;
    shop.commit("Add gift cards to the checkout", &[("app/index.html", "3")])?;
    shop.push(farm, 1, "shop")?;
    let waiting = farm.rollout("shop-prod", "the wait for approval", |rollout| {
        rollout.waiting.iter().any(|wait| wait.kind == "approval")
    });
    waiting.await?;
    // This commit has no run of its own, because it was not the last of its push.
    let found = farm.cli().good(&["search", &inner_commit[..10]])?;
    ensure!(
        found.contains("shop:3") && found.contains("shop-staging"),
        "{found}"
    );
    let run = farm.cli().good(&["run", "show", &inner_commit[..10]])?;
    ensure!(run.contains("shop:3"), "{run}");
    Ok(())
}

async fn prepare_search(farm: &Farm) -> Result<()> {
    let rollout = format!("{{ fleet: search-staging, {STRATEGY} }}");
    let search = create_service(farm, "search", &rollout).await?;
    stable(farm, "search-staging", "search:1").await?;
    let cli = farm.cli().limit(LONG);
    let promote = ["fleet", "promote", "search-staging", "search-prod", "--yes"];
    cli.good(&[&promote[..], &["--reason", "First release"]].concat())?;
    let audit = cli.good(&["audit"])?;
    ensure!(audit.contains("First release"), "{audit}");
    search.commit("Rank exact matches first", &[("app/index.html", "2")])?;
    search.push(farm, 1, "search")?;
    stable(farm, "search-staging", "search:2").await?;
    search.commit("Load the index at startup", &[("app/start", CRASH)])?;
    search.push(farm, 1, "search")?;
    wait_for_fleet(farm, "search-staging", "the rollback", |fleet| {
        fleet.last_phase == "rolled_back"
    })
    .await
}

/// Retries the version that crashed, before and after its revocation.
fn retry_and_revoke(farm: &Farm) -> Result<()> {
    let cli = farm.cli().limit(LONG);
    let retry = [
        "rollout",
        "retry",
        "search-staging",
        "--reason",
        "The index exists now",
    ];
    cli.run(&retry)?.failed(1, &[])?;
    let audit = cli.good(&["audit", "-o", "json"])?;
    ensure!(audit.contains("The index exists now"), "{audit}");
    cli.good(&[
        "image",
        "revoke",
        "search:3",
        "--reason",
        "It crashes",
        "--yes",
    ])?;
    cli.run(&retry)?.failed(1, &["search:3 was revoked"])?;
    let found = cli.good(&["search", "search:3"])?;
    ensure!(found.contains("revoked"), "{found}");
    Ok(())
}

/// Staging runs a branch that starts from `main`, and so has the commits of `main`.
async fn find_a_commit_on_another_branch(farm: &Farm) -> Result<()> {
    let search = Copy::new()?;
    search.pull(farm, 1, "search")?;
    let earlier = search.git(&["rev-parse", "HEAD~1"])?;
    let file = fs::read_to_string(search.folder().join("oast.yaml"))?;
    let file = file.replace("[main]", "[main, fix]");
    search.commit(
        "Open the index later",
        &[("oast.yaml", &file), ("app/start", SERVER)],
    )?;
    search.push_branch(farm, 1, "search", "fix")?;
    stable(farm, "search-staging", "search:4").await?;
    until("the commit in staging", LONG, async || {
        let found = farm.cli().good(&["search", earlier.trim()])?;
        let is_included = |line: &str| {
            line.starts_with("search-staging") && line.contains("included in another version")
        };
        Ok(seen(found.lines().any(is_included).then_some(()), found))
    })
    .await
}

fn pipeline(name: &str, rollout: &str) -> String {
    let base = debian::base_keys();
    format!(
        "apiVersion: oast/v1\nname: {name}\nteam: demo\ntriggers: [{{ git: {{ branches: [main] }} }}]\n\
         bake:\n{base}\n  steps:\n    - packages: [busybox]\n    - run: systemctl disable nginx\n    \
         - copy: {{ from: app, to: /app }}\n\
         app: {{ services: {{ web: {{ command: sh /app/start }} }} }}\n\
         publish: {{ image: {name}, channel: candidate }}\nrollout: [{rollout}]\n"
    )
}

/// Declares a hosted repository and pushes its first commit.
async fn create_service(farm: &Farm, name: &str, rollout: &str) -> Result<Copy> {
    farm.apply(&format!(
        "apiVersion: oast/v1\nkind: Repository\nname: {name}\nspec: {{ team: demo, url: 'farm:{name}', branches: [main, fix] }}\n"
    ))
    .await?;
    let (copy, file) = (Copy::new()?, pipeline(name, rollout));
    let files = [
        ("oast.yaml", file.as_str()),
        ("app/start", SERVER),
        ("app/index.html", "1"),
    ];
    copy.commit(&format!("Serve the first page of {name}"), &files)?;
    copy.push(farm, 1, name)?;
    Ok(copy)
}

async fn stable(farm: &Farm, name: &str, version: &str) -> Result<()> {
    wait_for_fleet(farm, name, version, |fleet| fleet.good == version).await
}

async fn wait_for_fleet(
    farm: &Farm,
    name: &str,
    what: &str,
    is_reached: impl Fn(&Fleet) -> bool,
) -> Result<()> {
    until(&format!("{what} on {name}"), LONG, async || {
        let fleet = farm.fleet(name).await?;
        Ok(seen(is_reached(&fleet).then_some(()), format!("{fleet:?}")))
    })
    .await
}

async fn walk_stories(farm: &Farm, modules: &Path) -> Result<()> {
    // The pusher cannot approve their own change.
    let request = CreateTokenRequest {
        request_id: "reviewer".into(),
        name: "reviewer".into(),
        role: "operator".into(),
        ..CreateTokenRequest::default()
    };
    let created = farm.api(1)?.operator().create_token(call(request)).await?;
    let shots = need::cache().with_file_name("test-output").join("stories");
    fs::create_dir_all(&shots)?;
    let mut node = Command::new("node");
    node.arg(need::workspace().join("tests/tests/tools/stories.mjs"))
        .arg(format!("http://{}", farm.address(1)))
        .arg(shots)
        .env("OAST_MODULES", modules)
        .env("CHROMIUM", CHROMIUM)
        .env("TOKEN", created.into_inner().token)
        .stdin(Stdio::null());
    let done = tokio::task::block_in_place(|| node.output())?;
    ensure!(
        done.status.success(),
        "{}",
        String::from_utf8_lossy(&done.stderr)
    );
    Ok(())
}

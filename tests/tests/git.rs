//! From Git to a run: a push to the farm's own address, a remote that is watched, a webhook.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use hmac::{Hmac, KeyInit as _, Mac as _};
use oast_git_host::HostApi;
use oast_git_host::testing::{TestHost, TestHostEvent};
use oast_proto::v1::{CreateTokenRequest, ListRunsRequest, Run, SetSecretRequest};
use oast_tests::api::call;
use oast_tests::documents::{PIPELINE, TEAM};
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::{Copy, Remote};
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};
use oast_tests::{http, load, need};
use sha2::Sha256;

const KEY: &[u8] = b"It's a Secret to Everybody";
/// The port after that of [`Farm::fleet_address`].
const SECOND_FLEET_PORT: u16 = 11;

#[tokio::test(flavor = "multi_thread")]
async fn a_push_to_any_member_starts_a_run_of_what_was_pushed() -> Result<()> {
    let Some(oast) = need::oast("a_push_to_any_member_starts_a_run_of_what_was_pushed") else {
        return Ok(());
    };
    // Workers share the store, and the repositories are not in it.
    let private = tempfile::tempdir()?;
    let private = format!("private_dir = \"{}\"\n", private.path().display());
    let farm = Plan::new(&oast).worker(&["source"]).member_extra(&private);
    let farm = farm.start().await?;
    farm.apply(TEAM).await?;
    farm.apply(&repository("farm:web", "")).await?;
    let operator = token(&farm, "operator").await?;
    let viewer = token(&farm, "viewer").await?;
    let copy = Copy::new()?;
    let first = copy.commit("first", &[("oast.yaml", PIPELINE)])?;

    // Who may only look cannot push, and neither can a stranger.
    for (name, token) in [("viewer", viewer.as_str()), ("stranger", "no-such-token")] {
        let url = address(&farm, 1, token)?;
        ensure!(
            copy.git(&["push", &url, "HEAD:main"]).is_err(),
            "{name} could push"
        );
    }
    ensure!(runs(&farm).await?.is_empty());

    copy.git(&[
        "push",
        "--quiet",
        &address(&farm, 2, &operator)?,
        "HEAD:main",
    ])?;
    let run = source_read(&farm, &first).await?;
    ensure!(
        run.subject == "first" && run.branch == "main" && run.pipeline == "web",
        "{run:?}"
    );
    // Another member serves what this one took, also to who may only look.
    let url = address(&farm, 3, &viewer)?;
    let listed = copy.git(&["ls-remote", &url, "refs/heads/main"])?;
    ensure!(listed.starts_with(&first), "{listed}");

    // A branch that the repository does not watch starts nothing; the leader's death loses nothing.
    let second = copy.commit("second", &[("page", "2")])?;
    copy.git(&[
        "push",
        "--quiet",
        &address(&farm, 1, &operator)?,
        "HEAD:try",
    ])?;
    let leader = farm.leader().await?;
    farm.kill(&format!("member-{leader}")).await?;
    let other = farm.leader_but(leader).await?;
    copy.git(&[
        "push",
        "--quiet",
        &address(&farm, other, &operator)?,
        "HEAD:main",
    ])?;
    source_read(&farm, &second).await?;
    let all = runs(&farm).await?;
    ensure!(all.len() == 2, "{all:?}");
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tag_of_a_hosted_repository_runs_with_a_hosted_submodule() -> Result<()> {
    let Some(oast) = need::oast("a_tag_of_a_hosted_repository_runs_with_a_hosted_submodule") else {
        return Ok(());
    };
    let private = tempfile::tempdir()?;
    let private = format!("private_dir = \"{}\"\n", private.path().display());
    let plan = Plan::new(&oast).members(1).worker(&["source"]);
    let farm = plan.member_extra(&private).start().await?;
    farm.newest_version().await?;
    farm.apply(TEAM).await?;
    farm.apply(&repository("farm:web", "  tags: ['v*']\n"))
        .await?;
    farm.apply(&repository("farm:lib", "").replace("name: web", "name: lib"))
        .await?;
    let (copy, lib) = (Copy::new()?, Copy::new()?);
    let pinned = lib.commit("library", &[("lib.c", "")])?;
    lib.push(&farm, 1, "lib")?;
    copy.git(&[
        "clone",
        "--quiet",
        &lib.folder().display().to_string(),
        "lib",
    ])?;
    lib.commit("later", &[])?;
    lib.push(&farm, 1, "lib")?;
    let pipeline = PIPELINE.replace("run: \"true\"", "copy: { from: lib/lib.c, to: /lib.c }");
    let modules = "[submodule \"lib\"]\npath = lib\nurl = ../lib.git\n";
    copy.commit(
        "first",
        &[("oast.yaml", &pipeline), (".gitmodules", modules)],
    )?;
    copy.push(&farm, 1, "web")?;
    let tagged = copy.commit("release", &[])?;
    copy.git(&["tag", "--annotate", "--message", "release", "v1"])?;
    copy.git(&[
        "push",
        "--quiet",
        &address(&farm, 1, farm.token("admin"))?,
        "v1",
    ])?;
    let run = source_read(&farm, &tagged).await?;
    ensure!(run.tag == "v1" && run.phase == "baking", "{run:?}");
    let log = farm.cli().good(&["logs", &run.id])?;
    ensure!(log.contains(&pinned[..12]), "{log}");
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_teams_push_bake_and_serve_under_the_same_names() -> Result<()> {
    let Some(oast) = need::oast("two_teams_push_bake_and_serve_under_the_same_names") else {
        return Ok(());
    };
    let plan = Plan::new(&oast).members(1).cloud();
    let plan = plan.member_extra("pages = \"open\"\n");
    let plan = plan.worker(&["source", "bake", "test", "publish", "batch"]);
    let farm = plan.start().await?;
    farm.newest_version().await?;
    let small = Small::make()?;
    let second_address = farm.ports().at(SECOND_FLEET_PORT).to_string();
    let teams = [
        ("shop", "web", farm.fleet_address()),
        ("pay", "pay/web", second_address),
    ];
    let mut pushes = Vec::new();
    for (team, _, listen) in &teams {
        farm.apply(&format!(
            "apiVersion: oast/v1\nkind: Team\nname: {team}\nspec: {{}}\n"
        ))
        .await?;
        farm.apply(&repository("farm:web", "").replace("demo", team))
            .await?;
        farm.apply(&small::fleet(team, "web", "web", listen, 1))
            .await?;
        let create = ["operator", "token", "create", "web", "--role", "admin"];
        let token = farm
            .cli()
            .good(&[&create[..], &["--for-team", team]].concat())?;
        let token = token.trim().to_owned();
        let rollout = "triggers: [{ git: { branches: [main] } }]\n\
            rollout: [{ fleet: web, strategy: { soak: 100ms } }]\n";
        let copy = Copy::new()?;
        small.lay_out(copy.folder())?;
        let pipeline = small::pipeline(team, "web", "", rollout);
        let commit = copy.commit(team, &[("oast.yaml", &pipeline), (small::VERSION, team)])?;
        copy.git(&["push", "--quiet", &address(&farm, 1, &token)?, "HEAD:main"])?;
        pushes.push((token, load::run_of(&farm, &commit).await?));
    }
    for ((team, key, listen), (token, run)) in teams.iter().zip(pushes) {
        let run = load::ended(&farm, &run, 1, START).await?;
        ensure!(run.phase == "succeeded", "{run:?}");
        farm.all_run(key, &format!("{key}:1")).await?;
        ensure!(http::get(listen, "/")?.body.trim() == *team);
        let own = farm.cli().env("OAST_TOKEN", &token);
        let qualified = format!("{team}/web");
        for (cli, name) in [(&own, "web"), (&farm.cli(), &qualified)] {
            for command in ["fleet show", "image show", "resource show repository"] {
                let words: Vec<&str> = command.split(' ').chain([name, "-o", "json"]).collect();
                let shown: serde_json::Value = serde_json::from_str(&cli.good(&words)?)?;
                ensure!(shown["team"] == *team, "{command} {name}: {shown}");
            }
        }
        let show = ["fleet", "show", "web", "--team", team, "-o", "json"];
        let shown: serde_json::Value = serde_json::from_str(&farm.cli().good(&show)?)?;
        ensure!(shown["team"] == *team, "--team {team}: {shown}");
        let page = http::get(&farm.members()[0], &format!("/images/{qualified}/1"))?;
        ensure!(
            page.status == 200 && page.body.contains(&run.id),
            "{page:?}"
        );
    }
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_repository_is_in_an_audit_log_that_verifies_against_its_export() -> Result<()> {
    const NAME: &str = "a_released_repository_is_in_an_audit_log_that_verifies_against_its_export";
    let Some(oast) = need::oast(NAME) else {
        return Ok(());
    };
    let farm = Plan::new(&oast).members(1).start().await?;
    farm.apply(TEAM).await?;
    farm.apply(&repository("farm:web", "")).await?;
    let cli = farm.cli();
    cli.good(&["resource", "delete", "repository", "web", "--yes"])?;
    cli.good(&["resource", "release", "repository", "web", "--yes"])?;
    let log = cli.good(&["audit"])?;
    ensure!(log.contains("released hosted repository web"), "{log}");

    let export = farm.folder().join("audit.jsonl").display().to_string();
    cli.good(&["audit", "export", &export])?;
    let verify = ["audit", "verify", "--export", &export];
    cli.good(&verify)?;
    let edited = std::fs::read_to_string(&export)?.replace("released", "kept");
    std::fs::write(&export, edited)?;
    cli.run(&verify)?.failed(1, &["differs from the export"])?;
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_lfs_are_pushed_to_the_farm_cloned_from_it_and_fetched_by_workers() -> Result<()> {
    const NAME: &str = "files_of_lfs_are_pushed_to_the_farm_cloned_from_it_and_fetched_by_workers";
    let Some(oast) = need::oast(NAME) else {
        return Ok(());
    };
    if !need::have(need::program("git-lfs"), "git-lfs", NAME) {
        return Ok(());
    }
    let farm = Plan::new(&oast).worker(&["source"]).start().await?;
    farm.apply(TEAM).await?;
    farm.apply(&repository("farm:web", "")).await?;
    let operator = token(&farm, "operator").await?;
    let viewer = token(&farm, "viewer").await?;
    let copy = Copy::new()?;
    copy.git(&["lfs", "install", "--local"])?;
    copy.git(&["lfs", "track", "*.bin"])?;
    let large = "0123456789".repeat(30_000);
    let first = copy.commit("large", &[("oast.yaml", PIPELINE), ("files/a.bin", &large)])?;
    let push = |member, token| {
        let url = address(&farm, member, token)?;
        copy.git(&["push", "--quiet", &url, "HEAD:main"])
    };
    ensure!(push(1, &viewer).is_err(), "who may only look has pushed");
    push(1, &operator)?;
    let in_tree = async |commit: &str, repository: &str| {
        let run = source_read_of(&farm, commit, repository).await?;
        let log = farm.cli().good(&["logs", &run.id])?;
        let said = "1 files (300000 bytes) are stored in Git LFS";
        ensure!(log.contains(said) && !log.contains("is stored in"), "{log}");
        Ok(())
    };
    in_tree(&first, "web").await?;

    // Another member serves the file, to who may only look.
    let clone = Copy::new()?;
    clone.git(&["lfs", "install", "--local"])?;
    // git-lfs asks the server of a remote; it knows none for a plain address.
    clone.git(&["remote", "add", "origin", &address(&farm, 3, &viewer)?])?;
    clone.git(&["pull", "--quiet", "origin", "main"])?;
    ensure!(std::fs::read_to_string(clone.folder().join("files/a.bin"))? == large);

    // The farm's own server stands for that of somebody else: asked over HTTP, with the
    // repository's credentials.
    let secret = SetSecretRequest {
        request_id: "login".into(),
        team: "demo".into(),
        name: "login".into(),
        value: viewer.into_bytes().into(),
        branches: None,
        pipelines: None,
        ..SetSecretRequest::default()
    };
    farm.api(1)?.resources().set_secret(call(secret)).await?;
    let url = format!("http://{}/git/web.git", farm.members()[1]);
    let other = repository(&url, "  poll: 5s\n  credentials: { secret: login }\n");
    farm.apply(&other.replace("name: web", "name: other"))
        .await?;
    in_tree(&first, "other").await?;
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watched_remote_starts_a_run_for_each_commit() -> Result<()> {
    let Some(oast) = need::oast("a_watched_remote_starts_a_run_for_each_commit") else {
        return Ok(());
    };
    let farm = Plan::new(&oast).worker(&["source"]).start().await?;
    let remote = Remote::start()?;
    let bare = remote.folder().display().to_string();
    let copy = Copy::new()?;
    let first = copy.commit("first", &[("oast.yaml", PIPELINE)])?;
    copy.git(&["push", "--quiet", &bare, "HEAD:main"])?;
    farm.apply(TEAM).await?;
    farm.apply(&repository(&remote.url(), "  poll: 5s\n"))
        .await?;
    source_read(&farm, &first).await?;
    let second = copy.commit("second", &[("page", "2")])?;
    copy.git(&["push", "--quiet", &bare, "HEAD:main"])?;
    source_read(&farm, &second).await?;
    let seen: BTreeSet<String> = runs(&farm)
        .await?
        .into_iter()
        .map(|run| run.commit)
        .collect();
    ensure!(seen == BTreeSet::from([first, second]), "{seen:?}");
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delivery_counts_once_and_only_when_it_is_signed() -> Result<()> {
    let Some(oast) = need::oast("a_delivery_counts_once_and_only_when_it_is_signed") else {
        return Ok(());
    };
    let farm = Plan::new(&oast).start().await?;
    farm.apply(TEAM).await?;
    farm.apply(&repository(
        "http://127.0.0.1:1/acme/web.git",
        "  webhookSecret: { secret: hook }\n",
    ))
    .await?;
    let secret = SetSecretRequest {
        request_id: "hook".into(),
        team: "demo".into(),
        name: "hook".into(),
        value: KEY.to_vec().into(),
        branches: None,
        pipelines: None,
        ..SetSecretRequest::default()
    };
    farm.api(1)?.resources().set_secret(call(secret)).await?;
    // The shape that GitHub sends, cut to what stands at the top of it.
    let push = r#"{"ref":"refs/heads/main","before":"6113728f27ae82c7b1a177c8d03f9e96e0adf246","after":"0d1a26e67d8f5eaf1f6ba5c57fc3c7d91ac0fd1c","created":false,"deleted":false,"forced":false,"repository":{"id":35129377,"full_name":"acme/web"},"pusher":{"name":"ann"},"head_commit":{"id":"0d1a26e67d8f5eaf1f6ba5c57fc3c7d91ac0fd1c","message":"Update README.md"}}"#;
    let deliver = |member: usize, event: &str, delivery: &str, signature: &str, body: &str| {
        let headers = [
            ("X-GitHub-Event", event),
            ("X-GitHub-Delivery", delivery),
            ("X-Hub-Signature-256", signature),
            ("Content-Type", "application/json"),
        ];
        let address = farm.members()[member - 1].clone();
        http::post(&address, "/webhook/github/web", &headers, body.as_bytes())
    };
    let good = sign(KEY, push);
    for wrong in [
        "sha256=00".to_owned(),
        sign(b"guess", push),
        sign(KEY, "{}"),
    ] {
        let answer = deliver(1, "push", "d-1", &wrong, push)?;
        ensure!(answer.status == 401, "{answer:?}");
    }
    ensure!(runs(&farm).await?.is_empty());
    ensure!(deliver(2, "ping", "d-0", &sign(KEY, "{}"), "{}")?.status == 200);
    // Delivered to one member, and again to the others.
    for member in [1, 2, 3] {
        let answer = deliver(member, "push", "d-1", &good, push)?;
        ensure!(answer.status == 202, "{answer:?}");
    }
    let all = runs(&farm).await?;
    ensure!(
        all.len() == 1 && all[0].commit.starts_with("0d1a26e6"),
        "{all:?}"
    );
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_connects_each_host_and_a_worker_fetches_with_its_login() -> Result<()> {
    let Some(oast) =
        need::oast("one_command_connects_each_host_and_a_worker_fetches_with_its_login")
    else {
        return Ok(());
    };
    let farm = Plan::new(&oast).worker(&["source"]).start().await?;
    farm.newest_version().await?;
    farm.apply(TEAM).await?;
    let app_id = format!("--app-id={}", TestHost::APP_ID);
    let logins = HostApi::ALL.map(|api| (api, None));
    for (api, app) in logins
        .into_iter()
        .chain([(HostApi::Github, Some(&*app_id))])
    {
        let (host, copy) = (TestHost::start(api), Copy::new()?);
        host.serve_git(&copy.folder().join(".git"));
        let name = app.map_or_else(|| host.kind_name(), |_| "app");
        let first = copy.commit(name, &[("oast.yaml", PIPELINE)])?;
        let url = host.clone_url();
        let mut words = vec!["repository", "connect", &url, "--name", name];
        words.extend(["--kind", host.kind_name()].into_iter().chain(app));
        let login = app.map_or(TestHost::TOKEN, |_| TestHost::app_key());
        farm.cli().typed(login).good(&words)?;
        source_read_of(&farm, &first, name).await?;

        let second = copy.commit("second", &[])?;
        let mut delivery = host.delivery(&TestHostEvent::Push {
            reference: "refs/heads/main",
            before: &first,
            after: &second,
        });
        // Any member can get the delivery, and only the leader gives workers an App's token.
        let follower = farm.address(farm.leader().await? % 3 + 1);
        let (_, path) = delivery.url.split_once("/webhook/").unwrap_or_default();
        delivery.url = format!("http://{follower}/webhook/{path}");
        let (status, body) = delivery.send();
        ensure!(status == 202, "{body}");
        source_read_of(&farm, &second, name).await?;
        ensure!(host.violations().is_empty(), "{:?}", host.violations());
    }
    farm.finish().await
}

fn repository(url: &str, more: &str) -> String {
    format!(
        "apiVersion: oast/v1\nkind: Repository\nname: web\nspec:\n  team: demo\n  url: {url}\n  branches: [main]\n{more}"
    )
}

fn address(farm: &Farm, member: usize, token: &str) -> Result<String> {
    let members = farm.members();
    Ok(format!(
        "http://you:{token}@{}/git/web.git",
        members[member - 1]
    ))
}

fn sign(key: &[u8], body: &str) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("a key of any length is taken");
    mac.update(body.as_bytes());
    let digest = mac.finalize().into_bytes();
    digest.iter().fold("sha256=".to_owned(), |mut text, byte| {
        use std::fmt::Write as _;
        // Writing to a String does not fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

async fn token(farm: &Farm, role: &str) -> Result<String> {
    let request = CreateTokenRequest {
        request_id: role.into(),
        name: format!("a-{role}"),
        role: role.into(),
        team: String::new(),
        ttl_ms: 0,
        ..CreateTokenRequest::default()
    };
    let made = farm.api(1)?.operator().create_token(call(request)).await?;
    Ok(made.into_inner().token)
}

async fn runs(farm: &Farm) -> Result<Vec<Run>> {
    let leader = farm.leader().await?;
    let request = call(ListRunsRequest::default());
    let list = farm.api(leader)?.runs().list_runs(request).await?;
    Ok(list.into_inner().runs)
}

async fn source_read(farm: &Farm, commit: &str) -> Result<Run> {
    source_read_of(farm, commit, "web").await
}

async fn source_read_of(farm: &Farm, commit: &str, repository: &str) -> Result<Run> {
    let found = until("the run of the commit", START, async || {
        let all = runs(farm).await?;
        // The title is known once a worker has read the source.
        let run = all.iter().find(|run| {
            run.commit == commit && run.repository == repository && !run.subject.is_empty()
        });
        Ok(seen(run.cloned(), format!("{all:?}")))
    });
    farm.explain(found.await)
}

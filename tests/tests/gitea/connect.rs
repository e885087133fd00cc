//! Connecting a repository, and the webhooks that Gitea really sends.

use anyhow::{Result, ensure};
use oast_proto::v1::{ListRunsRequest, Run};
use oast_tests::api::call;
use oast_tests::documents::{PIPELINE, TEAM};
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::gitea::GiteaServer;
use oast_tests::need;
use oast_tests::wait::{seen, until};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn one_command_connects_gitea_and_its_forms_and_deletions_are_understood() -> Result<()> {
    const TEST: &str = "one_command_connects_gitea_and_its_forms_and_deletions_are_understood";
    let (Some(oast), Some(gitea)) = (need::oast(TEST), GiteaServer::start(TEST)?) else {
        return Ok(());
    };
    let owner = gitea.create_user("acme")?;
    let url = gitea.create_repository(&owner, "web")?;
    let remote = GiteaServer::with_token(&url, &owner);
    let copy = Copy::new()?;
    let first = copy.commit("first", &[("oast.yaml", PIPELINE)])?;
    copy.git(&["push", "--quiet", &remote, "HEAD:main"])?;
    let farm = Plan::new(&oast).members(1).worker(&["source"]);
    let farm = farm.start().await?;
    farm.newest_version().await?;
    farm.apply(TEAM).await?;
    let connect = [
        "repository",
        "connect",
        &url,
        "--kind",
        "gitea",
        "--pull-requests",
    ];

    let reader = farm.cli().typed(&gitea.token("acme", "read:repository")?);
    let refused = reader.run(&connect)?;
    refused.failed(1, &["cannot post statuses", "cannot register the webhook"])?;
    ensure!(refused.out.matches("`write:repository`").count() == 2);
    ensure!(refused.said().contains("ALLOWED_HOST_LIST"));
    let writer = farm.cli().typed(&gitea.token("acme", "write:repository")?);
    writer.good(&connect)?;
    let mistyped = farm.cli().typed("garbage").run(&connect)?;
    mistyped.failed(1, &["401", "nothing was changed"])?;
    // Without input, the token stays.
    let printed = farm.cli().good(&connect[..3])?;
    ensure!(printed.contains("default branch: main"), "{printed}");
    let hooks = gitea.good(&owner, "GET", "/repos/acme/web/hooks", &Value::Null)?;
    ensure!(hooks.as_array().map(Vec::len) == Some(1), "{hooks}");
    run_of(&farm, &first).await?;

    let empty = gitea.create_repository(&owner, "empty")?;
    writer.good(&[&connect[..2], &[empty.as_str()][..], &connect[3..]].concat())?;
    farm.cli()
        .good(&["resource", "delete", "repository", "empty", "--yes"])?;
    let secrets = farm.cli().good(&["secret", "list"])?;
    let left = secrets.lines().filter(|line| line.contains("empty-git-"));
    let unusable = left.filter(|line| line.contains("no step"));
    ensure!(unusable.count() == 2, "{secrets}");

    let closed = gitea.create_repository(&owner, "closed")?;
    let setting = json!({ "has_pull_requests": false });
    gitea.good(&owner, "PATCH", "/repos/acme/closed", &setting)?;
    let refused = writer.run(&[&connect[..2], &[closed.as_str()][..], &connect[3..]].concat())?;
    refused.failed(1, &["turned off"])?;

    // The next poll is minutes away, so only a webhook can start these runs.
    let second = copy.commit("second", &[])?;
    copy.git(&["push", "--quiet", &remote, "HEAD:main"])?;
    run_of(&farm, &second).await?;
    let hook = format!("/repos/acme/web/hooks/{}", hooks[0]["id"]);
    let target = hooks[0]["config"]["url"].as_str().unwrap_or_default();
    for (route, branch) in [("/gitea/", "one"), ("/github/", "two")] {
        let config = json!({ "content_type": "form", "url": target.replace("/gitea/", route) });
        let events = ["push", "delete"];
        let changed = json!({ "config": config, "events": events });
        gitea.good(&owner, "PATCH", &hook, &changed)?;
        let commit = copy.commit(branch, &[])?;
        copy.git(&[
            "push",
            "--quiet",
            &remote,
            &format!("HEAD:refs/heads/{branch}"),
        ])?;
        run_of(&farm, &commit).await?;
        copy.git(&["push", "--quiet", "--delete", &remote, branch])?;
        let gone = until("the deletion of the branch", START, async || {
            let words = ["run", "--repository", "web", "--branch", branch, "--detach"];
            let said = farm.cli().run(&words)?.said();
            Ok(seen(said.contains("not been seen").then_some(()), said))
        });
        farm.explain(gone.await)?;
    }
    farm.finish().await
}

/// Waits until a commit has a run.
async fn run_of(farm: &Farm, commit: &str) -> Result<Run> {
    let found = until("the run of the commit", START, async || {
        let request = call(ListRunsRequest::default());
        let all = farm.api(1)?.runs().list_runs(request).await?;
        let all = all.into_inner().runs;
        let run = all.iter().find(|run| run.commit == commit);
        Ok(seen(run.cloned(), format!("{all:?}")))
    });
    farm.explain(found.await)
}

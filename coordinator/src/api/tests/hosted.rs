//! Hosted repositories, with a real Git client.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use oast_proto::v1;
use tonic::{Code, Status};

use super::audited::recorded;
use super::{ADMIN, Member};
use crate::git::process::{GitError, git_command, run_for_output};

pub(super) fn repository(name: &str, team: &str, hosted: &str) -> String {
    format!(
        "apiVersion: oast/v1\nkind: Repository\nname: {name}\nspec: {{ team: {team}, url: 'farm:{hosted}' }}\n"
    )
}

pub(super) async fn client(folder: &Path, words: &[&str]) -> Result<String, GitError> {
    let mut command = git_command(folder);
    command.current_dir(folder).env("no_proxy", "127.0.0.1");
    command.args(["-c", "user.name=Ann", "-c", "user.email=ann@example.com"]);
    let printed = run_for_output(command, words.iter().copied()).await?;
    Ok(String::from_utf8(printed).unwrap())
}

fn url(member: &Member, token: &str) -> String {
    format!("http://git:{token}@{}/git/site.git", member.address)
}

/// Pushes a new commit that names Ann as its author.
async fn push(member: &Member, token: &str) -> Result<String, GitError> {
    let copy = tempfile::tempdir().unwrap();
    client(copy.path(), &["init"]).await?;
    client(copy.path(), &["commit", "--allow-empty", "-m", "first"]).await?;
    let url = url(member, token);
    client(copy.path(), &["push", &url, "HEAD:refs/heads/main"]).await
}

async fn branches(member: &Member, token: &str) -> Result<usize, GitError> {
    let words = ["ls-remote", "--heads", &url(member, token)];
    Ok(client(member.folder.path(), &words).await?.lines().count())
}

async fn delete(member: &Member, token: &str, kind: &str, id: &str) -> Result<(), Status> {
    let request = v1::DeleteResourceRequest {
        request_id: id.into(),
        kind: kind.into(),
        name: "site".into(),
        delete_copies: true,
    };
    let answer = member.resources(token).delete_resource(request).await;
    answer.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_team_to_name_a_deleted_repository_never_gets_its_history() {
    // Before cluster version 3, a deletion records no owner.
    for has_owner in [true, false] {
        let member = Member::start().await;
        let upgrade = async || {
            for to in 1..=3 {
                let raise = oast_ledger::state::Command::RaiseVersion { to };
                member.lead(raise).await;
            }
        };
        if has_owner {
            upgrade().await;
        }
        let ads = "apiVersion: oast/v1\nkind: Team\nname: ads\nspec: {}\n";
        member.apply(ads).await.unwrap();
        let site = repository("site", "payments", "site");
        member.apply(&site).await.unwrap();
        push(&member, ADMIN).await.unwrap();
        delete(&member, ADMIN, "Repository", "1").await.unwrap();
        upgrade().await;

        let eve = member.token("eve", "admin", "ads").await;
        let mine = repository("mine", "ads", "site");
        let refused = member.apply_as(&eve, &mine, -1, false).await.unwrap_err();
        assert!(refused.message().contains("farm:site"), "{refused}");
        branches(&member, &eve).await.unwrap_err();
        let denied = delete(&member, &eve, "HostedRepository", "2").await;
        assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);

        let release = async || delete(&member, ADMIN, "HostedRepository", "3").await;
        release().await.unwrap();
        member.apply_as(&eve, &mine, -1, false).await.unwrap();
        assert_eq!(branches(&member, &eve).await.unwrap(), 0);
        push(&member, &eve).await.unwrap();
        release().await.unwrap();
        let kept = branches(&member, &eve).await.unwrap();
        assert_eq!(kept, 1, "a repeated release moves nothing");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_is_recorded_under_its_token_and_runs_no_hook() {
    let member = Member::with_two_teams().await;
    let site = repository("site", "payments", "site");
    member.apply(&site).await.unwrap();
    assert_eq!(branches(&member, ADMIN).await.unwrap(), 0);
    let hooks = member.folder.path().join("git/site.git/hooks");
    std::fs::create_dir_all(&hooks).unwrap();
    let hook = hooks.join("pre-receive");
    std::fs::write(&hook, "#!/bin/sh\nexit 1\n").unwrap();
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();

    let eve = member.token("eve", "admin", "ads").await;
    push(&member, &eve).await.unwrap_err();
    let bo = member.token("bo", "operator", "payments").await;
    push(&member, &bo).await.expect("the hook would reject it");
    let view = member.farm.read().await.unwrap();
    let runs = view.runs().iter();
    let pushers: Vec<_> = runs.map(|(_, run)| run.started_by.as_str()).collect();
    assert_eq!(pushers, ["bo"]);

    let pushed = recorded(&member, "bo", "pushed to").await;
    assert_eq!(pushed.object, "repository site: refs/heads/main");
    let denied = recorded(&member, "eve", "git receive-pack").await;
    assert_eq!(
        [denied.object, denied.team],
        ["repository site", "payments"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repository_without_main_clones_and_runs_its_default_branch() {
    let member = Member::start().await;
    for to in 2..=oast_ledger::state::VERSION {
        let raise = oast_ledger::state::Command::RaiseVersion { to };
        member.lead(raise).await;
    }
    let site = repository("site", "payments", "site");
    member.apply(&site).await.unwrap();
    let (copy, url) = (tempfile::tempdir().unwrap(), url(&member, ADMIN));
    for words in [
        &["init", "--initial-branch=trunk"][..],
        &["commit", "--allow-empty", "-m", "old"],
        &["branch", "spike"],
        &["commit", "--allow-empty", "-m", "new"],
        &["push", "--all", &url],
        &["clone", &url, "clone"],
    ] {
        client(copy.path(), words).await.unwrap();
    }
    let subject = client(&copy.path().join("clone"), &["log", "-1", "--format=%s"]).await;
    assert_eq!(subject.unwrap(), "new\n");

    let request = v1::SubmitRunRequest {
        repository: "site".into(),
        ..v1::SubmitRunRequest::default()
    };
    member.runs(ADMIN).submit_run(request).await.unwrap();
    let request = v1::ListRunsRequest::default();
    let runs = member.runs(ADMIN).list_runs(request).await.unwrap();
    let runs = runs.into_inner().runs;
    let branches: Vec<&str> = runs.iter().map(|run| run.branch.as_str()).collect();
    assert_eq!(branches, ["trunk", "trunk"], "the stale branch has no run");

    for (method, path) in [
        ("POST", "locks"),
        ("GET", "locks"),
        ("POST", "locks/1/unlock"),
    ] {
        let path = format!("/git/site.git/info/lfs/{path}");
        let (code, text) = super::http(&member, method, &path, &[], "").await;
        assert!(code == 501 && text.contains("locking"), "{code} {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn head_follows_the_default_branch_on_which_all_repositories_agree() {
    let member = Member::with_two_teams().await;
    let declare = async |name: &str, branch: &str| {
        let spec = format!("team: payments, url: \"farm:site\", defaultBranch: {branch}");
        let text =
            format!("apiVersion: oast/v1\nkind: Repository\nname: {name}\nspec: {{ {spec} }}\n");
        member.apply(&text).await.unwrap();
    };
    let (copy, url) = (tempfile::tempdir().unwrap(), url(&member, ADMIN));
    let git = async |words: &[&str]| client(copy.path(), words).await.unwrap();
    git(&["init", "--initial-branch=main"]).await;
    git(&["commit", "--allow-empty", "-m", "first"]).await;
    git(&["branch", "live"]).await;
    for (name, branch, expected) in [
        ("site", "main", "main"),
        ("site", "live", "live"),
        ("site", "main", "main"),
        ("docs", "main", "main"),
        ("docs", "live", "main"),
    ] {
        declare(name, branch).await;
        // A push scans the branches, as the leader does after each change of a Repository.
        git(&["commit", "--allow-empty", "-m", "next"]).await;
        git(&["push", "--all", &url]).await;
        let head = git(&["ls-remote", "--symref", &url, "HEAD"]).await;
        assert!(
            head.contains(&format!("refs/heads/{expected}\t")),
            "{name} names {branch}: {head}"
        );
    }
}

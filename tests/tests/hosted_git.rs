//! Hosted repositories on members that share a storage account and no directory.

use std::fs;

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{ListPeersRequest, ListRunsRequest, Run};
use oast_tests::account::TestAccount;
use oast_tests::api::call;
use oast_tests::documents::{PIPELINE, TEAM};
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::wait::{Seen, seen, until};
use oast_tests::{http, need};

const REPOSITORY: &str = "apiVersion: oast/v1\nkind: Repository\nname: web\n\
    spec: { team: demo, url: 'farm:web', branches: [main], tags: ['v*'] }\n";
const LARGE: &str = "files/a.bin";

fn url(farm: &Farm, member: usize) -> String {
    let (token, address) = (farm.token("admin"), farm.address(member));
    format!("http://you:{token}@{address}/git/web.git")
}

/// Applies the Repository, and waits until every member has opened the account.
async fn declare(farm: &Farm) -> Result<()> {
    farm.newest_version().await?;
    farm.apply(TEAM).await?;
    farm.apply(REPOSITORY).await?;
    let copy = Copy::new()?;
    let served = until("the repository is served", START, async || {
        for member in 1..=3 {
            copy.git(&["ls-remote", &url(farm, member)])?;
        }
        Ok(Seen::This(()))
    });
    farm.explain(served.await)
}

/// A working copy whose remote `origin` is this member. git-lfs needs a named remote.
fn copy_of(farm: &Farm, member: usize) -> Result<Copy> {
    let copy = Copy::new()?;
    copy.git(&["lfs", "install", "--local"])?;
    copy.git(&["remote", "add", "origin", &url(farm, member)])?;
    Ok(copy)
}

fn push(copy: &Copy, farm: &Farm, member: usize, what: &str) -> Result<()> {
    copy.git(&["remote", "set-url", "origin", &url(farm, member)])?;
    copy.git(&["push", "--quiet", "origin", what]).map(drop)
}

/// Several chunks, and a last one that is not full.
fn large(seed: usize) -> String {
    format!("{seed:010}").repeat(250_000)
}

/// Checks that a new clone from this member is whole, and has this commit and LFS file.
fn serves(farm: &Farm, member: usize, commit: &str, content: &str) -> Result<()> {
    let clone = copy_of(farm, member)?;
    clone.git(&["pull", "--quiet", "origin", "main"])?;
    clone.git(&["fsck", "--strict"])?;
    let head = clone.git(&["rev-parse", "HEAD"])?;
    ensure!(head.trim() == commit, "member {member} serves {head}");
    ensure!(fs::read_to_string(clone.folder().join(LARGE))? == content);
    Ok(())
}

async fn source_read(farm: &Farm, commit: &str) -> Result<Run> {
    let found = until("a worker reads the commit", START, async || {
        let mut api = farm.api(farm.leader().await?)?.runs();
        let runs = api.list_runs(call(ListRunsRequest::default())).await?;
        let runs = runs.into_inner().runs;
        let is_read = |run: &&Run| run.commit == commit && !run.subject.is_empty();
        Ok(seen(
            runs.iter().find(is_read).cloned(),
            format!("{runs:?}"),
        ))
    });
    farm.explain(found.await)
}

fn metric(farm: &Farm, member: usize, series: &str) -> Result<u64> {
    let page = http::get(&farm.address(member), "/metrics")?.body;
    let value = page.lines().find_map(|line| line.strip_prefix(series));
    Ok(value.context("no such series")?.trim().parse()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_with_their_own_caches_act_as_one_git_server() -> Result<()> {
    const NAME: &str = "three_members_with_their_own_caches_act_as_one_git_server";
    let Some(oast) = need::oast(NAME) else {
        return Ok(());
    };
    if !need::have(need::program("git-lfs"), "git-lfs", NAME) {
        return Ok(());
    }
    let account = TestAccount::simulated()?;
    let plan = Plan::new(&oast).account(&account).worker(&["source"]);
    let farm = plan.start().await?;
    declare(&farm).await?;
    let (copy, content) = (copy_of(&farm, 1)?, large(1));
    copy.git(&["lfs", "track", "*.bin"])?;
    let mut head = copy.commit("first", &[("oast.yaml", PIPELINE), (LARGE, &content)])?;
    farm.explain(push(&copy, &farm, 1, "main"))?;
    let run = source_read(&farm, &head).await?;
    let log = farm.cli().good(&["logs", &run.id])?;
    ensure!(log.contains("2500000 bytes) are stored in Git LFS") && !log.contains("is stored in"));

    // Each member receives another child of the head at once. Exactly one becomes the head.
    let rivals = [copy_of(&farm, 1)?, copy_of(&farm, 2)?, copy_of(&farm, 3)?];
    for round in 0..5 {
        let mut commits = Vec::new();
        for (index, rival) in rivals.iter().enumerate() {
            rival.git(&["fetch", "--quiet", "origin", "main"])?;
            rival.git(&["reset", "--quiet", "--hard", &head])?;
            commits.push(rival.commit("race", &[("page", &format!("{round} {index}"))])?);
        }
        let results = std::thread::scope(|scope| {
            let pushing =
                |rival| scope.spawn(move || Copy::git(rival, &["push", "origin", "main"]));
            let threads = rivals.each_ref().map(pushing);
            threads.map(|thread| thread.join().expect("no panic"))
        });
        let winners: Vec<usize> = (0..3).filter(|index| results[*index].is_ok()).collect();
        ensure!(winners.len() == 1, "{results:?}");
        for said in results.iter().filter_map(|result| result.as_ref().err()) {
            let said = said.to_string();
            let is_usual = said.contains("(fetch first)") || said.contains("cannot lock ref");
            ensure!(is_usual, "{said}");
        }
        head = commits.swap_remove(winners[0]);
    }
    source_read(&farm, &head).await?;

    // More pushes than a repository keeps packs.
    copy.git(&["pull", "--quiet", "origin", "main"])?;
    for number in 0..12 {
        copy.commit("side", &[("side", &number.to_string())])?;
        push(&copy, &farm, number % 3 + 1, "main:side")?;
    }
    let merged = until("the packs are merged", START, async || {
        let count = metric(
            &farm,
            farm.leader().await?,
            "oast_git_compactions_total{result=\"done\"}",
        )?;
        Ok(seen((count > 0).then_some(()), "no compaction"))
    });
    farm.explain(merged.await)?;
    farm.cli().good(&[
        "operator",
        "store",
        "collect",
        "--older-than",
        "0s",
        "--yes",
    ])?;

    for member in 1..=3 {
        serves(&farm, member, &head, &content)?;
        let packs = farm
            .folder()
            .join(format!("member-{member}/git-cache/packs"));
        fs::rename(&packs, packs.with_extension("lost"))?;
        serves(&farm, member, &head, &content)?;
        // A power loss tears files that were not synced.
        let name = format!("member-{member}");
        farm.kill(&name).await?;
        for entry in fs::read_dir(&packs)? {
            fs::write(entry?.path().join("objects.pack"), "torn")?;
        }
        farm.begin(&name).await?;
        farm.everybody_answers().await?;
        farm.explain(serves(&farm, member, &head, &content))?;
        ensure!(
            metric(
                &farm,
                member,
                "oast_git_pack_loads_total{cause=\"damaged\"}"
            )? > 0
        );
    }

    let tagged = copy.commit("release", &[])?;
    copy.git(&["tag", "--annotate", "--message", "release", "v1"])?;
    push(&copy, &farm, 2, "v1")?;
    ensure!(source_read(&farm, &tagged).await?.tag == "v1");
    ensure!(!farm.folder().join("unused").exists(), "a folder was used");
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_pushes_survive_the_loss_of_every_members_disk() -> Result<()> {
    const NAME: &str = "acknowledged_pushes_survive_the_loss_of_every_members_disk";
    let Some(oast) = need::oast(NAME) else {
        return Ok(());
    };
    if !need::have(need::program("git-lfs"), "git-lfs", NAME) {
        return Ok(());
    }
    let account = TestAccount::simulated()?;
    let farm = Plan::new(&oast).account(&account).spares(3).start().await?;
    declare(&farm).await?;
    let all: Vec<String> = (1..=6).map(|id| farm.address(id)).collect();
    let cli = farm.cli().env("OAST_ADDR", &all.join(","));
    for new in 4..=6 {
        cli.good(&["operator", "raft", "add-learner", &farm.address(new)])?;
        farm.begin(&format!("member-{new}")).await?;
        let follows = until("the spare follows", START, async || {
            let mut operator = farm.api(new)?.operator();
            let listed = operator
                .list_peers(call(ListPeersRequest::default()))
                .await?;
            let peers = listed.into_inner().peers;
            let spare = peers.iter().find(|peer| peer.id == new as u64);
            let follows = spare.filter(|peer| peer.joined && peer.answers && peer.matched > 0);
            Ok(seen(follows.map(drop), format!("{peers:?}")))
        });
        farm.explain(follows.await)?;
    }
    let copy = copy_of(&farm, 1)?;
    copy.git(&["lfs", "track", "*.bin"])?;
    for old in 1..=3 {
        let (content, new) = (large(old), old + 3);
        let commit = copy.commit("next", &[(LARGE, &content)])?;
        farm.explain(push(&copy, &farm, old, "main"))?;
        farm.destroy_disk(&format!("member-{old}")).await?;
        farm.leader_but(old).await?;
        let (spare, victim) = (new.to_string(), old.to_string());
        farm.explain(cli.good(&["operator", "raft", "promote", &spare, "--replace", &victim]))?;
        farm.explain(serves(&farm, new, &commit, &content))?;
    }
    // None of the members that received a push is left.
    let clone = copy_of(&farm, 4)?;
    clone.git(&["pull", "--quiet", "origin", "main"])?;
    clone.git(&["checkout", "--quiet", "HEAD~2"])?;
    ensure!(fs::read_to_string(clone.folder().join(LARGE))? == large(1));

    account.simulator().set_full(true);
    copy.commit("no room", &[("page", "")])?;
    ensure!(push(&copy, &farm, 5, "main").is_err(), "it was not stored");
    farm.finish().await
}

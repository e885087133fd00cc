//! `cargo xtask record farm`: the farm that `tests/released.rs` goes on with, as a given binary
//! leaves it.
//!
//! ```text
//! three members, a worker and the local cloud --> teams, a repository, a secret, a token
//!   --> a push: image web:1, a finished rollout --> a failed run, a cancelled one --> a snapshot
//!   --> a push: image web:2, a rollout paused after its canary --> a snapshot, the CLI's output
//!   --> from cluster version 3: users, denials, an export of the audit log
//!   --> from version 4: a complete backup; a service with settings, a hook and a waiting rollout
//!   --> all processes shut down cleanly; the directory is archived
//! ```
//!
//! The cluster version is held, so that the farm can be opened at the version that it had. The open
//! rollout is paused because time goes on for a batch under way, and a farm is opened years later.
//!
//! The service needs Debian, which is too large to commit, so its image and instance are left out.
//! `cargo xtask upgrade` continues a whole one.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{CancelRunRequest, GetRunRequest, Run, SteerRolloutRequest, SubmitRunRequest};
use oast_tests::api::call;
use oast_tests::archive;
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan, START, TERM};
use oast_tests::git::Copy;
use oast_tests::load::{ended, run_of};
use oast_tests::released::{
    self, AUDIT_EXPORT, BACKUP, COUNT, FLEET, IMAGE, SAVED, SECRET, SHOWN, Shown, VIEWER, pipeline,
    rollout, service, users,
};
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};

/// Folders and files of a farm that are kept.
const KEPT: [&str; 12] = [
    "member-1/",
    "member-2/",
    "member-3/",
    "store/",
    "cloud/sets/",
    "cloud/spent.json",
    "tokens/",
    SAVED[0],
    SAVED[1],
    SHOWN,
    AUDIT_EXPORT,
    BACKUP,
];
/// Folders that are kept as they were before the service was deployed.
const WITHOUT_SERVICE: [&str; 3] = ["store/chunks", "store/manifests", "cloud/sets"];
/// Parts of those that are not: room that is set aside, locks, and what git puts into every
/// repository.
const LEFT: [&str; 4] = ["/reserve", "/lock", "/hooks/", "/tmp/"];

/// Lets the old binary live, and writes what it leaves.
///
/// # Errors
/// Something did not go as it should, or the archive would name this machine.
pub async fn record(old: &Path, oast: &Path, to: &Path) -> Result<()> {
    let everything = ["source", "bake", "test", "publish", "batch"];
    let plan = Plan::new(oast).older(old).worker(&everything).cloud();
    let farm = plan.start().await?;
    let lived = live(&farm, old).await;
    let before_service = farm.explain(lived)?;
    for name in [
        "worker-1",
        "local-cloud",
        "member-1",
        "member-2",
        "member-3",
    ] {
        farm.end(name, TERM).await?;
    }
    let folder = farm.folder();
    let mut files = archive::files(folder)?;
    let is_of_service = |path: &PathBuf| {
        WITHOUT_SERVICE
            .iter()
            .any(|folder| path.starts_with(folder))
            && !before_service.contains(path)
    };
    files.retain(|path| is_kept(path) && !is_of_service(path));
    for (path, word) in archive::of_this_machine(folder, &files)? {
        // A log may name the folder of its worker, and nothing needs all of them.
        ensure!(
            path.starts_with("store/logs"),
            "{} has the word {word:?}, which is this machine's",
            path.display()
        );
        println!("record: {} is left out: it has {word:?}", path.display());
        files.retain(|file| *file != path);
    }
    fs::create_dir_all(to.parent().context("an archive is in a folder")?)?;
    archive::pack(folder, &files, to)?;
    println!(
        "recorded {} files in {} bytes: {}",
        files.len(),
        to.metadata()?.len(),
        to.display()
    );
    farm.finish().await
}

fn is_kept(path: &Path) -> bool {
    let path = format!("/{}", path.display());
    let kept = KEPT.iter().any(|part| path[1..].starts_with(part));
    kept && !LEFT.iter().any(|part| path.contains(part))
}

/// Returns the files that the farm had before the service was deployed.
async fn live(farm: &Farm, old: &Path) -> Result<Vec<PathBuf>> {
    let cli = farm.cli_of(old).env("OAST_TEAM", released::TEAM);
    let version = farm.newest_version().await?;
    cli.good(&["operator", "version", "hold"])?;
    println!("record: cluster version {version}");
    farm.apply(TEAM).await?;
    farm.apply(&released::repository()).await?;
    let fleet = small::fleet(released::TEAM, FLEET, IMAGE, "127.0.0.1:0", COUNT);
    farm.apply(&fleet).await?;
    let (name, value) = SECRET;
    let has_access_control = released::has_access_control(version);
    let mut set_secret = vec!["secret", "set", name];
    if has_access_control {
        set_secret.extend(["--branch", "main"]);
        users::create(farm, &cli).await?;
    }
    cli.clone().typed(value).good(&set_secret)?;
    let token = ["operator", "token", "create", VIEWER, "--role", "viewer"];
    let token = cli.good(&token)?;
    fs::write(farm.folder().join("tokens").join(VIEWER), token.trim())?;

    let copy = Copy::new()?;
    let small = Small::make()?;
    small.lay_out(copy.folder())?;
    let first = push(farm, &copy, "one", "200ms").await?;
    let first = ended(farm, &first, 1, START).await?;
    ensure!(first.phase == "succeeded", "{first:?}");
    let broken = farm.api(1)?.upload(&[("oast.yaml", "name: [")]).await?;
    let failed = submit(farm, "failed", broken).await?;
    let failed = ended(farm, &failed.id, 1, START).await?;
    ensure!(failed.phase == "failed", "{failed:?}");
    let cancelled = cancelled(farm, &small).await?;
    let save = |file: &str| {
        let file = farm.folder().join(file).display().to_string();
        cli.good(&["operator", "snapshot", "save", &file]).map(drop)
    };
    save(SAVED[0])?;

    push(farm, &copy, "two", "3s").await?;
    let open = paused(farm).await?;
    let before_service = archive::files(farm.folder())?;
    let mut waiting = None;
    if released::has_services(version) {
        service::declare(farm, &cli).await?;
        let backup = farm.folder().join(BACKUP).display().to_string();
        cli.good(&["operator", "backup", "create", &backup])?;
        waiting = Some(service::deploy(farm, &cli).await?);
    }
    if has_access_control {
        users::check(farm, &cli)?;
        export_audit_log(farm, &cli).await?;
    }
    save(SAVED[1])?;
    let ended = first.rollouts.first().context("a rollout")?;
    let show_commands: [&[&str]; 11] = [
        &["run", "list"],
        &["run", "show", &first.id],
        &["run", "show", &failed.id],
        &["run", "show", &cancelled.id],
        &["image", "list"],
        &["image", "show", "web:1"],
        &["image", "show", "web:2"],
        &["secret", "list"],
        &["resource", "list"],
        &["rollout", "show", ended],
        &["rollout", "show", &open],
    ];
    let mut shown = Vec::new();
    let tokens: Option<&[&str]> = has_access_control.then_some(&["operator", "token", "list"]);
    let of_service = waiting.iter().flat_map(|rollout| {
        let commands: [&[&str]; 4] = [
            &["rollout", "show", rollout],
            &["resource", "show", "fleet", service::NAME],
            &["fleet", "commands", service::NAME],
            &["secret", "list"],
        ];
        commands.map(|words| [words, &["--team", service::NAME]].concat())
    });
    let of_service: Vec<Vec<&str>> = of_service.collect();
    for words in show_commands
        .into_iter()
        .chain(tokens)
        .chain(of_service.iter().map(Vec::as_slice))
    {
        let said = cli.good(&[words, &["-o", "json"]].concat())?;
        let words = words.iter().map(|word| (*word).to_owned()).collect();
        let said = serde_json::from_str(&said)?;
        shown.push(Shown { words, said });
    }
    let shown = serde_json::to_string_pretty(&shown)?;
    fs::write(farm.folder().join(SHOWN), shown + "\n")?;
    Ok(before_service)
}

/// Exports the audit log once it has the events that members buffer: denials and secret deliveries.
async fn export_audit_log(farm: &Farm, cli: &Cli) -> Result<()> {
    let export = until("the audit log has a denial", START, async || {
        let export = cli.good(&["audit", "export"])?;
        let is_complete = export.contains("Resources.SetSecret") && export.contains("worker-1");
        Ok(seen(is_complete.then(|| export.clone()), export))
    });
    Ok(fs::write(farm.folder().join(AUDIT_EXPORT), export.await?)?)
}

/// Commits a version and pushes it; returns its run.
async fn push(farm: &Farm, copy: &Copy, version: &str, soak: &str) -> Result<String> {
    let pipeline = pipeline(version, &rollout(soak));
    let files = [("oast.yaml", pipeline.as_str()), (small::VERSION, version)];
    let commit = copy.commit(version, &files)?;
    copy.push(farm, 1, IMAGE)?;
    run_of(farm, &commit).await
}

async fn submit(farm: &Farm, request_id: &str, tree: String) -> Result<Run> {
    let request = SubmitRunRequest {
        request_id: request_id.to_owned(),
        team: released::TEAM.to_owned(),
        tree,
        ..SubmitRunRequest::default()
    };
    let run = farm.api(1)?.runs().submit_run(call(request)).await;
    Ok(run?.into_inner())
}

/// A run that is cancelled while a step of it runs.
async fn cancelled(farm: &Farm, small: &Small) -> Result<Run> {
    let steps = "    - run: { command: wait 60000, network: none }\n";
    let pipeline = small::pipeline(released::TEAM, IMAGE, steps, "");
    let tree = small.upload(&farm.api(1)?, &pipeline, "never").await?;
    let run = submit(farm, "cancelled", tree).await?;
    until("the step runs", START, async || {
        let request = GetRunRequest {
            run: run.id.clone(),
        };
        let run = farm.api(1)?.runs().get_run(call(request)).await?;
        let tasks = run.into_inner().tasks;
        let mut steps = tasks.iter().flat_map(|task| &task.steps);
        let runs = steps.any(|step| step.phase == "running" && step.title.contains("wait"));
        Ok(seen(runs.then_some(()), format!("{tasks:?}")))
    })
    .await?;
    let request = CancelRunRequest {
        request_id: "cancel".into(),
        run: run.id.clone(),
        reason: "somebody changed their mind".into(),
    };
    farm.api(2)?.runs().cancel_run(call(request)).await?;
    let run = ended(farm, &run.id, 1, START).await?;
    ensure!(run.phase == "cancelled", "{run:?}");
    Ok(run)
}

/// Pauses the rollout while its canary soaks, and waits until that is judged.
async fn paused(farm: &Farm) -> Result<String> {
    let rollout = farm.replacing(FLEET, 1).await?;
    let request = SteerRolloutRequest {
        request_id: "pause".into(),
        rollout: rollout.id,
        what: "pause".into(),
        reason: "lunch".into(),
    };
    farm.api(1)?.fleets().steer_rollout(call(request)).await?;
    let paused = farm.rollout(FLEET, "the rollout is paused", |rollout| {
        let passed = rollout.batches.iter().all(|batch| batch.phase == "passed");
        rollout.phase == "paused" && passed && rollout.batches.len() == 1
    });
    Ok(paused.await?.id)
}

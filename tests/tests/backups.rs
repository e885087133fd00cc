//! Complete backups of a farm that works, and restores onto empty hosts with other addresses.

mod evidence;
mod owner;

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use oast_tests::account::TestAccount;
use oast_tests::cli::{Cli, Done};
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::wait::{seen, until};
use oast_tests::{http, need};
use serde_json::Value;

use self::evidence::Evidence;

const WORK: [&str; 4] = ["source", "bake", "test", "publish"];
/// The user and group of the new hosts' services.
const SERVICE_USER: u32 = 900;

#[tokio::test(flavor = "multi_thread")]
async fn a_farm_with_a_folder_is_backed_up_under_load_and_restored_on_new_hosts() -> Result<()> {
    let Some(oast) = need::oast("a_farm_with_a_folder_is_backed_up_under_load") else {
        return Ok(());
    };
    let farm = Plan::new(&oast).worker(&WORK).start().await?;
    let place = tempfile::tempdir()?;
    let dir = place.path().join("backup");
    let evidence = farm.explain(Evidence::create(&farm).await)?;
    let doctor = farm.cli().run(&["doctor"])?.said();
    ensure!(
        doctor.contains("no complete backup") && doctor.contains("[backup]"),
        "{doctor}"
    );
    let worker = farm.cli().env("OAST_TOKEN", farm.token("worker"));
    backup(&worker, "create", &dir, &[])?.failed(4, &["manage"])?;
    backup(&farm.cli(), "create", &dir, &["--state-only"])?.failed(1, &["is a folder"])?;
    farm.explain(back_up_under_load(&farm, &evidence, &dir).await)?;
    farm.explain(find_and_repair_damage(&farm, &dir))?;
    farm.explain(evidence.survives_a_repair(&farm, &dir).await)?;
    farm.explain(is_audited(&farm).await)?;

    let new = Plan::new(&oast)
        .worker(&WORK)
        .replacing(&farm)
        .spawn()
        .await?;
    // A store that has lost a version's file makes no complete backup.
    for entry in fs::read_dir(farm.folder().join("store/manifests"))? {
        fs::remove_file(entry?.path())?;
    }
    let lost = backup(&farm.cli(), "create", &place.path().join("late"), &[])?;
    lost.failed(1, &["the farm is missing", "version web:1"])?;
    farm.finish().await?;

    refuse_another_key(&new, &dir)?;
    give_files_to_the_service(&new, &dir)?;
    restore_members(&new, &dir, &[])?;
    new.resume().await?;
    new.explain(evidence.is_in(&new).await)?;
    new.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_farm_with_an_account_is_restored_into_it_into_another_and_into_a_folder() -> Result<()> {
    let Some(oast) = need::oast("a_farm_with_an_account_is_restored") else {
        return Ok(());
    };
    let (account, other) = (TestAccount::simulated()?, TestAccount::simulated()?);
    let plan = || Plan::new(&oast).worker(&WORK);
    let mut farm = plan().account(&account).start().await?;
    let place = tempfile::tempdir()?;
    let (whole, state) = (place.path().join("whole"), place.path().join("state"));
    let evidence = farm.explain(Evidence::create(&farm).await)?;
    farm.explain(back_up_under_load(&farm, &evidence, &whole).await)?;
    let made = backup(&farm.cli(), "create", &state, &["--state-only"])?;
    ensure!(
        made.code == 0 && made.out.contains(&account.url()),
        "{made:?}"
    );
    ensure!(files_below(&state.join("objects"))?.is_empty());
    let verified = json(backup(
        &farm.cli(),
        "verify",
        &state,
        &["--config", &config(&farm, 1), "-o", "json"],
    )?)?;
    ensure!(verified["accountChecked"] == true, "{verified}");

    for (plan, dir) in [
        (plan().account(&account), &state),
        (plan().members(1).account(&other), &whole),
        (plan().members(1), &whole),
    ] {
        let new = plan.replacing(&farm).spawn().await?;
        std::mem::replace(&mut farm, new).finish().await?;
        let mut more = Vec::new();
        if dir == &state {
            let unasked = backup(
                &farm.cli(),
                "restore",
                dir,
                &["--config", &config(&farm, 1)],
            )?;
            unasked.failed(64, &["old members permanently stopped"])?;
            more.push("--yes");
        }
        restore_members(&farm, dir, &more)?;
        farm.resume().await?;
        farm.explain(evidence.is_in(&farm).await)?;
        // The later farms must not depend on the first account.
        account.simulator().set_unreachable(true);
    }
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_or_truncated_objects_of_an_account_are_reported() -> Result<()> {
    let Some(oast) = need::oast("missing_or_truncated_objects") else {
        return Ok(());
    };
    let (account, place) = (TestAccount::simulated()?, tempfile::tempdir()?);
    let plan = Plan::new(&oast).worker(&WORK).members(1);
    let farm = plan.account(&account).start().await?;
    let evidence = farm.explain(Evidence::create(&farm).await)?;
    farm.explain(evidence.losses_are_named(&farm, &account, &place.path().join("backup")))?;
    farm.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_make_backups_on_a_schedule_and_report_failures() -> Result<()> {
    let Some(oast) = need::oast("members_make_backups_on_a_schedule") else {
        return Ok(());
    };
    let place = tempfile::tempdir()?;
    let (volume, dir) = (
        place.path().join("volume"),
        place.path().join("volume/backup"),
    );
    let schedule = format!("backup = {{ dir = {dir:?}, every = \"1s\", keep = 2 }}\n");
    let farm = Plan::new(&oast).member_extra(&schedule).start().await?;
    let checked = async {
        metric_is_positive(&farm, "oast_backup_failures_total").await?;
        until("doctor names the failure", START, async || {
            let said = farm.cli().run(&["doctor"])?.said();
            Ok(seen(
                said.contains("create the backup directory").then_some(()),
                said,
            ))
        })
        .await?;
        fs::create_dir(&volume)?;
        let mut all = std::collections::BTreeSet::new();
        until("the oldest backups are removed", START, async || {
            let listed = backup(&farm.cli(), "list", &dir, &["-o", "name"])?.out;
            all.extend(listed.lines().map(str::to_owned));
            let is_pruned = all.len() >= 4 && listed.lines().count() == 2;
            Ok(seen(is_pruned.then_some(()), listed))
        })
        .await?;
        metric_is_positive(&farm, "oast_complete_backup_timestamp_seconds").await?;
        metric_is_positive(&farm, "oast_backup_timestamp_seconds").await?;
        let doctor = farm.cli().run(&["doctor"])?.said();
        ensure!(doctor.contains("ago by farm"), "{doctor}");
        // Wherever that interrupts a backup, the finished ones are whole.
        for name in farm.names() {
            farm.kill(&name).await?;
        }
        json(backup(&farm.cli(), "verify", &dir, &["-o", "json"])?).map(drop)
    };
    farm.explain(checked.await)?;
    farm.finish().await
}

fn backup(cli: &Cli, verb: &str, dir: &Path, more: &[&str]) -> Result<Done> {
    let dir = dir.display().to_string();
    cli.run(&[&["operator", "backup", verb, &dir], more].concat())
}

fn json(done: Done) -> Result<Value> {
    ensure!(done.code == 0, "{done:?}");
    Ok(serde_json::from_str(&done.out)?)
}

fn config(farm: &Farm, member: usize) -> String {
    let path = farm.folder().join(format!("config/member-{member}.toml"));
    path.display().to_string()
}

/// Backs up while versions are baked, commits are pushed and garbage is collected.
async fn back_up_under_load(farm: &Farm, evidence: &Evidence, dir: &Path) -> Result<()> {
    let (cli, target) = (farm.cli(), dir.to_owned());
    let over = std::sync::Arc::new(AtomicBool::new(false));
    let is_over = std::sync::Arc::clone(&over);
    let backups = tokio::task::spawn_blocking(move || -> Result<Vec<Value>> {
        let mut made = Vec::new();
        while made.len() < 2 || !is_over.load(Ordering::Relaxed) {
            made.push(json(backup(
                &cli,
                "create",
                &target,
                &["--keep", "2", "-o", "json"],
            )?)?);
            json(backup(&cli, "verify", &target, &["-o", "json"])?)?;
        }
        Ok(made)
    });
    let loaded = evidence.load(farm).await;
    over.store(true, Ordering::Relaxed);
    let made = backups.await??;
    loaded?;
    let last = made.last().context("a backup")?;
    let number = |value: &Value| value.as_u64().context("a number");
    let (fetched, held) = (
        number(&last["fetchedBytes"])?,
        number(&last["artifacts"]["bytes"])?,
    );
    let total = made
        .iter()
        .map(|one| number(&one["fetchedBytes"]))
        .sum::<Result<u64>>()?;
    ensure!(held > 0 && fetched < total, "{made:?}");
    let listed = backup(&farm.cli(), "list", dir, &["-o", "name"])?;
    ensure!(listed.out.lines().count() == 2, "{listed:?}");
    metric_is_positive(farm, "oast_complete_backup_bytes").await
}

fn find_and_repair_damage(farm: &Farm, dir: &Path) -> Result<()> {
    let cli = farm.cli();
    json(backup(&cli, "create", dir, &["--keep", "1", "-o", "json"])?)?;
    let files = files_below(&dir.join("objects"))?;
    fs::remove_file(&files[0])?;
    let mut bytes = fs::read(&files[1])?;
    bytes[0] ^= 1;
    fs::write(&files[1], bytes)?;
    let offline = cli.clone().env("OAST_ADDR", "127.0.0.1:1");
    let named = [0, 1].map(|place| files[place].display().to_string());
    let wanted = [
        "is missing",
        "is damaged",
        "is missing 2 files",
        &named[0],
        &named[1],
    ];
    backup(&offline, "verify", dir, &[])?.failed(1, &wanted)?;
    if need::root() {
        chown(dir, Some(SERVICE_USER), Some(SERVICE_USER))?;
    }
    json(backup(&cli, "create", dir, &["--recheck", "-o", "json"])?)?;
    ensure!(fs::metadata(&files[0])?.uid() == fs::metadata(dir)?.uid());
    let token = |name: &str| {
        farm.folder()
            .join("tokens")
            .join(name)
            .display()
            .to_string()
    };
    json(backup(
        &offline,
        "verify",
        dir,
        &["--key-file", &token("peer"), "-o", "json"],
    )?)?;
    backup(&offline, "verify", dir, &["--key-file", &token("cloud")])?
        .failed(1, &["needs the encryption key"])
}

async fn is_audited(farm: &Farm) -> Result<()> {
    until("the backup is in the audit log", START, async || {
        let log = farm.cli().good(&["audit", "export"])?;
        let wanted = [
            "a snapshot for a backup",
            "files for a backup",
            "completed",
            "repaired",
        ];
        Ok(seen(
            wanted.iter().all(|text| log.contains(text)).then_some(()),
            log,
        ))
    })
    .await
}

async fn metric_is_positive(farm: &Farm, name: &str) -> Result<()> {
    until(name, START, async || {
        let mut values = Vec::new();
        for address in farm.members() {
            let page = http::get(&address, "/metrics")?.body;
            let value = page
                .lines()
                .find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
            values.extend(value);
        }
        Ok(seen(
            values.iter().any(|value| *value > 0.0).then_some(()),
            format!("{values:?}"),
        ))
    })
    .await
}

fn refuse_another_key(farm: &Farm, dir: &Path) -> Result<()> {
    let other = farm.folder().join("config/other.toml");
    fs::write(
        &other,
        fs::read_to_string(config(farm, 1))?.replace("tokens/peer", "tokens/cloud"),
    )?;
    let refused = backup(
        &farm.cli(),
        "restore",
        dir,
        &["--config", &other.display().to_string()],
    )?;
    refused.failed(1, &["needs the encryption key"])?;
    ensure!(files_below(&farm.folder().join("store"))?.is_empty());
    Ok(())
}

/// As on a packaged host, where root restores for another user, and the store is root's mount point.
fn give_files_to_the_service(farm: &Farm, dir: &Path) -> Result<()> {
    if !need::root() {
        return Ok(());
    }
    let host = tempfile::tempdir()?;
    let (home, mount) = (host.path().join("home"), host.path().join("mount"));
    fs::create_dir(&home)?;
    fs::create_dir(&mount)?;
    chown(&home, Some(SERVICE_USER), Some(SERVICE_USER))?;
    let text = fs::read_to_string(config(farm, 1))?;
    let moved = |text: String, name: &str, to: &Path| {
        text.replace(
            &format!("{:?}", farm.folder().join(name)),
            &format!("{to:?}"),
        )
    };
    let text = moved(
        moved(text, "member-1", &home.join("coordinator")),
        "store",
        &mount,
    );
    let file = host.path().join("member.toml");
    fs::write(&file, text)?;
    json(backup(
        &farm.cli(),
        "restore",
        dir,
        &["--config", &file.display().to_string(), "-o", "json"],
    )?)?;
    let files = [files_below(&home)?, files_below(&mount)?].concat();
    ensure!(files.iter().any(|path| path.ends_with("site.git/HEAD")));
    let paths = files.iter().flat_map(|file| file.ancestors());
    for path in paths.filter(|path| path.starts_with(&home) || path.starts_with(&mount)) {
        ensure!(
            fs::metadata(path)?.uid() == SERVICE_USER,
            "{}",
            path.display()
        );
    }
    Ok(())
}

/// The same command on each member.
fn restore_members(farm: &Farm, dir: &Path, more: &[&str]) -> Result<()> {
    for member in 1..=farm.members().len() {
        let config = config(farm, member);
        let words = [&["--config", &config, "-o", "json"], more].concat();
        json(backup(&farm.cli(), "restore", dir, &words)?)?;
    }
    Ok(())
}

fn files_below(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        match path.is_dir() {
            true => files.extend(files_below(&path)?),
            false => files.push(path),
        }
    }
    Ok(files)
}

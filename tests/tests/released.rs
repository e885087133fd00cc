//! A farm that a released binary left goes on with this one: its log means the same, everything in
//! it is there, what was open ends well.
//!
//! `cargo xtask record farm` made the recording, see `oast_tests::released` for what happened in
//! it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use oast_coordinator::operations::inspect::inspect_backup;
use oast_coordinator::state_machine::LedgerMachine;
use oast_ledger::state::VERSION;
use oast_model::digest::Digest;
use oast_model::reason::EndReason;

use oast_proto::v1::{Run, SteerRolloutRequest};
use oast_replication::consensus::entry;
use oast_replication::consensus::machine::{CommandPosition, StateMachine as _};
use oast_replication::store::log::engine::{EngineLog, EngineLogOptions};
use oast_replication::store::log::{LogMeta, LogStore as _, LogWrite};
use oast_replication::store::state::tree::{TreeOptions, TreeRoot};
use oast_replication::store::state::{StateRoot as _, StateStore as _};
use oast_tests::api::call;
use oast_tests::archive::{self, unpack};
use oast_tests::farm::{Farm, Found, Plan, START};
use oast_tests::git::Copy;
use oast_tests::load::{ended, run_of};
use oast_tests::need;
use oast_tests::ports::Ports;
use oast_tests::released::{
    self, AUDIT_EXPORT, BACKUP, FLEET, IMAGE, Release, SAVED, SECRET, SHOWN, Shown, V0_1_0, V0_1_1,
    V0_2_0, VIEWER, pipeline, renamed, service, users,
};
use oast_tests::wait::{seen, until};
use serde_json::Value;

const MEMBERS: [u64; 3] = [1, 2, 3];
/// Where the fleet listens, above the farm's first port.
const FLEET_PORT: u16 = 11;
/// A farm keeps finished work for some time only, and this one is opened years later.
pub(crate) const KEEP: &str = "retention_days = 3650\nkeep_unused = \"366d\"\n";

fn log(folder: &Path, member: u64) -> Result<(EngineLog, LogMeta)> {
    let place = folder.join(format!("member-{member}/raft"));
    let log = EngineLog::open(&place, &EngineLogOptions::default())?;
    let meta = log.meta().cloned().context("the facts beside a log")?;
    Ok((log, meta))
}

#[test]
fn the_log_of_a_0_1_0_farm_leads_to_the_states_that_its_members_had() -> Result<()> {
    replay(V0_1_0)
}

#[test]
fn the_log_of_a_0_1_1_farm_leads_to_the_states_that_its_members_had() -> Result<()> {
    replay(V0_1_1)
}

#[test]
fn the_log_of_a_0_2_0_farm_leads_to_the_states_that_its_members_had() -> Result<()> {
    replay(V0_2_0)
}

/// Applies each member's log, and compares the digests with those that the release computed.
fn replay(release: Release) -> Result<()> {
    let folder = tempfile::tempdir()?;
    unpack(&release.archive(), folder.path())?;
    // What the old binary knew of itself, by the entry up to which it had applied its log.
    let mut known: BTreeMap<u64, Vec<(String, [u8; 32])>> = BTreeMap::new();
    for name in SAVED {
        let header = inspect_backup(&folder.path().join(name))?.header;
        let at = known.entry(header.mark.position.index).or_default();
        at.push((name.to_owned(), header.digest));
    }
    for member in MEMBERS {
        let (_, meta) = log(folder.path(), member)?;
        let place = folder.path().join(format!("member-{member}"));
        let state = TreeRoot::new(place, TreeOptions::default()).open(&meta.state_dir)?;
        let digest = state.digest().context("a state has a digest")?;
        let at = known.entry(state.mark().position.index).or_default();
        at.push((format!("member {member}"), digest));
    }
    for member in MEMBERS {
        let (log, meta) = log(folder.path(), member)?;
        ensure!(meta.truncated.index <= 1, "the log has lost its beginning");
        let mut machine = LedgerMachine::load(&mut std::iter::empty())?;
        let (mut now_ms, mut compared) = (0, 0);
        for index in log.first_index()..=log.last_index() {
            let entry = log.entries(index, index + 1, u64::MAX)?.remove(0);
            if !entry.data.is_empty()
                && entry.get_entry_type() == raft::eraftpb::EntryType::EntryNormal
            {
                let envelope = entry::decode(index, entry.data.to_vec().into())?;
                now_ms = envelope.now_ms.max(now_ms);
                for (ordinal, logged) in (0..).zip(envelope.commands) {
                    let command = LedgerMachine::decode(logged.kind, &logged.body)?;
                    let at = CommandPosition {
                        index,
                        term: entry.term,
                        ordinal,
                        now_ms,
                    };
                    let _ = machine.apply(at, command);
                }
                let _ = machine.take_changes();
            }
            for (name, digest) in known.get(&index).into_iter().flatten() {
                ensure!(
                    machine.digest() == *digest,
                    "at entry {index} member {member}'s log leads to another state than {name} had: what `apply` does has changed for bytes that a released version wrote (CONTRIBUTING, \"Change what is replicated\")"
                );
                compared += 1;
            }
        }
        ensure!(
            compared >= SAVED.len(),
            "only {compared} states were compared"
        );
    }
    Ok(())
}

/// Unpacks the recording for a farm that has other ports.
pub(crate) fn lay_out(release: Release, folder: &Path, ports: &Ports) -> Result<()> {
    unpack(&release.archive(), folder)?;
    for member in MEMBERS {
        let (mut log, mut meta) = log(folder, member)?;
        for (id, record) in &mut meta.members.known {
            record.address = ports.at(u16::try_from(*id)? - 1).to_string();
        }
        log.write(LogWrite {
            meta: Some(meta),
            sync: true,
            ..LogWrite::default()
        })?;
    }
    for set in fs::read_dir(folder.join("cloud/sets"))? {
        let path = set?.path().join("set.json");
        let mut record: Value = serde_json::from_slice(&fs::read(&path)?)?;
        record["address"] = ports.at(FLEET_PORT).to_string().into();
        fs::write(path, record.to_string())?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_0_1_0_farm_continues_with_this_binary() -> Result<()> {
    let test = "a_0_1_0_farm_continues_with_this_binary";
    open(test, V0_1_0, |folder, ports| lay_out(V0_1_0, folder, ports)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_0_1_1_farm_continues_with_this_binary() -> Result<()> {
    let test = "a_0_1_1_farm_continues_with_this_binary";
    open(test, V0_1_1, |folder, ports| lay_out(V0_1_1, folder, ports)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_0_2_0_farm_continues_with_this_binary() -> Result<()> {
    let test = "a_0_2_0_farm_continues_with_this_binary";
    open(test, V0_2_0, |folder, ports| lay_out(V0_2_0, folder, ports)).await
}

async fn open(test: &str, release: Release, lay_out: Found) -> Result<()> {
    let Some(oast) = need::oast(test) else {
        return Ok(());
    };
    let everything = ["source", "bake", "test", "publish", "batch"];
    let plan = Plan::new(&oast).found(lay_out).member_extra(KEEP);
    let farm = plan.worker(&everything).cloud().start().await?;
    let result = continue_farm(&farm, release).await;
    farm.explain(result)?;
    if released::has_services(release.cluster_version) {
        farm.explain(approve_waiting_rollout(&farm).await)?;
        let plan = Plan::new(&oast).members(1).member_extra(KEEP);
        let restored = plan.replacing(&farm).spawn().await?;
        restored.explain(restore_backup(&restored, &farm.folder().join(BACKUP)).await)?;
        restored.finish().await?;
    }
    farm.finish().await
}

/// The service's rollout has waited through the upgrade, and an approval starts its hook.
async fn approve_waiting_rollout(farm: &Farm) -> Result<()> {
    let cli = farm.cli().env("OAST_TEAM", service::NAME);
    let hooks = || -> Result<usize> {
        let executions = cli.good(&["fleet", "commands", service::NAME])?;
        Ok(executions
            .lines()
            .filter(|line| line.starts_with("cmd-"))
            .count())
    };
    ensure!(hooks()? == 1, "only the first rollout has run the hook");
    cli.good(&["rollout", "approve", service::NAME])?;
    until("the hook starts", START, async || {
        let count = hooks()?;
        Ok(seen((count == 2).then_some(()), count))
    })
    .await
}

/// The release's complete backup makes a farm with its images, hosted repository and settings.
async fn restore_backup(farm: &Farm, backup: &Path) -> Result<()> {
    let (cli, backup) = (farm.cli(), backup.to_string_lossy());
    let config = farm.folder().join("config/member-1.toml");
    for verb in ["verify", "restore"] {
        cli.good(&[
            "operator",
            "backup",
            verb,
            &backup,
            "--config",
            &config.to_string_lossy(),
        ])?;
    }
    farm.resume().await?;
    farm.store_is("ready").await?;
    cli.good(&["image", "verify", "web:2"])?;
    let copy = Copy::new()?;
    copy.pull(farm, 1, IMAGE)?;
    ensure!(copy.git(&["log", "--format=%s"])?.trim() == "two\none");
    let fleet = cli.good(&["resource", "show", "fleet", service::NAME])?;
    ensure!(
        fleet.contains("GREETING") && fleet.contains("migrate"),
        "{fleet}"
    );
    Ok(())
}

async fn continue_farm(farm: &Farm, release: Release) -> Result<()> {
    for member in MEMBERS {
        let log = farm.log(&format!("member-{member}"));
        ensure!(!log.contains("Rebuilding the state"), "{log}");
    }
    // An operator holds the version: the farm works all the same, as its members did before.
    let version = farm.version().await?;
    let is_held = version.held && version.version == release.cluster_version;
    ensure!(is_held, "{version:?}");
    let cli = farm.cli().env("OAST_TEAM", released::TEAM);
    let shown = fs::read(farm.folder().join(SHOWN))?;
    let shown: Vec<Shown> = serde_json::from_slice(&shown)?;
    ensure!(!shown.is_empty(), "nothing was shown");
    for Shown { words, said } in &shown {
        let mut words: Vec<&str> = words.iter().map(String::as_str).collect();
        words.extend(["-o", "json"]);
        let now: Value = serde_json::from_str(&cli.good(&words)?)?;
        let lost = lost(said, &now, "");
        ensure!(lost.is_empty(), "`oast {}`: {lost:#?}", words.join(" "));
    }
    let token = fs::read_to_string(farm.folder().join("tokens").join(VIEWER))?;
    let viewer = cli.clone().env("OAST_TOKEN", &token);
    let who = viewer.good(&["whoami", "-o", "json"])?;
    ensure!(who.contains("\"viewer\""), "{who}");
    access_control(farm, release)?;
    images(farm, &shown)?;
    snapshots(farm)?;

    let second = paused_run(&shown)?;
    let paused = farm.rollout(FLEET, "it is still paused", |rollout| {
        rollout.phase == "paused"
    });
    let rollout = paused.await?.id;
    everywhere(farm, "web:1", 2).await?;
    // The second word saves the time of the soaks.
    for what in ["resume", "promote_all"] {
        let request = SteerRolloutRequest {
            request_id: what.into(),
            rollout: rollout.clone(),
            what: what.into(),
            reason: String::new(),
        };
        farm.api(1)?.fleets().steer_rollout(call(request)).await?;
    }
    succeeded(farm, &second).await?;
    farm.all_run(FLEET, "web:2").await?;

    // The hosted repository takes a push, and the step of it reads the secret that the old farm was
    // told.
    let copy = Copy::new()?;
    copy.pull(farm, 2, IMAGE)?;
    let commit = copy.commit("three", &[("oast.yaml", &pipeline("three", ""))])?;
    copy.push(farm, 3, IMAGE)?;
    let third = run_of(farm, &commit).await?;
    let third = succeeded(farm, &third).await?;
    ensure!(third.version == "web:3", "{third:?}");

    cli.good(&["operator", "version", "finalize"])?;
    let version = farm.newest_version().await?;
    ensure!(version == VERSION, "it rose to {version}");
    for member in farm.members() {
        let at = cli.clone().env("OAST_ADDR", &member);
        at.good(&["run", "show", &third.id])?;
    }

    // The same holds under the rules of the newest cluster version.
    let commit = copy.commit("four", &[("oast.yaml", &pipeline("four", ""))])?;
    copy.push(farm, 1, IMAGE)?;
    let fourth = succeeded(farm, &run_of(farm, &commit).await?).await?;
    ensure!(fourth.version == "web:4", "{fourth:?}");
    access_control(farm, release)?;

    // The URL and the pipeline are the old ones, and the step reads the secret.
    renamed::rename(farm, &cli).await?;
    let commit = copy.commit("five", &[("oast.yaml", &pipeline("five", ""))])?;
    copy.push(farm, 2, IMAGE)?;
    let fifth = succeeded(farm, &run_of(farm, &commit).await?).await?;
    ensure!(fifth.version == "web:5", "{fifth:?}");
    revoked_export(farm)?;
    rotated_key(farm)?;
    changed_health_check(farm)
}

/// Users keep their roles, the audit chain continues the recorded one, and secrets stay encrypted.
fn access_control(farm: &Farm, release: Release) -> Result<()> {
    let cli = farm.cli();
    if !released::has_access_control(release.cluster_version) {
        // Its audit log starts with the upgrade.
        return cli.good(&["audit", "verify"]).map(drop);
    }
    users::check(farm, &cli)?;

    let export = farm.folder().join(AUDIT_EXPORT);
    let records = fs::read_to_string(&export)?;
    ensure!(records.lines().count() > 10, "{records}");
    cli.good(&["audit", "verify", "--export", &export.to_string_lossy()])?;
    ensure!(cli.good(&["audit", "export"])?.starts_with(&records));

    let (name, value) = SECRET;
    if released::has_services(release.cluster_version) {
        let folder = farm.folder().join("member-1");
        for file in archive::files(&folder)? {
            // A running member removes files.
            let bytes = fs::read(folder.join(&file)).unwrap_or_default();
            let found = memchr::memmem::find(&bytes, value.as_bytes());
            ensure!(found.is_none(), "{} has the secret", file.display());
        }
        return Ok(());
    }
    let folder = farm.folder().join("store/secrets").join(released::TEAM);
    let stored = fs::read(folder.join(format!("{name}.sealed")))?;
    let is_readable = String::from_utf8_lossy(&stored).contains(value);
    ensure!(
        !is_readable && !folder.join(name).exists(),
        "the secret is not encrypted"
    );
    Ok(())
}

/// The released farm's secret and key are in the ledger, and its images verify after a rotation.
/// Standard tools verify a checksum that the new key signed.
fn rotated_key(farm: &Farm) -> Result<()> {
    let cli = farm.cli().env("OAST_TEAM", released::TEAM);
    let secrets: Value = serde_json::from_str(&cli.good(&["secret", "list", "-o", "json"])?)?;
    ensure!(!secrets.to_string().contains("not imported"), "{secrets}");
    let old = cli.good(&["image", "provenance", "web:1", "--key"])?;
    cli.good(&["operator", "keys", "rotate", "--yes"])?;
    let keys = cli.good(&["operator", "keys", "list", "--pem"])?;
    ensure!(keys.ends_with(&old) && keys != old, "{keys}");
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("keys.pem"), keys)?;
    let cli = cli.at(folder.path());
    let verdict = cli.good(&["image", "verify", "web:1", "--no-disk"])?;
    ensure!(verdict.contains("the disk was not read"), "{verdict}");
    cli.good(&["image", "verify", "web:4", "--no-disk", "--key", "keys.pem"])?;
    cli.good(&["audit", "verify"])?;

    cli.good(&[
        "image",
        "export",
        "web:4",
        "--revoked",
        "--checksum",
        "-o",
        "web.raw",
    ])?;
    let check = "sha256sum --check --strict web.raw.sha256 && openssl pkeyutl -verify -pubin \
                 -inkey keys.pem -rawin -in web.raw.sha256 -sigfile web.raw.sha256.sig";
    let mut shell = std::process::Command::new("sh");
    let checked = shell
        .args(["-c", check])
        .current_dir(folder.path())
        .output()?;
    ensure!(checked.status.success(), "{checked:?}");
    Ok(())
}

/// A revoked version is exported only with `--revoked`.
fn revoked_export(farm: &Farm) -> Result<()> {
    let cli = farm.cli();
    cli.good(&[
        "image",
        "revoke",
        "web:3",
        "--reason",
        "leaked key",
        "--yes",
    ])?;
    let folder = tempfile::tempdir()?;
    for format in ["raw", "tfvars-json"] {
        let file = folder.path().join(format);
        let path = file.to_string_lossy();
        let mut words = vec!["image", "export", "web:3", "--format", format, "-o", &path];
        cli.run(&words)?.failed(1, &["leaked key", "--revoked"])?;
        ensure!(!file.exists(), "{format} was written");
        words.push("--revoked");
        cli.good(&words)?;
        ensure!(file.exists(), "{format} was not written");
    }
    Ok(())
}

/// `oast apply` explains when a changed health check takes effect.
fn changed_health_check(farm: &Farm) -> Result<()> {
    let cli = farm.cli();
    let document = cli.good(&["resource", "show", "fleet", FLEET])?;
    let changed = document.replacen("path: /", "path: /ready", 1);
    ensure!(changed != document, "{document}");
    let file = farm.folder().join("changed-fleet.yaml");
    fs::write(&file, changed)?;
    let output = cli
        .run(&["apply", "-f", &file.to_string_lossy(), "--yes"])?
        .said();
    let advice = format!("oast fleet restart {FLEET}");
    ensure!(
        output.contains("health check") && output.contains(&advice),
        "{output}"
    );
    Ok(())
}

/// What the old binary showed and this one does not, or shows otherwise. There may be more of
/// everything.
fn lost(old: &Value, new: &Value, place: &str) -> Vec<String> {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => old
            .iter()
            .flat_map(|(key, value)| {
                let found = new.get(key).unwrap_or(&Value::Null);
                // Within seconds, the farm records that this test uses its token.
                let is_own_use = key == "lastUsedAtMs"
                    && old.get("name").is_some_and(|name| name == "admin")
                    && found.as_u64() > value.as_u64();
                match is_own_use {
                    true => Vec::new(),
                    false => lost(value, found, &format!("{place}.{key}")),
                }
            })
            .collect(),
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => (0..)
            .zip(old.iter().zip(new))
            .flat_map(|(at, (old, new))| lost(old, new, &format!("{place}[{at}]")))
            .collect(),
        // A document may have gained keys.
        (Value::String(old), Value::String(new)) if old.contains('\n') => old
            .lines()
            .filter(|line| !new.lines().any(|other| other == *line))
            .map(|line| format!("{place} had the line {line:?}"))
            .collect(),
        _ if old == new => Vec::new(),
        (Value::String(old), Value::String(new))
            if EndReason::from(old.as_str()).to_string() == *new =>
        {
            Vec::new()
        }
        _ => vec![format!("{place} was {old}, and is {new}")],
    }
}

/// Every image can be had, byte by byte, and is what the old farm signed.
fn images(farm: &Farm, shown: &[Shown]) -> Result<()> {
    let cli = farm.cli();
    let mut seen = 0;
    for Shown { words, said } in shown {
        let [noun, verb, version] = words.as_slice() else {
            continue;
        };
        if (noun.as_str(), verb.as_str()) != ("image", "show") {
            continue;
        }
        let disk = farm.folder().join(format!("{seen}.raw"));
        let path = disk.display().to_string();
        cli.good(&["image", "export", version, "--output", &path])?;
        let digest = Digest::of(&fs::read(&disk)?).to_string();
        ensure!(
            said["digest"] == digest.as_str(),
            "{version}: {digest}, {said}"
        );
        cli.good(&["image", "verify", version])?;
        seen += 1;
    }
    ensure!(seen == 2, "{seen} images were shown");
    Ok(())
}

/// A snapshot that an operator saved is good, and makes a farm.
fn snapshots(farm: &Farm) -> Result<()> {
    let cli = farm.cli();
    for name in SAVED {
        let file = farm.folder().join(name).display().to_string();
        cli.good(&["operator", "snapshot", "inspect", &file])?;
        let data = farm.folder().join(format!("restored-{name}"));
        let data = data.display().to_string();
        let restore = [
            "operator",
            "snapshot",
            "restore",
            &file,
            "--data-dir",
            &data,
        ];
        cli.good(&restore)?;
    }
    Ok(())
}

/// The run whose rollout was open.
pub(crate) fn paused_run(shown: &[Shown]) -> Result<String> {
    let mut said = shown.iter().map(|shown| &shown.said);
    let open = said.find(|said| said["phase"] == "paused");
    let run = open.and_then(|rollout| rollout["run"].as_str());
    run.map(str::to_owned).context("an open rollout was shown")
}

/// Waits until the local cloud's instances are back, so many of them on that version.
pub(crate) async fn everywhere(farm: &Farm, version: &str, count: usize) -> Result<()> {
    until("the instances are back", START, async || {
        let fleet = farm.fleet(FLEET).await?;
        let serving = fleet
            .instances
            .iter()
            .filter(|one| one.healthy && one.in_rotation);
        let serving: Vec<_> = serving.collect();
        let old = serving.iter().filter(|one| one.version == version).count();
        let all = serving.len() == fleet.total as usize && old == count;
        Ok(seen(all.then_some(()), format!("{fleet:?}")))
    })
    .await
}

pub(crate) async fn succeeded(farm: &Farm, run: &str) -> Result<Run> {
    let run = ended(farm, run, 1, START).await?;
    ensure!(run.phase == "succeeded", "{run:?}");
    Ok(run)
}

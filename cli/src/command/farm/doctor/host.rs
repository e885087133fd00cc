//! `oast doctor --config`: checks a host for the role that a configuration file describes.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use oast_coordinator::config::{BackupConfig, CoordinatorConfig, MEMBER_ENV};
use oast_daemon::clock::{Clock as _, SystemClock};
use oast_daemon::config::{load, process_env};
use oast_platform::packages::HostPackage;
use oast_replication::store::identity::MemberIdentity;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_tls::{IDENTITY_FILE, PemBundle};
use oast_worker::WorkerConfig;

use super::{connectivity, end_dates, new_finding, store};
use crate::host::programs::{check_program, check_programs};
use crate::host::sudo_command::{AdvisedFarm, complete_fix};
use crate::host::{check_archive, check_machine};
use crate::service_user::{SERVICE_USER, ServiceUser};

/// Subordinate ids that a worker's user needs.
const IDS_NEEDED: u64 = 65_536;

/// Checks a host for the member or worker that a configuration file describes.
pub(super) async fn check_host(exe: &Path, file: &Path) -> anyhow::Result<Vec<PreflightFinding>> {
    let keys: toml::Table = load(Some(file), &[], &process_env)?;
    match ["farm", "member", "peers"]
        .iter()
        .any(|key| keys.contains_key(*key))
    {
        true => Ok(check_member_host(&load(Some(file), &MEMBER_ENV, &process_env)?).await),
        false => {
            let config: WorkerConfig = load(Some(file), &oast_worker::config::ENV, &process_env)?;
            check_worker_host(exe, &config).await
        }
    }
}

async fn check_member_host(config: &CoordinatorConfig) -> Vec<PreflightFinding> {
    let shared = [config.store_dir.clone(), config.git_dir()];
    let (_, account) = as_service(|| Ok(store::check_storage_account(config)));
    let account = account.ok().flatten();
    let has_folder = account.is_none();
    let mut used = shared.iter().filter(|_| has_folder);
    if let Some(hang) = used.find_map(|folder| store::check_for_hang(folder)) {
        return vec![hang];
    }
    let reserve = config.disk_reserve.bytes();
    let mut findings = vec![
        check_directory("data folder", &config.data_dir, reserve),
        account.unwrap_or_else(|| check_directory("store", &config.store_dir, reserve)),
        check_readable("members' secret", &config.peer_token_file),
        super::keys::check_configured_keys(config),
        check_program("git", HostPackage::Git),
    ];
    findings.extend(
        config
            .private_dir
            .iter()
            .filter(|_| has_folder)
            .map(|path| check_directory("private folder", path, reserve)),
    );
    findings.extend(
        config
            .backup
            .iter()
            .flat_map(|table| check_backup_config(table, has_folder)),
    );
    let tls = config.tls.as_ref().map(|tls| tls.dir.as_path());
    findings.extend(tls.map(check_certificate));
    findings.extend(
        tls.into_iter()
            .flat_map(|dir| end_dates::of_member(dir, SystemClock.wall())),
    );
    if has_folder {
        let (_, identity) = as_service(|| Ok(store::check_store_identity(config)));
        findings.extend(identity.ok().flatten());
    }
    // A member that joined has its id only in its data directory.
    let stored = MemberIdentity::read(&config.data_dir).ok().flatten();
    let own = stored
        .map_or(config.member, |stored| stored.member)
        .to_string();
    let others = config.peers.iter().filter(|(id, _)| **id != own);
    let others = others.map(|(_, address)| address).chain(&config.join);
    let others: Vec<String> = others.cloned().collect();
    let reached = connectivity::check_connectivity(&others, tls).await;
    if has_folder
        && reached
            .iter()
            .any(|one| one.outcome == PreflightOutcome::Passed)
    {
        findings.push(shared_store(&config.store_dir, Some(&own)));
    }
    findings.extend(reached);
    let advice = config.advice().into_iter();
    findings.extend(
        advice.map(|advice| new_finding("configuration", PreflightOutcome::Limited, advice, None)),
    );
    findings
}

async fn check_worker_host(
    exe: &Path,
    config: &WorkerConfig,
) -> anyhow::Result<Vec<PreflightFinding>> {
    let mut shared = config.store_dir.iter();
    if let Some(hang) = shared.find_map(|folder| store::check_for_hang(folder.as_std_path())) {
        return Ok(vec![hang]);
    }
    let data = config.data_dir.as_std_path();
    let mut findings = check_machine(exe, data).await?;
    for finding in &mut findings {
        if let Some(fix) = &mut finding.fix {
            *fix = complete_fix(fix, finding.outcome, AdvisedFarm::Configured, &|_| None);
        }
    }
    findings.extend(check_programs());
    // Its pipelines may use other bases.
    findings.push(check_archive(&config.bake, PreflightOutcome::Limited).await);
    findings.push(super::boot::of_worker(config, &findings));
    findings.extend(super::mirrors::of_worker(config));
    findings.push(check_directory("worker folder", data, 0));
    findings.extend(service_ids(data));
    let tls = config.tls.as_ref().map(|tls| tls.dir.as_std_path());
    findings.extend(tls.map(check_certificate));
    findings.extend(
        config
            .store_dir
            .iter()
            .map(|store| shared_store(store.as_std_path(), None)),
    );
    let members = config.member_addresses().all();
    let members: Vec<String> = members.iter().map(ToString::to_string).collect();
    findings.extend(connectivity::check_connectivity(&members, tls).await);
    Ok(findings)
}

/// Checks what would make every scheduled backup fail.
fn check_backup_config(config: &BackupConfig, has_folder: bool) -> Vec<PreflightFinding> {
    let name = "backup";
    let failed =
        |detail: String, fix: &str| new_finding(name, PreflightOutcome::Failed, detail, Some(fix));
    let (dir, dir_display) = (&config.dir, config.dir.display());
    let mut findings = vec![match dir.parent().filter(|parent| !parent.exists()) {
        Some(parent) => failed(
            format!(
                "cannot create {dir_display} because {} does not exist",
                parent.display()
            ),
            "mount the backup volume, or correct `backup.dir`",
        ),
        None => check_directory(name, dir, 0),
    }];
    if config.state_only && has_folder {
        findings.push(failed(
            "`backup.state_only` requires a storage account, but this member's store is a directory"
                .to_owned(),
            "remove `state_only`, or migrate the store first",
        ));
    }
    findings
}

/// The path itself, or the nearest parent that exists.
fn nearest_existing_path(path: &Path) -> &Path {
    path.ancestors()
        .find(|path| path.exists())
        .unwrap_or_else(|| Path::new("."))
}

/// Accesses files as the service will. Root may write where the service cannot, and on NFS it may
/// have fewer rights. Also returns the name of the user.
fn as_service<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> (String, io::Result<T>) {
    match ServiceUser::of_root() {
        Some(user) => (format!("user {SERVICE_USER}"), user.run(work)),
        None => ("the current user".to_owned(), work()),
    }
}

/// Checks write access and free space, without creating a missing folder.
fn check_directory(name: &str, path: &Path, reserve: u64) -> PreflightFinding {
    let (user, space) = as_service(|| {
        let nearest = nearest_existing_path(path);
        tempfile::tempfile_in(nearest)?;
        Ok(rustix::fs::statvfs(nearest)?)
    });
    let path_display = path.display();
    match space.map(|space| space.f_bavail.saturating_mul(space.f_frsize)) {
        Ok(free) if free > reserve => {
            let detail = format!(
                "{user} can write to {path_display}, {} MiB free",
                free >> 20
            );
            new_finding(name, PreflightOutcome::Passed, detail, None)
        }
        Ok(free) => {
            let detail = format!(
                "{path_display} has {} MiB free, less than `disk_reserve`",
                free >> 20
            );
            new_finding(
                name,
                PreflightOutcome::Failed,
                detail,
                Some("free up space, or enlarge the disk"),
            )
        }
        Err(err) => {
            let fix = "mount the directory, or make the service user its owner";
            new_finding(
                name,
                PreflightOutcome::Failed,
                format!("{user} cannot write to {path_display}: {err}"),
                Some(fix),
            )
        }
    }
}

/// Looks for the marker file that every member keeps in the store, other than the host's own.
fn shared_store(store: &Path, own: Option<&str>) -> PreflightFinding {
    let (name, path_display) = ("shared store", store.display());
    let (_, has_marker) = as_service(|| {
        let mut markers = fs::read_dir(store.join("members"))?.flatten();
        Ok(markers.any(|marker| marker.file_name().to_str() != own))
    });
    if has_marker.unwrap_or(false) {
        return new_finding(
            name,
            PreflightOutcome::Passed,
            format!("members write to {path_display}"),
            None,
        );
    }
    let detail =
        format!("no member running this version on another host has written to {path_display}");
    new_finding(
        name,
        PreflightOutcome::Failed,
        detail,
        Some("mount the members' shared directory at `store_dir`"),
    )
}

/// Root needs no subordinate ids, so when run as root this checks the owner of the data directory.
fn service_ids(data: &Path) -> Option<PreflightFinding> {
    let owner = fs::metadata(nearest_existing_path(data)).ok()?.uid();
    if owner == 0 || !rustix::process::geteuid().is_root() {
        return None;
    }
    let id = owner.to_string();
    let user = Command::new("id").args(["-nu", &id]).output().ok()?.stdout;
    let user = String::from_utf8_lossy(&user).trim().to_owned();
    let is_range = |line: &str| match line.trim().split(':').collect::<Vec<_>>()[..] {
        [who, _, count] if who == user || who == id => {
            count.parse().is_ok_and(|count: u64| count >= IDS_NEEDED)
        }
        _ => false,
    };
    let mut lacking = vec!["/etc/subuid", "/etc/subgid"];
    lacking.retain(|file| {
        !fs::read_to_string(file)
            .unwrap_or_default()
            .lines()
            .any(is_range)
    });
    // Scripts select a check by its name in `-o json` and `-o name`.
    let name = "id ranges";
    if lacking.is_empty() {
        return Some(new_finding(
            name,
            PreflightOutcome::Passed,
            format!("allocated to user {user}"),
            None,
        ));
    }
    let detail = format!(
        "user {user} does not have {IDS_NEEDED} IDs in {}",
        lacking.join(" and ")
    );
    let fix =
        format!("add the line {user}:FIRST:{IDS_NEEDED}, with a range that no other line uses");
    Some(new_finding(
        name,
        PreflightOutcome::Failed,
        detail,
        Some(&fix),
    ))
}

fn check_readable(name: &str, path: &Path) -> PreflightFinding {
    let path_display = path.display();
    match fs::read(path) {
        Ok(_) => new_finding(
            name,
            PreflightOutcome::Passed,
            path_display.to_string(),
            None,
        ),
        Err(err) => {
            let fix = "copy the directory created by `oast operator pki issue member` to this host";
            new_finding(
                name,
                PreflightOutcome::Failed,
                format!("read {path_display}: {err}"),
                Some(fix),
            )
        }
    }
}

fn check_certificate(dir: &Path) -> PreflightFinding {
    let name = "certificate";
    let path = dir.join(IDENTITY_FILE);
    let bundle = match PemBundle::read(&path) {
        Ok(bundle) => bundle,
        Err(err) => {
            let fix = "on a member, copy the directory created by `oast operator pki issue \
                member`; on a worker, run `oast worker join`";
            return new_finding(name, PreflightOutcome::Failed, err.to_string(), Some(fix));
        }
    };
    let now = SystemClock.wall();
    match bundle.chain.first() {
        Some(own) if now > own.not_after() => {
            let fix = "check the clock; then issue a new certificate, or rejoin the farm";
            new_finding(
                name,
                PreflightOutcome::Failed,
                format!("{} has expired", path.display()),
                Some(fix),
            )
        }
        Some(own) if now < own.not_before() => {
            let detail = format!("{} is not valid yet", path.display());
            let fix = format!(
                "{}. If the clock is correct, start the member to renew its certificate; on a \
                 worker, delete the file and rejoin the farm",
                connectivity::CLOCK_FIX
            );
            new_finding(name, PreflightOutcome::Failed, detail, Some(&fix))
        }
        Some(own) => new_finding(
            name,
            PreflightOutcome::Passed,
            own.subject_name().to_owned(),
            None,
        ),
        None => new_finding(
            name,
            PreflightOutcome::Failed,
            format!("{} contains no certificate", path.display()),
            Some("issue a new certificate, or rejoin the farm"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_schedule_that_cannot_work_fails() {
        let failures = |dir: &Path, state_only: bool, has_folder: bool| {
            let table = format!("dir = {dir:?}\nstate_only = {state_only}");
            let findings =
                check_backup_config(&toml::from_str(&table).expect("a table"), has_folder);
            let failed = findings
                .into_iter()
                .filter(|one| one.outcome == PreflightOutcome::Failed);
            failed.map(|one| one.call).collect::<String>()
        };
        let new = std::env::temp_dir().join("oast-doctor-absent");
        assert_eq!(failures(&new, false, true), "");
        assert_eq!(failures(&new, true, false), "");
        assert!(failures(&new, true, true).contains("`backup.state_only`"));
        assert!(failures(&new.join("backup"), false, true).contains("absent does not exist"));
    }
}

//! Quickstart on a host without a systemd for the user, and under sudo.

use anyhow::{Context, Result, ensure};

use super::ReadmeText;
use super::host::{BRIEF_START, CLEAN, UserHost, advised_command, expect_texts};

const START: &str = "target/debug/oast quickstart --no-demo";

pub(super) fn without_a_session_the_advised_command_works(
    host: &UserHost,
    readme: &ReadmeText,
) -> Result<()> {
    host.as_root("systemctl mask --now user@1500.service")?;
    let output = host.start_farm(START)?;
    expect_texts(
        &output,
        &["images with `app` cannot run", "fix: sudo", "Web UI"],
    )?;
    let warning = "warning: fleet `app-staging`: an image with `app` requires its own systemd";
    let watched = readme.push_page(host, "refused", "! oast watch --exit-status")?;
    expect_texts(&watched, &[warning, "HEAD -> main", warning, "failed"])?;
    // A push does not wait for a worker that is slow.
    host.wait_for(&format!(
        "{}git commit -q --allow-empty -m Again; {} 2>&1 | grep 'remote: {warning}'",
        readme.terminal,
        readme
            .deploy
            .lines()
            .find(|line| line.starts_with("git push"))
            .context("no push")?,
    ))?;
    readme.in_repository(host, "! oast watch --exit-status")?;
    host.stop_farm()?;

    let output = host.with_sudo(|| host.start_farm(advised_command(&output)))?;
    ensure!(
        !output.contains("warning") && !output.contains("as root"),
        "{output}"
    );
    expect_texts(&output, &["continues with its earlier data"])?;
    // The obstacle is gone, but the last rollout stays failed until another one succeeds.
    let show = "target/debug/oast fleet show app-staging";
    let fleet = host.wait_for(&format!("{show} | grep '^Healthy *1/1' && {show}"))?;
    let retry = fleet.lines().find_map(|line| line.strip_prefix("Retry "));
    let retry = retry.with_context(|| fleet.clone())?;
    let rollout = retry.rsplit(' ').next().unwrap_or_default();
    let warnings = readme.in_repository(host, "oast status | grep warning")?;
    ensure!(
        warnings == format!("warning: fleet `app-staging`: {rollout} failed\n"),
        "{warnings}"
    );
    readme.in_repository(host, retry)?;
    readme.deploy_page(host, "sudo")?;
    let doctor = readme.in_repository(host, "oast doctor")?;
    ensure!(!doctor.contains("sudo"), "{doctor}");
    host.stop_farm()?;
    let of_root = host.as_root("find ~ana -uid 0")?;
    ensure!(of_root.is_empty(), "{of_root}");
    host.start_farm(START)?;
    host.wait_for("target/debug/oast fleet show app-staging | grep '^Warning .*requires its own'")?;
    let status = readme.in_repository(host, "oast status")?;
    expect_texts(
        &status,
        &["down", "0/1", "0 of 1 instances in service", warning],
    )?;
    ensure!(!status.contains("Nothing is waiting"), "{status}");
    let doctor = host.as_user("target/debug/oast doctor")?;
    expect_texts(&doctor, &["fix: restart quickstart with"])?;
    host.as_user("target/debug/oast team rename demo shop --yes")?;
    host.as_user("target/debug/oast operator token revoke admin --yes")?;
    host.stop_farm()?;
    host.as_user(BRIEF_START)?;
    let doctor = host.as_user("target/debug/oast doctor")?;
    let command = [
        "http_proxy=",
        "quickstart --data-dir .oast/quickstart --no-demo",
    ];
    expect_texts(advised_command(&doctor), &command)?;
    host.start_over()?;
    host.as_user(&format!("{BRIEF_START} --port-base 9443"))?;
    let doctor = host.as_user("target/debug/oast doctor")?;
    expect_texts(advised_command(&doctor), &["--port-base 9443"])?;
    host.start_over()
}

pub(super) fn a_farm_of_root_is_usable_and_never_half_removed(
    host: &UserHost,
    readme: &ReadmeText,
) -> Result<()> {
    // Without subordinate IDs, only root can run a farm.
    host.as_root("rmdir ~ana/clone/.oast; mv /etc/subuid /root")?;
    let output = host.with_sudo(|| host.start_farm(&format!("sudo {START}")))?;
    expect_texts(&output, &["Continuing as root", "subordinate IDs"])?;
    readme.in_repository(host, "oast status; OAST_TOKEN=$TOKEN oast whoami")?;
    host.as_root("mv /root/subuid /etc")?;
    let doctor = host.as_user("target/debug/oast doctor")?;
    expect_texts(&doctor, &["belongs to root", "workers were not checked"])?;
    host.stop_farm()?;
    let output = host.with_sudo(|| host.as_user(&format!("sudo {BRIEF_START}")))?;
    expect_texts(&output, &["Continuing as root", "belongs to root"])?;

    let list_files = || host.as_root("find ~ana/clone/.oast | sort");
    let before = list_files()?;
    for command in [BRIEF_START, "target/debug/oast doctor"] {
        host.fails(command, &["belongs to root"])?;
    }
    let output = host.fails(CLEAN, &["belongs to root"])?;
    ensure!(
        list_files()? == before,
        "a refused command changed the farm"
    );
    let output = host.with_sudo(|| host.as_user(advised_command(&output)))?;
    expect_texts(&output, &["Removed its context"])?;
    host.as_user(BRIEF_START)?;
    host.start_over()
}

//! Hosts on which Oast is installed, but which belong to no farm yet.

use anyhow::{Result, ensure};
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_tests::hosts::Hosts;

use super::fails;

const EXAMPLES: &str = "/usr/share/oast/examples/config";

/// For both roles, `oast doctor` misses only the files of a farm, and has a fix for each.
pub(super) fn doctor_names_each_fix(hosts: &Hosts, host: &str) -> Result<()> {
    for (role, expected) in [
        (
            "coordinator",
            &[
                "members' secret",
                "encryption key",
                "certificate",
                "authority",
            ][..],
        ),
        ("worker", &["certificate", "authority"]),
    ] {
        let doctor = format!("! oast doctor --config {EXAMPLES}/{role}.toml -o json");
        let findings: Vec<PreflightFinding> = serde_json::from_str(&hosts.on(host, &doctor)?)?;
        let failed = findings
            .iter()
            .filter(|finding| finding.outcome == PreflightOutcome::Failed);
        let failed: Vec<_> = failed.map(|one| (&*one.name, one.fix.is_some())).collect();
        let expected: Vec<_> = expected.iter().map(|name| (*name, true)).collect();
        ensure!(failed == expected, "{role}: {findings:#?}");
    }
    Ok(())
}

/// The package installs although root cannot change the share, as with NFS's `root_squash`. If only
/// root can write to it, `oast doctor` fails.
pub(super) fn an_unwritable_share_is_reported(hosts: &Hosts, host: &str) -> Result<()> {
    let share = "/var/lib/oast/shared";
    let configure = format!(
        "mount -t tmpfs -o ro,mode=755 none {share}
        /var/lib/dpkg/info/oast.postinst configure
        mount -o remount,rw {share}"
    );
    let output = hosts.on(host, &configure)?;
    ensure!(output.contains("make user id 900 its owner"), "{output}");
    fails(
        hosts,
        host,
        &format!("oast doctor --config {EXAMPLES}/coordinator.toml"),
        &[&format!("user oast cannot write to {share}/store")],
    )?;
    hosts.on(host, &format!("umount {share}")).map(drop)
}

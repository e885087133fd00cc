//! Mistakes that operators make while they add a worker to an installed farm.

use anyhow::Result;
use oast_tests::hosts::Hosts;

use super::fails;

const DOCTOR: &str = "oast doctor --config /etc/oast/worker.toml";

pub(super) fn each_has_a_message(hosts: &Hosts) -> Result<()> {
    let fails = |script: &str, expected: &[&str]| fails(hosts, "w1", script, expected);
    let join_command = |flags: &str| -> Result<String> {
        let create = format!("oast operator worker-token create --name w2 --command {flags}");
        let command = hosts.on("op", &create)?;
        Ok(format!(
            "{} --config /tmp/w2.toml --data-dir /var/lib/oast/w2",
            command.trim()
        ))
    };
    let (join, short_lived) = (join_command("")?, join_command("--ttl 1s")?);

    fails(&join.replace(":7444", ":7443"), &["tls.listen", "7444"])?;
    hosts.on(
        "w1",
        "sed s/:7444/:7443/g /etc/oast/worker.toml > /tmp/port.toml",
    )?;
    fails(
        "oast doctor --config /tmp/port.toml",
        &["m1.example:7443", "internal port"],
    )?;

    hosts.on("w1", "mv /usr/bin/gpgv /etc/subgid /root")?;
    fails(&join, &["apt install gpgv"])?;
    fails(
        DOCTOR,
        &["apt install gpgv", "/etc/subgid", "oast:FIRST:65536"],
    )?;
    hosts.on("w1", "mv /root/gpgv /usr/bin; mv /root/subgid /etc")?;

    // A day ago, the members' certificates were not valid yet.
    let faketime = "DONT_FAKE_MONOTONIC=1 faketime -f";
    fails(
        &join.replace("| oast", &format!("| {faketime} -1d oast")),
        &["correct the clock"],
    )?;
    fails(
        &format!("{faketime} +10m {DOCTOR}"),
        &["differs by", "set-ntp"],
    )?;

    let other_farm = "oast operator pki init --name other --dir /tmp/other
        cp /var/lib/oast/worker/tls/identity.pem /tmp/other
        sed s,/var/lib/oast/worker/tls,/tmp/other, /etc/oast/worker.toml > /tmp/other.toml";
    hosts.on("w1", other_farm)?;
    fails(
        "oast doctor --config /tmp/other.toml",
        &["belong to the same farm"],
    )?;

    fails(
        &format!("sleep 1; {short_lived}"),
        &["was valid until", "worker-token create"],
    )?;
    // None of the failures has used up the token.
    hosts.on("w1", &join)?;
    fails(&join.replace("/w2", "/again"), &["was used by worker `w2`"])?;

    let unshared = r#"sed -i '1i store_dir = "/var/lib/oast/local"' /tmp/w2.toml
        systemd-run --unit w2 --uid oast oast worker --config /tmp/w2.toml"#;
    hosts.on("w1", unshared)?;
    hosts.eventually(
        "w1",
        "journalctl -u w2 | grep '/var/lib/oast/local is not shared'",
    )?;
    hosts.on("op", "test \"$(oast worker list -o name)\" = w1")?;
    hosts.on("w1", "systemctl stop w2")?;
    fails(
        "oast doctor --config /tmp/w2.toml",
        &["shared directory at `store_dir`"],
    )
}

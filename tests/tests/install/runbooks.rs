//! Executes the commands of the certificate and restore runbooks on the install page's farm.

use std::fs;

use anyhow::{Context, Result, anyhow, ensure};
use oast_tests::hosts::Hosts;
use oast_tests::need;

const CERTIFICATES: &str = "docs/runbooks/certificate-ends.md";
const RESTORE: &str = "docs/runbooks/restore-snapshot.md";

/// A page's shell blocks, as scripts for the operator's home directory. A block that is added to
/// the page fails the test until it is executed too.
fn scripts<const N: usize>(page: &str) -> Result<[String; N]> {
    let text = fs::read_to_string(need::workspace().join(page))?;
    let blocks = text.split("```sh\n").skip(1);
    let blocks = blocks.filter_map(|rest| rest.split("```").next());
    let scripts: Vec<String> = blocks.map(|block| format!("cd /root\n{block}")).collect();
    <[String; N]>::try_from(scripts).map_err(|all| anyhow!("{page} has {} blocks", all.len()))
}

/// Waits until a member presents the certificate that is in its directory.
fn await_reload(hosts: &Hosts, member: &str) -> Result<()> {
    let script = format!(
        "serial() {{ openssl x509 -noout -serial; }}
        stored=$(ssh {member}.example cat /etc/oast/member/identity.pem | serial)
        openssl s_client -connect {member}.example:7443 < /dev/null > /tmp/served || true
        test \"$(serial < /tmp/served)\" = \"$stored\""
    );
    hosts.eventually("op", &script).map(drop)
}

/// Renews an issuer, rotates the root and joins the worker again. Needs the members m1 to m3.
pub(super) fn renew_certificates(hosts: &Hosts) -> Result<()> {
    let [extend, renew, trust_both, reissue, remove_old, rejoin] = scripts::<6>(CERTIFICATES)?;
    let settings = "cd /etc/oast/member; sha256sum coordinator.toml peer.token";
    hosts.on(
        "m1",
        "echo '# an edit' >> /etc/oast/member/coordinator.toml",
    )?;
    let before = hosts.on("m1", settings)?;

    let extended = hosts.on("op", &extend).context("renew the issuers")?;
    ensure!(extended.contains("m3.example"), "{extended}");
    let output = hosts.on("op", &renew).context("renew an issuer")?;
    let copy = renew.lines().find(|line| line.starts_with("scp "));
    let copy = copy.context("the runbook copies the files")?;
    ensure!(
        output.contains(copy),
        "the CLI prints another command: {output}"
    );
    let is_installed = "cd /root/renewed; test ! -e coordinator.toml
        ssh m1.example cat /etc/oast/member/issuer.pem | cmp - issuer.pem";
    hosts.on("op", is_installed)?;
    await_reload(hosts, "m1")?;

    hosts.on("op", &trust_both).context("trust both roots")?;
    hosts.on("op", &reissue).context("reissue the members")?;
    hosts.on("op", &remove_old).context("remove the old root")?;
    for member in ["m1", "m2", "m3"] {
        await_reload(hosts, member)?;
        let url = format!("https://{member}.example:7443/healthz");
        hosts.on(
            "op",
            &format!("curl -fsS --cacert /root/pki-new/ca.pem {url}"),
        )?;
    }
    // A member may take a few more seconds to drop the old root, whose pin it would print.
    hosts.eventually("op", &rejoin).context("join again")?;
    ensure!(hosts.on("m1", settings)? == before, "the settings changed");
    hosts.on("op", "cd /root/app; oast run").map(drop)
}

/// Restores the farm after m5 has replaced m2. The host m4 stands for one that is lost.
pub(super) fn restore_backup(hosts: &Hosts) -> Result<()> {
    let for_this_farm = |script: String| {
        let script = script.replace("2=m2", "5=m5").replace("m2", "m5");
        script.replace("--member 2", "--member 5")
    };
    let [stop, restore, check, start, decide] = scripts::<5>(RESTORE)?.map(for_this_farm);
    let backup = "cd /root; oast operator token create before-backup
        oast operator snapshot save farm.oast
        oast operator token create after-backup";
    hosts.on("op", backup)?;
    hosts.on("m4", "systemctl stop oast-coordinator")?;

    hosts.on("op", &stop).context("stop the farm")?;
    hosts.on("op", &restore).context("restore the members")?;
    hosts.eventually("op", &check).context("check the farm")?;
    hosts.on("op", &start).context("start the workers")?;
    // This farm's local cloud is stopped.
    let decide = decide.replace("--yes", "--allow-missing --yes");
    hosts.eventually("op", &decide).context("decide")?;

    for member in ["m1", "m3", "m5"] {
        let foreign = hosts.on(member, "find /var/lib/oast/coordinator ! -user oast")?;
        ensure!(foreign.is_empty(), "{member}: {foreign}");
        let url = format!("https://{member}.example:7443/readyz");
        hosts.eventually("op", &format!("curl -fsS --cacert /root/pki/ca.pem {url}"))?;
    }
    let tokens = hosts.on("op", "oast operator token list -o name")?;
    let is_of_backup = tokens.contains("before-backup") && !tokens.contains("after-backup");
    ensure!(is_of_backup, "{tokens}");
    hosts
        .on("op", "oast image show app; cd /root/app; oast run")
        .map(drop)
}

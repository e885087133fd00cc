//! Executes every command of the install page, and checks the farm after each section.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use oast_tests::hosts::Hosts;
use oast_tests::need;
use oast_tests::small::{self, Small};

use super::{InstallMedia, fresh, mistakes, runbooks};

const PAGE: &str = "docs/operations/install.md";
const BOOTSTRAP: &str = "Start the members";
const JOIN: &str = "Join a worker";
const BAKE: &str = "Bake an image";

/// The shell commands under each heading of a page.
pub(crate) fn sections(page: &str) -> Vec<(String, Vec<String>)> {
    let mut sections: Vec<(String, Vec<String>)> = Vec::new();
    let mut typed = false;
    for line in page.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            sections.push((title.to_owned(), Vec::new()));
        } else if line.starts_with("```") {
            typed = line == "```sh";
        } else if typed && let Some((_, lines)) = sections.last_mut() {
            lines.push(line.to_owned());
        }
    }
    sections
}

#[tokio::test(flavor = "multi_thread")]
async fn a_farm_is_installed_by_typing_what_the_page_says() -> Result<()> {
    let test = "a_farm_is_installed_by_typing_what_the_page_says";
    let Some(media) = InstallMedia::provide(test).await? else {
        return Ok(());
    };
    let hosts = media.boot(&["m1", "m2", "m3", "m4", "m5", "s1"], &["w1", "w2"])?;
    give_tarball(&hosts, &media.package)?;
    hosts.connect_archive(&["w1"]).await?;
    hosts.write("op", "/tmp/cwd", "/root")?;
    let mut sections = sections(&fs::read_to_string(need::workspace().join(PAGE))?);
    sections.retain(|(_, lines)| !lines.is_empty());
    ensure!(sections.len() == 11, "{sections:?}");
    let (mut to_farm, mut to_image) = (Duration::ZERO, Duration::ZERO);
    for (title, lines) in sections {
        let began = Instant::now();
        for line in &lines {
            let script = format!("cd \"$(cat /tmp/cwd)\"\n{line}\npwd > /tmp/cwd");
            let result = match line.contains("raft promote") {
                // The page says to repeat it until the new member has caught up.
                true => hosts.eventually("op", &script),
                false => hosts.on("op", &script),
            };
            result.with_context(|| format!("{PAGE}, {title}: {line}"))?;
        }
        let elapsed = began.elapsed();
        println!("{title}: {} commands, {elapsed:.1?}", lines.len());
        if title == BOOTSTRAP {
            to_farm = elapsed;
        }
        if [BOOTSTRAP, JOIN, BAKE].contains(&title.as_str()) {
            to_image += elapsed;
        }
        ensure!(
            title != BOOTSTRAP || lines.len() <= 12,
            "bootstrap needs too many commands"
        );
        verify(&hosts, &title).with_context(|| format!("after {PAGE}, {title}"))?;
    }
    println!(
        "From installed hosts: a farm answers after {to_farm:.1?}, first image after {to_image:.1?}"
    );
    Ok(())
}

/// Copies the tarball beside the package to the operator's host, once its checksum has matched.
fn give_tarball(hosts: &Hosts, package: &Path) -> Result<()> {
    let folder = package.parent().context("a folder")?;
    let mut check = Command::new("sha256sum");
    let output = check
        .args(["-c", "SHA256SUMS"])
        .current_dir(folder)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    let checked = String::from_utf8(output.stdout)?;
    let mut names = checked.lines().filter_map(|line| line.strip_suffix(": OK"));
    let tarball = names.find(|name| name.ends_with(".tar.gz"));
    hosts.give(
        "op",
        &folder.join(tarball.context("no tarball has a checksum")?),
    )
}

fn verify(hosts: &Hosts, section: &str) -> Result<String> {
    let voters = "oast operator raft list-peers | grep voter";
    let worker_ready = "curl -sS --fail-with-body http://w1.example:9100/readyz";
    match section {
        "Install the package" => {
            fresh::doctor_names_each_fix(hosts, "w1")?;
            fresh::an_unwritable_share_is_reported(hosts, "w1")?;
            hosts.on("w1", "grep ^oast: /etc/subuid; grep ^oast: /etc/subgid")
        }
        BOOTSTRAP => {
            hosts.eventually("op", &format!("test $({voters} | wc -l) = 3"))?;
            hosts.eventually("m1", "oast doctor --config /etc/oast/member/coordinator.toml")?;
            let token = hosts.on("m2", "oast operator token recover 2> /dev/null")?;
            hosts.on("op", &format!("OAST_TOKEN={} oast operator token list", token.trim()))
        }
        JOIN => {
            let doctor = "oast doctor --config /etc/oast/worker.toml | tee /dev/stderr | grep 'ok *clock'";
            hosts.on("w1", &format!("{doctor}; runuser -u oast -- {doctor}"))
        }
        BAKE => {
            let log = hosts.on("m1", "journalctl -u oast-coordinator --no-pager")?;
            ensure!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");
            company_authority_is_trusted(hosts)?;
            mistakes::each_has_a_message(hosts)?;
            runbooks::renew_certificates(hosts)?;
            units_read_the_proxy_file_and_follow_the_mount(hosts)?;
            // From here on, the worker is configured with only the member that will be replaced.
            let edit = r#"s/^coordinators.*/coordinators = ["m2.example:7444"]/"#;
            hosts.on("w1", &format!("sed -i '{edit}' /etc/oast/worker.toml"))?;
            hosts.on("op", "oast image show app")
        }
        "Run fleets on the local cloud" => {
            let page = "curl -fsS http://s1.example:8081/ | grep 'Hello from staging'";
            hosts.eventually("op", page)?;
            // Its instances come back with their settings, although no worker delivers them.
            hosts.on("s1", "systemctl stop oast-worker; systemctl restart oast-local-cloud")?;
            hosts.eventually("op", page)?;
            hosts.on("s1", "systemctl stop oast-local-cloud")
        }
        "Monitor with Prometheus" => {
            let query = "promtool query instant http://localhost:9090 'sum(up)'";
            hosts.eventually("op", &format!("{query} | grep '=> 4 '"))
        }
        "Add a member" => {
            hosts.eventually("w1", "grep m4.example /var/lib/oast/worker/members.json")?;
            hosts.on("m2", "systemctl stop oast-coordinator")?;
            hosts.eventually("op", &format!("test $({voters} | wc -l) = 4"))
        }
        "Replace a member" => hosts.eventually("op", &format!("{voters} | grep m5.example; ! {voters} | grep m2.example")),
        "Upgrade" => {
            hosts.eventually("op", worker_ready)?;
            // The worker also has to reach the store through the remaining members.
            let output = hosts.on("op", "cd /root/app; oast run")?;
            runbooks::restore_backup(hosts)?;
            worker_metrics_can_need_a_token(hosts)?;
            Ok(output)
        }
        "Remove" => hosts.on("w1", "test ! -e /usr/bin/oast -a -e /etc/oast/worker.toml; ! systemctl is-active oast-worker"),
        "Install from the tarball or image" => {
            fresh::doctor_names_each_fix(hosts, "w2")?;
            let files = "systemctl cat oast-coordinator oast-worker oast-local-cloud oast-ship
                cd /usr/share; ls man/man1/oast.1.gz bash-completion/completions/oast
                ls oast/prometheus/oast.alerts.yml oast/grafana/dashboards/oast-overview.json";
            hosts.on("w2", files)
        }
        _ => bail!("this section has commands, but no check"),
    }
}

/// The container's own mount has no unit file, so it is replaced by one that systemd can start.
fn units_read_the_proxy_file_and_follow_the_mount(hosts: &Hosts) -> Result<()> {
    let unit = "[Mount]\nWhat=/mnt/share\nWhere=/var/lib/oast/shared\nType=none\nOptions=bind\n";
    hosts.write("m3", "/etc/systemd/system/var-lib-oast-shared.mount", unit)?;
    let restart = "echo no_proxy=internal.example > /etc/oast/proxy.env
        mkdir /mnt/share
        mount --bind /var/lib/oast/shared /mnt/share
        systemctl daemon-reload
        systemctl stop var-lib-oast-shared.mount
        test \"$(systemctl show -P ActiveState oast-coordinator)\" = inactive
        systemctl start var-lib-oast-shared.mount";
    hosts.on("m3", restart)?;
    let environment = "/proc/$(systemctl show -P MainPID oast-coordinator)/environ";
    hosts.eventually(
        "m3",
        &format!("grep -qz no_proxy=internal.example {environment}"),
    )?;
    let ready = "curl -fsS --cacert /root/pki/ca.pem https://m3.example:7443/readyz";
    hosts.eventually("op", ready).map(drop)
}

fn worker_metrics_can_need_a_token(hosts: &Hosts) -> Result<()> {
    let protect = r#"sed -i '1i metrics = "token"' /etc/oast/worker.toml
        systemctl restart oast-worker"#;
    hosts.on("w1", protect)?;
    for (flags, expected) in [("scraper", 200), ("of-a-team --for-team demo", 401)] {
        let create = format!("oast operator token create {flags} 2> /dev/null");
        let header = format!("authorization: Bearer {}", hosts.on("op", &create)?.trim());
        let status = format!("curl -so /dev/null -w '%{{http_code}}' -H '{header}'");
        let check = format!("test $({status} http://w1.example:9100/metrics) = {expected}");
        hosts.eventually("op", &check)?;
    }
    Ok(())
}

/// A bake downloads a file from a server whose authority only the worker's trust store has.
fn company_authority_is_trusted(hosts: &Hosts) -> Result<()> {
    Small::make()?.lay_out(&hosts.path("op", "/root/intranet")?)?;
    let serve = "cd /root/intranet; echo 1 > version
        oast operator pki init --name company --dir /tmp/ca
        oast operator pki issue member web --host op.example --dir /tmp/ca
        scp /tmp/ca/ca.pem w1.example:/usr/local/share/ca-certificates/company.crt
        ssh w1.example update-ca-certificates
        pem=/tmp/ca/members/web/identity.pem
        systemd-run --same-dir openssl s_server -WWW -accept 443 -cert $pem -cert_chain $pem";
    hosts.on("op", serve)?;
    let url = "https://op.example/version";
    let sum = hosts.eventually("w1", &format!("curl -fsS {url} | sha256sum | cut -c -64"))?;
    let step = format!(
        "    - copy: {{ url: '{url}', sha256: {}, to: /srv/file }}\n",
        sum.trim()
    );
    let pipeline = small::pipeline("demo", "intranet", &step, "");
    hosts.write("op", "/root/intranet/oast.yaml", &pipeline)?;
    hosts
        .on("op", "cd /root/intranet; git init -q; git add .; oast run")
        .map(drop)
}

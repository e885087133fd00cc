//! Installs the distribution's Caddy, and makes it serve the farm and the fleets' domains.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use oast_client::command::farm::operator::install::Args;
use oast_client::output::print_note;
use oast_http::{HttpDialer, TrustStore};
use oast_local_cloud::caddy::CaddyConfig;
use oast_tls::CA_FILE;

use super::checks::refusal;
use super::system::{create_file, create_folder, replace_file, run, start_unit};
use super::{API, LOOPBACK, MEMBER_FOLDER};
use crate::service_user::{SERVICE_USER, ServiceUser};

const CADDYFILE: &str = "/etc/caddy/Caddyfile";
const SITES: &str = "/etc/caddy/oast.caddy";
const FARM_CA: &str = "/etc/caddy/oast-ca.pem";
/// Only Caddy and the service's user can enter it. Caddy's default is a port that any user can reach.
const ADMIN_FOLDER: &str = "/run/oast-caddy";
const TMPFILES: &str = "/etc/tmpfiles.d/oast-caddy.conf";
const DROP_IN: &str = "/etc/systemd/system/caddy.service.d/oast.conf";
const HANDSHAKE: Duration = Duration::from_secs(5);

/// Whether there is no Caddyfile but the package's example.
fn is_unconfigured() -> bool {
    if !Path::new(CADDYFILE).exists() {
        return true;
    }
    let recorded = run("dpkg-query", &["-W", "-f=${Conffiles}", "caddy"], "");
    let sum = run("md5sum", &[CADDYFILE], "").unwrap_or_default();
    let sum = sum.split(' ').next().filter(|sum| !sum.is_empty());
    recorded.is_ok_and(|list| sum.is_some_and(|sum| list.contains(&format!("{CADDYFILE} {sum}"))))
}

/// Refuses a Caddyfile that is in use, until its owner has imported the farm's sites.
pub(super) fn check_caddyfile(args: &Args) -> anyhow::Result<()> {
    if is_unconfigured() {
        return Ok(());
    }
    let text = fs::read_to_string(CADDYFILE).with_context(|| format!("cannot read {CADDYFILE}"))?;
    let imports = |line: &str| line.split_whitespace().take(2).eq(["import", SITES]);
    if !text.lines().any(imports) {
        let problem = format!("{CADDYFILE} has your own configuration");
        let fix = format!("add the line `import {SITES}` at its end, and run this command again");
        return Err(refusal(problem, fix));
    }
    match &args.acme_ca {
        Some(url) if !text.contains(url) => {
            let problem = format!("{CADDYFILE} exists, and does not name {url}");
            Err(refusal(
                problem,
                "set the ACME server there, or leave out --acme-ca",
            ))
        }
        _ => Ok(()),
    }
}

pub(super) fn install_package() -> anyhow::Result<()> {
    if run("caddy", &["version"], "").is_ok() {
        return Ok(());
    }
    print_note("Installing the package caddy.");
    let keep_caddyfile = "Dpkg::Options::=--force-confold";
    let install = || {
        let words = [
            "install",
            "-y",
            "--no-install-recommends",
            "-o",
            keep_caddyfile,
            "caddy",
        ];
        run("apt-get", &words, "")
    };
    let installed = install().or_else(|_| run("apt-get", &["update"], "").and_then(|_| install()));
    installed.map(drop).map_err(|err| {
        let fix = "install Caddy 2.6 or later with its unit `caddy`, and run this command again";
        refusal(format!("cannot install Caddy: {err:#}"), fix)
    })
}

pub(super) fn set_up(args: &Args, user: &ServiceUser) -> anyhow::Result<()> {
    let fleets = CaddyConfig::default().sites;
    let folder = fleets.parent().context("the sites have a folder")?;
    create_folder(folder.as_str(), 0o755, user)?;
    create_file(
        fleets.as_str(),
        "# The local cloud overwrites this file.\n",
        None,
    )?;
    create_file(
        FARM_CA,
        &fs::read_to_string(format!("{MEMBER_FOLDER}/{CA_FILE}"))?,
        None,
    )?;
    let sites = format!(
        "# The farm's pages, API and Git.\n{} {{\n\treverse_proxy {API} {{\n\t\tflush_interval -1\n\
         \t\ttransport http {{\n\t\t\ttls_trusted_ca_certs {FARM_CA}\n\t\t}}\n\t}}\n}}\n\n\
         # The fleets' domains.\nimport {fleets}\n",
        args.host
    );
    create_file(SITES, &sites, None)?;
    if is_unconfigured() {
        create_file(
            TMPFILES,
            &format!("d {ADMIN_FOLDER} 2750 caddy {SERVICE_USER} -\n"),
            None,
        )?;
        let unit = "[Service]\n# Lets the local cloud use the admin socket.\nUMask=0007\n\
            Restart=on-failure\nRestartSec=3\n";
        create_file(DROP_IN, unit, None)?;
        let issuer = args.acme_ca.iter();
        let issuer = issuer.map(|url| format!("\tcert_issuer acme {{\n\t\tdir {url}\n\t}}\n"));
        let text = format!(
            "{{\n\tadmin unix/{ADMIN_FOLDER}/admin.sock\n\tskip_install_trust\n{}}}\n\nimport {SITES}\n",
            String::from_iter(issuer)
        );
        replace_file(CADDYFILE, &text, None)?;
    }
    let needs_socket = fs::read_to_string(CADDYFILE)?.contains(ADMIN_FOLDER)
        && !Path::new(ADMIN_FOLDER).join("admin.sock").exists();
    if needs_socket {
        run("systemd-tmpfiles", &["--create", TMPFILES], "")?;
        run("systemctl", &["daemon-reload"], "")?;
        run("systemctl", &["restart", "caddy"], "")?;
    }
    start_unit("caddy")?;
    // Unlike `systemctl reload`, this leaves a Caddy alone that has the configuration already.
    run("caddy", &["reload", "--config", CADDYFILE], "").map(drop)
}

/// The name of the farm's site, if [`set_up`] has written one.
pub(super) fn installed_host() -> Option<String> {
    let sites = fs::read_to_string(SITES).ok()?;
    let first = sites.lines().find_map(|line| line.strip_suffix(" {"))?;
    first.split([' ', ',']).next().map(str::to_owned)
}

/// Fails unless Caddy has a certificate for the name that this host trusts.
pub(super) async fn check_certificate(host: &str) -> anyhow::Result<()> {
    let dialer = HttpDialer::new(TrustStore::default(), HANDSHAKE);
    let stream = dialer.connect(LOOPBACK, 443).await?;
    dialer.start_tls(stream, host).await?;
    Ok(())
}

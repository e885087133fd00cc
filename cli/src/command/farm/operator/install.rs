//! `oast operator install`: sets up a member, a worker, the local cloud and Caddy on this host.
//!
//! It runs the commands of the install page. All checks come before the first change. Each step is
//! skipped if its result exists, and a file appears only when it is complete, so a second run
//! finishes an interrupted one.

mod caddy;
mod checks;
mod system;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use oast_client::command::farm::operator::install::Args;
use oast_client::fail::CliError;
use oast_client::output::{OutputArgs, print_note};
use oast_daemon::clock::{Clock, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_tls::{CA_FILE, IDENTITY_FILE};
use serde_json::Value;

use crate::host::new_finding;
use crate::service_user::ServiceUser;
use system::{create_file, create_folder, oast, start_unit};

const PKI: &str = "/etc/oast/pki";
const MEMBER_FOLDER: &str = "/etc/oast/member";
const MEMBER_CONFIG: &str = "/etc/oast/member/coordinator.toml";
const WORKER_CONFIG: &str = "/etc/oast/worker.toml";
const WORKER_TLS: &str = "/var/lib/oast/worker/tls";
const CLOUD_CONFIG: &str = "/etc/oast/local-cloud.toml";
const CLOUD_TOKEN: &str = "/etc/oast/local-cloud.token";
const BACKUPS: &str = "/var/backups/oast";
/// The name of the farm, and so of root's context.
const FARM: &str = "oast";
const MEMBER: &str = "m1";
const WORKER: &str = "w1";
/// Behind NAT, the host may not reach itself by its name.
const LOOPBACK: &str = "127.0.0.1";
const API: &str = "https://127.0.0.1:7443";
const INTERNAL: &str = "127.0.0.1:7444";
/// HTTPS to other hosts.
const DEFAULT_PERMIT: &str = "0.0.0.0/0:443";
/// How long a unit, or the first certificate, may take.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(500);

/// Sets up what is missing, and prints a sign-in link.
pub async fn run(args: &Args, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let user = checks::check_host(args).await?;
    caddy::install_package()?;
    set_up_member(args, &user)?;
    print_note("The member runs.");
    create_first_team(args)?;
    caddy::set_up(args, &user)?;
    print_note("Caddy runs.");
    set_up_cloud(args, &user).await?;
    print_note("The local cloud runs.");
    set_up_worker().await?;
    print_note("The worker is connected.");

    let host = &args.host;
    let certificate = wait_until(async || caddy::check_certificate(host).await).await;
    let port = certificate.as_ref().map_or(":7443", |()| "");
    let name = format!("sign-in-{:06x}", random::number() & 0xff_ffff);
    let create = [
        "operator", "token", "create", &name, "--role", "admin", "--ttl", "12h",
    ];
    let token = as_administrator(&create, "")?;
    let link = format!("https://{host}{port}/sign-in#{}", token.trim());
    let json = serde_json::json!({ "url": format!("https://{host}"), "signIn": link });
    output.one(&link, &json, || {
        format!("Sign in within 12 hours: {link}\n")
    })?;
    print_note(format!(
        "Daily backups go to {BACKUPS}. Copy them and {PKI} to another machine; a restore needs both."
    ));
    if let Err(err) = certificate {
        let message = format!("the farm runs, but {host} has no valid certificate yet: {err:#}");
        let hint = "point the name at this host and open the ports 80 and 443, then run `systemctl \
            restart caddy` and this command again; `journalctl -u caddy` shows each attempt";
        return Err(CliError::failed(message).hint(hint).into());
    }
    print_note("Next, in a checkout of your application, run: oast init --domain NAME");
    Ok(ProcessExit::Ok)
}

/// What `oast doctor` says of the farm's own address, on a host that this command has set up.
pub async fn examine_address() -> Option<PreflightFinding> {
    let host = caddy::installed_host()?;
    Some(match caddy::check_certificate(&host).await {
        Ok(()) => new_finding(
            "address",
            PreflightOutcome::Passed,
            format!("https://{host}"),
            None,
        ),
        Err(err) => new_finding(
            "address",
            PreflightOutcome::Failed,
            format!("https://{host} does not answer with a valid certificate: {err:#}"),
            Some(
                "see `systemctl status caddy`; the name must point here, with the ports 80 and 443 open",
            ),
        ),
    })
}

fn public_url_line(host: &str) -> String {
    format!("public_url = \"https://{host}\"\n")
}

fn set_up_member(args: &Args, user: &ServiceUser) -> anyhow::Result<()> {
    if !Path::new(MEMBER_CONFIG).exists() {
        if !Path::new(PKI).exists() {
            system::create_whole_folder(PKI, |dir| {
                oast(
                    &["operator", "pki", "init", "--name", FARM, "--dir", dir],
                    "",
                )?;
                let hosts = ["--host", &args.host, "--host", LOOPBACK];
                let issue = ["operator", "pki", "issue", "member", MEMBER, "--dir", dir];
                oast(&[&issue[..], &hosts].concat(), "").map(drop)
            })?;
        }
        // The unit can write only to folders that exist when it starts.
        create_folder(BACKUPS, 0o700, user)?;
        system::create_whole_folder(MEMBER_FOLDER, |dir| {
            for entry in fs::read_dir(issued_member())? {
                let entry = entry?;
                fs::copy(entry.path(), Path::new(dir).join(entry.file_name()))?;
            }
            let config = Path::new(dir).join("coordinator.toml");
            let (url, issued) = (public_url_line(&args.host), fs::read_to_string(&config)?);
            let text =
                format!("{url}metrics = \"token\"\n{issued}\n[backup]\ndir = \"{BACKUPS}\"\n");
            Ok(fs::write(config, text)?)
        })?;
    }
    start_unit("oast-coordinator")
}

fn issued_member() -> String {
    format!("{PKI}/members/{MEMBER}")
}

/// Whether the CA's folder is here, and its farm has no administrator yet.
fn awaits_bootstrap() -> bool {
    let members = fs::read_to_string(format!("{PKI}/members.toml"));
    let members = members
        .ok()
        .and_then(|text| text.parse::<toml::Table>().ok());
    members.is_some_and(|members| members.get("begun") == Some(&toml::Value::Boolean(false)))
}

fn create_first_team(args: &Args) -> anyhow::Result<()> {
    let team = args.for_team.as_str();
    if awaits_bootstrap() {
        let init = [
            "operator",
            "init",
            "--dir",
            PKI,
            "--addr",
            API,
            "--for-team",
            team,
        ];
        oast(&init, "")?;
    }
    let teams = as_administrator(&["resource", "list", "team", "-o", "name"], "");
    let teams = teams.map_err(|err| {
        CliError::failed(format!("cannot use the context `{FARM}`: {err:#}")).hint(format!(
            "if it is lost, run: oast operator token recover | oast context set {FARM} --addr {API} \
             --ca {MEMBER_FOLDER}/{CA_FILE} --team {team}"
        ))
    })?;
    if teams.trim().is_empty() {
        let document = format!("apiVersion: oast/v1\nkind: Team\nname: {team}\nspec: {{}}\n");
        as_administrator(&["apply", "-f", "-", "--yes"], &document)?;
    }
    Ok(())
}

async fn set_up_cloud(args: &Args, user: &ServiceUser) -> anyhow::Result<()> {
    create_file(CLOUD_TOKEN, random::access_token().expose(), Some(user))?;
    let connect: Vec<&str> = args.permit.iter().map(String::as_str).collect();
    let is_local = |target: &str| target.starts_with("127.") || target.starts_with("localhost:");
    let remote = connect.iter().copied().filter(|target| !is_local(target));
    let outbound = toml::Value::from(Vec::from_iter(remote.chain([DEFAULT_PERMIT])));
    let text = format!(
        "data_dir = \"/var/lib/oast/local-cloud\"\nstore_dir = \"/var/lib/oast/shared/store\"\n\
         token_file = \"{CLOUD_TOKEN}\"\nboot = \"init\"\ninstance_disk = \"4GiB\"\n\n[permit]\n\
         # What any team's fleets may name in `local.connect`.\nconnect = {}\n\
         # What every instance may reach by itself.\noutbound = {outbound}\n\n[caddy]\n",
        toml::Value::from(connect)
    );
    create_file(CLOUD_CONFIG, &text, None)?;
    start_unit("oast-local-cloud")?;
    let is_up = async || checks::require_listener(7474, "oast-local-cloud");
    let started = wait_until(is_up).await;
    started.context("the local cloud did not start; see `journalctl -u oast-local-cloud`")
}

async fn set_up_worker() -> anyhow::Result<()> {
    let text = format!(
        "name = \"{WORKER}\"\ndata_dir = \"/var/lib/oast/worker\"\ncoordinators = [\"{INTERNAL}\"]\n\
         store_dir = \"/var/lib/oast/shared/store\"\n\
         local_cloud = {{ address = \"127.0.0.1:7474\", token_file = \"{CLOUD_TOKEN}\" }}\n\n\
         [tls]\ndir = \"{WORKER_TLS}\"\n"
    );
    create_file(WORKER_CONFIG, &text, None)?;
    let is_running = system::run("systemctl", &["is-active", "oast-worker"], "").is_ok();
    if !is_running {
        let (mut token, ca) = (String::new(), format!("{MEMBER_FOLDER}/{CA_FILE}"));
        if !Path::new(WORKER_TLS).join(IDENTITY_FILE).exists() {
            let create = ["operator", "worker-token", "create", "--name", WORKER];
            token = as_administrator(&[&create[..], &["-o", "name"]].concat(), "")?;
        }
        let roots = oast_tls::PemBundle::read(Path::new(&ca))?.chain;
        let pin = roots
            .first()
            .with_context(|| format!("{ca} is empty"))?
            .pin();
        // For a worker that has joined, this only gives its files to the service's user.
        let join = [
            "worker",
            "join",
            "--name",
            WORKER,
            "--coordinator",
            INTERNAL,
        ];
        oast(&[&join[..], &["--ca-hash", &pin]].concat(), &token)?;
    }
    start_unit("oast-worker")?;
    let is_connected = async || {
        let workers = as_administrator(&["worker", "list", "-o", "json"], "")?;
        let workers: Vec<Value> = serde_json::from_str(&workers)?;
        anyhow::ensure!(
            workers.iter().any(|one| one["name"] == WORKER),
            "it is not listed"
        );
        Ok(())
    };
    let connected = wait_until(is_connected).await;
    connected.context("the worker did not connect; see `journalctl -u oast-worker`")
}

fn as_administrator(words: &[&str], input: &str) -> anyhow::Result<String> {
    oast(&[words, &["--context", FARM]].concat(), input)
}

/// Repeats a check until it passes, or returns its last error.
async fn wait_until(check: impl AsyncFn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let end = SystemClock.monotonic() + PATIENCE;
    loop {
        match check().await {
            Err(_) if SystemClock.monotonic() < end => SystemClock.sleep(PAUSE).await,
            result => return result,
        }
    }
}

//! `oast operator token recover`: restores access after all tokens were lost.

use std::fs;
use std::path::Path;

use anyhow::Context;
use oast_client::client::FarmClient;
use oast_client::connection::TlsTrust;
use oast_client::output::{OutputArgs, print_note};
use oast_coordinator::config::CoordinatorConfig;
use oast_daemon::config::{COMMON_ENV, load, process_env};
use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_model::digest::Digest;
use oast_proto::v1;
use oast_tls::CA_FILE;

/// Creates a new administrator token, using a member's own files.
pub async fn recover_admin_token(
    config: &Path,
    name: Option<&str>,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let config: CoordinatorConfig = load(Some(config), &COMMON_ENV, &process_env)?;
    let secret = &config.peer_token_file;
    let secret =
        fs::read_to_string(secret).with_context(|| format!("cannot read {}", secret.display()))?;
    let token = random::access_token();
    let name = match name {
        Some(name) => name.to_owned(),
        None => format!("recovered-{:06x}", random::number() & 0xff_ffff),
    };
    let request = v1::RecoverAdminRequest {
        bootstrap: secret.trim().to_owned(),
        name: name.clone(),
        hash: Digest::of(token.expose().as_bytes()).to_string(),
    };
    // Connect to the member on this machine, regardless of its external name.
    let mut address = config.listen;
    if address.ip().is_unspecified() {
        address.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
    }
    let client = match &config.tls {
        Some(tls) => {
            let path = tls.dir.join(CA_FILE);
            let ca = fs::read_to_string(&path)
                .with_context(|| format!("cannot read {}", path.display()))?;
            let host = config.advertise.clone().or_else(|| {
                let own = config.peers.get(&config.member.to_string());
                own.cloned()
            });
            let host = host.and_then(|at| Some(at.rsplit_once(':')?.0.to_owned()));
            let host = host.unwrap_or_else(|| address.ip().to_string());
            let address = format!("https://{host}:{}", address.port());
            FarmClient::with_trust(&[address], None, &TlsTrust::trusting(&ca)?)?
        }
        None => FarmClient::with_trust(&[address.to_string()], None, &TlsTrust::default())?,
    };
    client
        .call(|member| {
            let request = request.clone();
            async move { member.operator().recover_admin(request).await }
        })
        .await?;
    let json = serde_json::json!({ "name": name, "token": token.expose() });
    output.one(token.expose(), &json, || format!("{}\n", token.expose()))?;
    print_note(
        "This is an administrator token. To save it: oast context set NAME --addr HOST:PORT",
    );
    Ok(ProcessExit::Ok)
}

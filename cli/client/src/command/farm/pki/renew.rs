//! `oast operator pki renew`: extends every member's issuer to the end of the CA.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use oast_daemon::clock::{Clock, SystemClock, with_timeout};
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use oast_tls::{Certificate, CertificateAuthority};
use serde::Serialize;
use tonic::Code;

use super::members::MembersArgs;
use crate::client::{FarmClient, failure_cause};
use crate::connection::TlsTrust;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{OutputArgs, format_table, strip_control_sequences};

const ANSWER: Duration = Duration::from_secs(10);
/// Where `oast operator install` keeps the CA.
const INSTALLED: &str = "/etc/oast/pki";

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct RenewedIssuer {
    member: String,
    valid_until: String,
}

/// Renews each member that answers, and fails if one did not.
pub(super) async fn run(
    dir: &Path,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let is_installed = dir == Path::new("pki") && !dir.exists() && Path::new(INSTALLED).exists();
    let dir = if is_installed {
        Path::new(INSTALLED)
    } else {
        dir
    };
    let root = super::read_authority(dir)?;
    let members = MembersArgs::read(dir)?;
    let listed = members.farm().map(|(_, addresses)| addresses);
    let Some(addresses) = connect.addresses().or(listed) else {
        let message = format!("{} has no list of members", dir.display());
        return Err(CliError::usage(message)
            .hint("name them all with --addr")
            .into());
    };
    let trust = TlsTrust::for_renewal(root.certificate());
    let (mut renewed, mut failures) = (Vec::new(), Vec::new());
    for member in addresses {
        match renew_member(&root, &member, &trust).await {
            Ok(issuer) => renewed.push(RenewedIssuer {
                member,
                valid_until: issuer.not_after().to_string(),
            }),
            Err(err) => failures.push(strip_control_sequences(&format!("{member}: {err:#}"))),
        }
    }
    let table = |all: &[RenewedIssuer]| {
        let rows = all
            .iter()
            .map(|one| [one.member.clone(), one.valid_until.clone()]);
        format_table(["MEMBER", "ISSUER VALID UNTIL"], rows)
    };
    output.list(&renewed, |one| &one.member, "No issuer was renewed.", table)?;
    if failures.is_empty() {
        return Ok(ProcessExit::Ok);
    }
    let message = format!(
        "some members were not renewed:\n  {}",
        failures.join("\n  ")
    );
    let hint = "repeat the command when they run; if one was replaced, name the others with --addr";
    Err(CliError::failed(message).hint(hint).into())
}

async fn renew_member(
    root: &CertificateAuthority,
    address: &str,
    trust: &TlsTrust,
) -> anyhow::Result<Certificate> {
    let client = FarmClient::with_trust(&[address.to_owned()], None, trust)?;
    let present = exchange(&client, Vec::new()).await?;
    let extended = root.extend(&present, SystemClock.wall())?;
    let installed = exchange(&client, extended.der().to_vec()).await?;
    if installed.not_after() < extended.not_after() {
        bail!("its issuer still ends at {}", installed.not_after());
    }
    Ok(installed)
}

/// Offers a certificate, and returns the one that the member's issuer has afterwards.
async fn exchange(client: &FarmClient, certificate: Vec<u8>) -> anyhow::Result<Certificate> {
    let mut operator = client.member().operator();
    let call = operator.renew_issuer(v1::RenewIssuerRequest {
        certificate: certificate.into(),
    });
    let answer = with_timeout(&SystemClock, ANSWER, call).await?;
    let answer = answer.map_err(|status| match status.code() {
        // An earlier version asks for a token before it finds that it lacks the call.
        Code::Unimplemented | Code::Unauthenticated => anyhow!("upgrade this member first"),
        _ => anyhow!(failure_cause(&status)),
    })?;
    let der = answer.into_inner().certificate.to_vec();
    Certificate::read(&der.into()).context("it sent an unusable certificate")
}

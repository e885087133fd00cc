//! Calls every method on a running member's internal port, with each kind of certificate.

use std::future::poll_fn;

use anyhow::{Result, bail, ensure};
use oast_daemon::clock::SystemClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_tests::farm::Farm;
use oast_tls::{CertificateRole, MemberDialer, PemBundle, TlsIdentity};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::body::Body;
use tonic::codegen::{Service as _, http};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Results without a token for: no certificate, a worker's, a member's.
/// `-` is unauthenticated, `d` is denied, `y` is admitted.
fn expected(service: &str, method: &str) -> Result<&'static str> {
    Ok(match (service, method) {
        // The request itself must carry a join token.
        ("oast.worker.v1.Certificates", "Join") => "yyy",
        // The request itself must carry a worker's certificate.
        ("oast.worker.v1.Certificates", "Resume") => "---",
        // Members sign their own renewals.
        ("oast.worker.v1.Certificates", "Renew") => "-y-",
        ("oast.worker.v1.Store", "Look" | "Note")
        | (
            "oast.worker.v1.Workers",
            "Session" | "FindLayers" | "ClaimLayer" | "ReserveCall" | "CheckMetricsToken" | "Shell",
        ) => "-y-",
        // Without a lease, the response is empty.
        ("oast.worker.v1.Workers", "GetLineage") => "-y-",
        // The empty request has no key.
        ("oast.worker.v1.Workers", "IssueTicket") => "-y-",
        // The empty request asks for no chunk, and so needs no lease.
        ("oast.worker.v1.Store", "LocateChunks") => "-y-",
        // Only workers serve it, so a member answers that it is not implemented.
        ("oast.worker.v1.NearbyCache", "ReadChunk") => "-dy",
        // The worker is idle, and these need a lease.
        ("oast.worker.v1.Store", "FindMissing" | "Fetch" | "FetchCommit" | "Put" | "AppendLog") => {
            "-d-"
        }
        // Members also have to present their shared secret.
        (
            "oast.peer.v1.Peer",
            "Deliver" | "FetchSnapshot" | "FetchHistory" | "Propose" | "ProposeMany" | "Join",
        )
        | ("oast.peer.v1.LogGrowth", "WatchLogGrowth") => "-d-",
        ("oast.v1.Operator", "InitFarm" | "RecoverAdmin") => "-dd",
        ("oast.v1.SignIn", "BeginSignIn" | "FinishSignIn")
        | ("oast.v1.Operator", "RenewIssuer") => "-dy",
        // Members forward these with the user's token. The coordinator's table covers the roles.
        _ if service.starts_with("oast.v1.") => "-d-",
        _ => bail!("{service}/{method} has no row"),
    })
}

/// Sends one empty message, which every request type accepts as its default.
async fn call(channel: &mut Channel, path: &str) -> Result<char> {
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new("\0".repeat(5)))?;
    poll_fn(|cx| channel.poll_ready(cx)).await?;
    let response = channel.call(request).await?;
    Ok(
        match Status::from_header_map(response.headers()).map(|status| status.code()) {
            Some(Code::Unauthenticated) => '-',
            Some(Code::PermissionDenied) => 'd',
            _ => 'y',
        },
    )
}

pub(super) async fn admits_only_the_listed_callers(farm: &Farm) -> Result<()> {
    let roots = PemBundle::read(&farm.folder().join("pki/ca.pem"))?.chain;
    let mut dialers = vec![MemberDialer::trusting(&roots, SystemClock::shared())?];
    for (role, folder) in [
        (CertificateRole::Worker, "tls/worker-1"),
        (CertificateRole::Member, "tls/member-2"),
    ] {
        dialers.push(MemberDialer::farm(TlsIdentity::open(
            oast_tls::IdentityOptions {
                folder: farm.folder().join(folder),
                farm: None,
                role,
                name: None,
                clock: SystemClock::shared(),
                metrics: MetricsRegistry::new(),
            },
        )?));
    }
    let endpoint = Endpoint::from_shared(format!("http://{}", farm.farm_ports()[0]))?;
    let mut rows: Vec<(String, &str)> = [
        "/",
        "/metrics",
        "/git/web.git/git-upload-pack",
        "/webhook/github/web",
    ]
    .map(|route| (route.to_owned(), "-dy"))
    .into();
    let files = FileDescriptorSet::decode(oast_proto::DESCRIPTORS)?.file;
    for file in files
        .iter()
        .filter(|file| file.package() != "oast.localcloud.v1")
    {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            for method in &service.method {
                rows.push((
                    format!("/{name}/{}", method.name()),
                    expected(&name, method.name())?,
                ));
            }
        }
    }
    let mut wrong = Vec::new();
    for (path, expected) in rows {
        let mut found = String::new();
        for dialer in &dialers {
            // A server closes a connection on which it had to reset too many streams.
            let mut channel = endpoint.connect_with_connector(dialer.connector()).await?;
            found.push(call(&mut channel, &path).await?);
        }
        if found != expected {
            wrong.push(format!("{path}: {found}, the table says {expected}"));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

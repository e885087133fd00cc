//! Peer authorization: which certificate roles may call which methods on the internal port.
//!
//! ```text
//! no certificate   joining and resuming only
//! worker           the worker protocol and certificate renewal
//! member           everything: peer messages, and user calls forwarded with their tokens
//! ```
//!
//! This check runs first and replaces no other. Users' tokens and roles are still checked as on the
//! API port.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use oast_ledger::state::Ledger;
use oast_model::principal::{AccessVerb, PrincipalKind};
use oast_model::time::Timestamp;
use oast_tls::{CertificateName, CertificateRole};
use tonic::{Code, Status};

use crate::ledger_client::LedgerClient;
use crate::{status, tokens};

/// The calls with which a worker gets a certificate when it has no valid one.
const WITHOUT_CERTIFICATE: [&str; 2] = [
    "/oast.worker.v1.Certificates/Join",
    "/oast.worker.v1.Certificates/Resume",
];
/// The services that workers call.
const WORKERS: [&str; 3] = [
    "/oast.worker.v1.Workers/",
    "/oast.worker.v1.Store/",
    "/oast.worker.v1.Certificates/",
];

/// Why a caller may not call this path; none if it may.
fn refusal_reason(path: &str, caller: Option<&CertificateName>) -> Option<(Code, String)> {
    let workers = WORKERS.iter().any(|service| path.starts_with(service));
    match caller {
        Some(name) if name.role() == CertificateRole::Member => None,
        Some(_) if workers => None,
        None if WITHOUT_CERTIFICATE.contains(&path) => None,
        Some(name) => Some((
            Code::PermissionDenied,
            format!(
                "{} may not call {path}: a worker's certificate is valid only for the worker protocol; clients must use the API port",
                name.short()
            ),
        )),
        None => Some((
            Code::Unauthenticated,
            "this is the internal port, where members and workers must present a certificate: to \
             join a new worker, run `oast worker --join TOKEN`; clients must use the API \
             port"
                .to_owned(),
        )),
    }
}

/// Passes a call on or rejects it.
pub async fn authorize_peer_call(request: Request, next: Next) -> Response {
    let caller = request.extensions().get::<CertificateName>();
    match refusal_reason(request.uri().path(), caller) {
        None => next.run(request).await,
        Some((code, message)) => {
            let reason = match code {
                Code::Unauthenticated => "NO_CERTIFICATE",
                _ => "WRONG_ROLE",
            };
            let status = status::with_reason(code, reason, message);
            status.into_http::<axum::body::Body>().into_response()
        }
    }
}

/// Identifies the calling worker by its client certificate or, without TLS, by the shared worker
/// token.
///
/// # Errors
/// The caller is not a worker.
pub fn identify_worker<T>(
    farm: &LedgerClient,
    request: &tonic::Request<T>,
) -> Result<Option<CertificateName>, Status> {
    let certificate_name = request.extensions().get::<CertificateName>();
    if let Some(worker) = certificate_name
        .filter(|certificate_name| certificate_name.role() == CertificateRole::Worker)
    {
        if let Some(why) = farm.view().why_removed(worker.name()) {
            return Err(Status::permission_denied(why));
        }
        return Ok(Some(worker.clone()));
    }
    let token = request
        .metadata()
        .get("authorization")
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.strip_prefix("Bearer "))
        .ok_or_else(|| Status::unauthenticated("a worker token is required"))?;
    let view = farm.view();
    match view.token(&tokens::hash_token(token)) {
        Some(known) if known.principal.kind == PrincipalKind::Worker => Ok(None),
        Some(_) => Err(Status::permission_denied("this is not a worker token")),
        // No tokens exist before the first command, so this one may still become valid.
        None if view.farm().name.is_empty() => {
            Err(Status::unavailable("the farm is not initialized yet"))
        }
        None => Err(Status::unauthenticated("this token is unknown")),
    }
}

/// Requires a token with farm-wide read access for metrics requests.
pub async fn authorize_metrics(
    State(farm): State<LedgerClient>,
    request: Request,
    next: Next,
) -> Response {
    if request.uri().path() != "/metrics" {
        return next.run(request).await;
    }
    let authorization = request.headers().get(AUTHORIZATION);
    let authorization = authorization
        .and_then(|authorization| authorization.to_str().ok()?.strip_prefix("Bearer "));
    match authorization.is_some_and(|token| reads_all(&farm.view(), token, farm.clock().wall())) {
        true => next.run(request).await,
        false => {
            let why = "/metrics requires a token with farm-wide read access, because the \
                configuration sets `metrics = \"token\"`\n";
            let asks = [(WWW_AUTHENTICATE, "Bearer")];
            (StatusCode::UNAUTHORIZED, asks, why).into_response()
        }
    }
}

fn reads_all(view: &Ledger, token: &str, now: Timestamp) -> bool {
    may_read_metrics(view, &tokens::hash_token(token), now)
}

/// Whether the token with this hash has farm-wide read access.
pub fn may_read_metrics(view: &Ledger, hash: &str, now: Timestamp) -> bool {
    let token = view.token(hash).filter(|token| !token.is_expired(now));
    let holder = token.and_then(|token| view.holder(token));
    holder.is_some_and(|who| who.has_farm_role(AccessVerb::View.needs()))
}

#[cfg(test)]
mod tests {
    use oast_ledger::state::{Command, CommandRequest};
    use oast_model::principal::{Principal, TeamRole};
    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn farm_wide_metrics_need_a_farm_wide_role() {
        let mut ledger = Ledger::new();
        let mut ask = |command| {
            let request = CommandRequest {
                principal: Principal::farm(),
                request_id: None,
                command,
            };
            let applied = ledger.apply(Timestamp::from_millis(1), request);
            applied.result.expect("taken");
        };
        ask(Command::InitFarm {
            name: "acme".into(),
            admin: tokens::hash_token("admin"),
            worker: tokens::hash_token("worker"),
        });
        for (name, team) in [("prometheus", None), ("ann", Some("shop"))] {
            ask(Command::CreateToken {
                hash: tokens::hash_token(name),
                name: name.into(),
                role: TeamRole::Viewer,
                team: team.map(|team| team.parse().expect("a name")),
                ttl_ms: None,
                person: None,
            });
        }
        let now = Timestamp::from_millis(2);
        for (token, reads) in [
            ("prometheus", true),
            ("admin", true),
            ("ann", false),
            ("worker", false),
            ("guess", false),
        ] {
            assert_eq!(reads_all(&ledger, token, now), reads, "{token}");
        }
    }

    /// A member, a worker and nobody, for every method of every service. A new service needs a row.
    #[test]
    fn every_method_of_the_farm_port_enforces_the_access_table() {
        let set = FileDescriptorSet::decode(oast_proto::DESCRIPTORS).expect("descriptors");
        let name = |role| CertificateName::new("acme", role, "x1").expect("a name");
        let callers = [
            Some(name(CertificateRole::Member)),
            Some(name(CertificateRole::Worker)),
            None,
        ];
        let mut services = 0;
        for file in &set.file {
            for service in &file.service {
                services += 1;
                for method in &service.method {
                    let (package, service) = (file.package(), service.name());
                    let path = format!("/{package}.{service}/{}", method.name());
                    let wanted = match (package, service, method.name()) {
                        ("oast.worker.v1", "Certificates", "Join" | "Resume") => [true, true, true],
                        ("oast.worker.v1", "Certificates" | "Store" | "Workers", _) => {
                            [true, true, false]
                        }
                        // People's calls, which a member passes on.
                        ("oast.v1" | "oast.peer.v1", _, _) => [true, false, false],
                        // Of another process.
                        ("oast.localcloud.v1", _, _) | (_, "NearbyCache", _) => {
                            [true, false, false]
                        }
                        _ => panic!("{path} has no row"),
                    };
                    let found = callers.each_ref();
                    let found =
                        found.map(|caller| refusal_reason(&path, caller.as_ref()).is_none());
                    assert_eq!(found, wanted, "{path}");
                }
            }
        }
        assert!(services > 10, "{services}");
    }

    #[test]
    fn each_certificate_role_can_call_only_its_own_methods() {
        let name = |role| CertificateName::new("acme", role, "x1").expect("a name");
        let member = name(CertificateRole::Member);
        let worker = name(CertificateRole::Worker);
        let rows = [
            ("/oast.peer.v1.Peer/Deliver", [true, false, false]),
            ("/oast.worker.v1.Workers/Session", [true, true, false]),
            ("/oast.worker.v1.Store/Put", [true, true, false]),
            ("/oast.worker.v1.Certificates/Renew", [true, true, false]),
            ("/oast.worker.v1.Certificates/Join", [true, true, true]),
            ("/oast.worker.v1.Certificates/Resume", [true, true, true]),
            ("/oast.worker.v1.Certificates/JoinX", [true, true, false]),
            ("/oast.v1.Operator/InitFarm", [true, false, false]),
            ("/metrics", [true, false, false]),
            ("/", [true, false, false]),
        ];
        for (path, wanted) in rows {
            let found = [Some(&member), Some(&worker), None]
                .map(|caller| refusal_reason(path, caller).is_none());
            assert_eq!(found, wanted, "{path}");
        }
    }
}

//! Authentication: resolves a bearer token to a principal before any service sees the request.
//!
//! The farm stores only token hashes. [`ApiCaller`] holds the token itself for the duration of the
//! call, because the call may be forwarded to the leader.
//!
//! This layer also handles the metadata common to all calls: the deadline, the staleness that the
//! caller accepts, and the actual staleness of the response.

use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use oast_daemon::clock::with_timeout;
use oast_daemon::secret::Secret;
use oast_ledger::state::{AccessToken, Ledger};
use oast_model::ids::Seq;
use oast_model::names::TeamName;
use oast_model::principal::{AccessVerb, Principal, TeamRole, authorize_access};
use tonic::{Code, Status};

use super::team_header::TeamHeader;
use super::{ApiCore, forward, status};
use crate::ledger_client::{LedgerRead, ReadConsistency};
pub(crate) use crate::tokens::hash_token;

/// The calls that need no token, because they issue one or carry the root's signature.
const OPEN: [&str; 6] = [
    "/oast.v1.Operator/RenewIssuer",
    "/oast.v1.Operator/InitFarm",
    "/oast.v1.Operator/RecoverAdmin",
    "/oast.v1.SignIn/BeginSignIn",
    "/oast.v1.SignIn/FinishSignIn",
    "/oast.v1.SignIn/ExchangeToken",
];
/// Maximum length of a token.
const TOKEN_MAX: usize = 512;
/// Client-streaming calls, which have no deadline other than the client's.
const SLOW: [&str; 1] = ["/oast.v1.Runs/UploadTree"];
/// The default deadline if the client sets none.
pub(super) const CALL_DEADLINE: Duration = Duration::from_secs(30);
/// The maximum deadline, regardless of the client's.
const CALL_DEADLINE_MAX: Duration = Duration::from_secs(3600);
/// gRPC's header for a deadline.
const GRPC_TIMEOUT: &str = "grpc-timeout";
/// Request header for the maximum staleness: milliseconds, or `any`.
const MAX_STALENESS: &str = "oast-max-staleness-ms";
/// Response header with an upper bound on the response's staleness.
const STALENESS: &str = "oast-staleness-ms";
/// Response header with the sequence number of the last command that the response reflects.
const APPLIED_SEQ: &str = "oast-applied-seq";

/// The authenticated caller, stored as a request extension.
#[derive(Clone, Debug)]
pub struct ApiCaller {
    /// The caller's identity and permissions.
    pub principal: Principal,
    /// The caller's token, for forwarding to the leader.
    pub(super) token: Secret<String>,
    /// How many members have already forwarded the call.
    pub(super) hops: u32,
    /// The team that it acts for.
    pub(super) team: TeamHeader,
    /// How stale a response may be.
    pub(super) patience: ReadConsistency,
    /// The call's monotonic deadline.
    pub(super) deadline: Option<Duration>,
    /// The state that the response reflects, set by the first read.
    seen: Arc<OnceLock<ServedState>>,
    /// The object of the call, for the audit record of a denial.
    target: Arc<Mutex<Option<CallTarget>>>,
}

/// The object that a call is about.
#[derive(Clone, Debug, Default)]
pub(super) struct CallTarget {
    pub(super) object: String,
    pub(super) team: Option<TeamName>,
}

/// The state that a response reflects.
#[derive(Clone, Copy, Debug)]
struct ServedState {
    seq: u64,
    age: Option<Duration>,
}

impl ApiCaller {
    /// Creates a caller without a request.
    pub fn of(principal: Principal, token: Secret<String>) -> ApiCaller {
        ApiCaller {
            principal,
            token,
            hops: 0,
            team: TeamHeader::Absent,
            patience: ReadConsistency::Linearizable,
            deadline: None,
            seen: Arc::default(),
            target: Arc::default(),
        }
    }

    /// Removes the deadline for use in a stream, because it applied only to opening the stream.
    pub(super) fn without_deadline(self) -> ApiCaller {
        ApiCaller {
            deadline: None,
            ..self
        }
    }

    /// Records which state the response reflects. The first read counts, because it is the oldest.
    pub(super) fn record_read(&self, look: &LedgerRead) {
        let seq = look.view.seq().as_u64();
        let _ = self.seen.set(ServedState { seq, age: look.age });
    }

    /// Checks that the caller may perform this action.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn may(&self, verb: AccessVerb, team: Option<&TeamName>) -> Result<(), Status> {
        authorize_access(&self.principal, verb, team).map_err(|denied| {
            self.target().get_or_insert_with(|| CallTarget {
                object: team.map_or_else(|| "the farm".to_owned(), |team| format!("team {team}")),
                team: team.cloned(),
            });
            status::access_denied(&denied)
        })
    }

    pub(super) fn target(&self) -> MutexGuard<'_, Option<CallTarget>> {
        self.target.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Names the object of the call.
    pub(super) fn aim_at(&self, kind: &str, name: impl Display, team: &TeamName) {
        *self.target() = Some(CallTarget {
            object: format!("{kind} {name}"),
            team: Some(team.clone()),
        });
    }

    /// As [`ApiCaller::can_view`], for the object that the call names.
    pub(super) fn finds(&self, kind: &str, name: impl Display, team: &TeamName) -> bool {
        self.aim_at(kind, name, team);
        self.can_view(team)
    }

    /// Checks that the caller may perform this action for at least one of its teams.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn may_somewhere(&self, verb: AccessVerb) -> Result<(), Status> {
        let mut teams = self.principal.grants().map(|(_, team)| team);
        match teams.any(|team| authorize_access(&self.principal, verb, team).is_ok()) {
            true => Ok(()),
            false => self.may(verb, self.principal.team.as_ref()),
        }
    }

    /// Whether the caller may see a team's run, rollout or change with this sequence number. It may
    /// belong to a deleted team of the same name.
    pub(super) fn can_view_record(&self, view: &Ledger, team: &TeamName, seq: Seq) -> bool {
        view.may_reach(&self.principal, AccessVerb::View, team, seq)
    }

    /// As [`ApiCaller::may`], for a team's run with this sequence number.
    pub(super) fn may_on_record(
        &self,
        view: &Ledger,
        verb: AccessVerb,
        team: &TeamName,
        seq: Seq,
    ) -> Result<(), Status> {
        self.may(verb, Some(team))?;
        if view.may_reach(&self.principal, verb, team, seq) {
            return Ok(());
        }
        let role = verb.needs().as_str();
        let message = format!(
            "this run belongs to the deleted team `{team}`: access requires the farm-wide role \
             {role}"
        );
        Err(status::with_reason(
            Code::PermissionDenied,
            "DENIED",
            message,
        ))
    }

    /// Whether the caller may see this team's objects in lists.
    pub fn can_view(&self, team: &TeamName) -> bool {
        authorize_access(&self.principal, AccessVerb::View, Some(team)).is_ok()
    }

    /// The only teams that a list with this team filter can show; `None` for all.
    pub(super) fn listed_teams<'a>(
        &'a self,
        filter: Option<&'a TeamName>,
    ) -> Option<Vec<&'a TeamName>> {
        match filter {
            Some(team) => Some(vec![team]),
            None => self.principal.grants().map(|(_, team)| team).collect(),
        }
    }
}

/// The caller of this request.
pub(super) fn request_caller<T>(request: &tonic::Request<T>) -> Result<ApiCaller, Status> {
    let caller = request.extensions().get::<ApiCaller>().cloned();
    caller.ok_or_else(|| {
        status::unauthenticated("this call requires `authorization: Bearer <token>`")
    })
}

impl ApiCore {
    /// Authenticates a token.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, or `UNAVAILABLE` if the ledger cannot be read.
    pub async fn identify(&self, token: &str) -> Result<Principal, Status> {
        if self.peer_token.matches(token.as_bytes()) {
            // Another member that requests a page or forwards a call.
            return Ok(Principal::user("member", TeamRole::Viewer, None));
        }
        let unknown = || {
            let message = "this token is unknown: it was revoked or belongs to another farm";
            Err(status::unauthenticated(message))
        };
        if token.is_empty() || token.len() > TOKEN_MAX {
            return unknown();
        }
        let hash = hash_token(token);
        let view = self.farm.view();
        if let Some(token_record) = view.token(&hash) {
            return self.accept_token(&view, &hash, token_record);
        }
        // Another member may have just created the token.
        let view = self.farm.read().await?;
        match view.token(&hash) {
            Some(token_record) => self.accept_token(&view, &hash, token_record),
            None => unknown(),
        }
    }

    /// Validates a token at the start of a call, which counts as its use.
    fn accept_token(
        &self,
        view: &Ledger,
        hash: &str,
        token: &AccessToken,
    ) -> Result<Principal, Status> {
        let principal = self.validate_token(view, token)?;
        self.notes
            .token_uses
            .note(view, hash, self.farm.clock().wall());
        Ok(principal)
    }

    fn validate_token(&self, view: &Ledger, token: &AccessToken) -> Result<Principal, Status> {
        match token.expires_at {
            Some(end) if token.is_expired(self.farm.clock().wall()) => {
                let another = match token.person {
                    Some(_) => "sign in again with `oast login`",
                    None => {
                        "ask an administrator to create a new token with `oast operator token \
                         create`"
                    }
                };
                let message = format!("this token expired at {end}: {another}");
                Err(status::unauthenticated(message))
            }
            _ => view.holder(token).ok_or_else(|| {
                let message = "this token's user no longer belongs to any team of this farm";
                status::unauthenticated(message)
            }),
        }
    }

    /// Checks against this member's state that a caller's token is still valid and has lost no
    /// role. It needs no leader.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn recheck(&self, caller: &ApiCaller) -> Result<(), Status> {
        let token = caller.token.expose();
        if self.peer_token.matches(token.as_bytes()) {
            return Ok(());
        }
        let view = self.farm.view();
        let token_record = view.token(&hash_token(token));
        let token_record =
            token_record.ok_or_else(|| status::unauthenticated("this token was revoked"))?;
        if self
            .validate_token(&view, token_record)?
            .covers(&caller.principal)
        {
            return Ok(());
        }
        let message = "a role was removed from this token while the stream was open: try again";
        Err(status::with_reason(
            Code::PermissionDenied,
            "DENIED",
            message,
        ))
    }

    /// Authenticates a request by its headers.
    ///
    /// # Errors
    /// As [`ApiCore::identify`].
    pub async fn caller(&self, headers: &HeaderMap) -> Result<ApiCaller, Status> {
        let authorization = headers.get(AUTHORIZATION).and_then(|v| v.to_str().ok());
        let bearer = authorization.and_then(|authorization| {
            let (scheme, rest) = authorization.split_once(' ')?;
            scheme.eq_ignore_ascii_case("bearer").then(|| rest.trim())
        });
        let Some(token) = bearer else {
            let message = "this call requires `authorization: Bearer <token>`";
            return Err(status::unauthenticated(message));
        };
        let hops = headers.get(forward::HOPS);
        let hops = hops.and_then(|hops| hops.to_str().ok()?.parse().ok());
        Ok(ApiCaller {
            hops: hops.unwrap_or(0),
            team: TeamHeader::read(headers)?,
            patience: requested_consistency(headers)?,
            ..ApiCaller::of(self.identify(token).await?, Secret::new(token.to_owned()))
        })
    }
}

/// Parses the staleness that the caller accepts, if specified.
fn requested_consistency(headers: &HeaderMap) -> Result<ReadConsistency, Status> {
    let Some(header) = headers.get(MAX_STALENESS) else {
        return Ok(ReadConsistency::Linearizable);
    };
    match header.to_str() {
        Ok("any") => Ok(ReadConsistency::Any),
        Ok(text) => match text.parse() {
            Ok(ms) => Ok(ReadConsistency::Stale(Duration::from_millis(ms))),
            Err(_) => Err(status::invalid_field(
                MAX_STALENESS,
                "expected a number of milliseconds or `any`",
            )),
        },
        Err(_) => Err(status::invalid_field(
            MAX_STALENESS,
            "expected a number of milliseconds or `any`",
        )),
    }
}

/// The client's deadline: at most eight digits and a unit.
pub(super) fn grpc_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(header) = headers.get(GRPC_TIMEOUT) else {
        return Ok(None);
    };
    let wrong = || {
        status::invalid_field(
            GRPC_TIMEOUT,
            "expected up to 8 digits followed by H, M, S, m, u or n",
        )
    };
    let text = header.to_str().map_err(|_| wrong())?;
    let (digits, unit) = text
        .split_at_checked(text.len().saturating_sub(1))
        .ok_or_else(wrong)?;
    let plain = !digits.is_empty() && digits.len() <= 8;
    if !plain || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(wrong());
    }
    let number: u64 = digits.parse().map_err(|_| wrong())?;
    Ok(Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return Err(wrong()),
    }))
}

/// Adds the [`ApiCaller`] to the request or rejects it, and enforces the call's deadline.
pub(super) async fn authenticate_request(
    State(api): State<ApiCore>,
    request: Request,
    next: Next,
) -> Response {
    authenticate_and_serve(&api, request, |request| next.run(request)).await
}

/// Like [`authenticate_request`], but for an arbitrary handler.
pub(super) async fn authenticate_and_serve<B, F: Future<Output = Response>>(
    api: &ApiCore,
    mut request: http::Request<B>,
    serve: impl FnOnce(http::Request<B>) -> F,
) -> Response {
    let answer = |status: Status| status.into_http::<axum::body::Body>().into_response();
    let clock = api.farm.clock().clone();
    let limit = match grpc_timeout(request.headers()) {
        Ok(Some(said)) => Some(said.min(CALL_DEADLINE_MAX)),
        Ok(None) if SLOW.contains(&request.uri().path()) => None,
        Ok(None) => Some(CALL_DEADLINE),
        Err(status) => return answer(status),
    };
    let deadline = limit.map(|limit| clock.monotonic().saturating_add(limit));
    let open = OPEN.contains(&request.uri().path());
    let served = async {
        let (mut served_state, mut who) = (None, None);
        if !open {
            match api.caller(request.headers()).await {
                Ok(caller) => {
                    let caller = ApiCaller { deadline, ..caller };
                    served_state = Some(Arc::clone(&caller.seen));
                    who = Some(caller.clone());
                    request.extensions_mut().insert(caller);
                }
                Err(status) => return answer(status),
            }
        }
        let uri = request.uri().clone();
        let mut response = serve(request).await;
        let refused = Status::from_header_map(response.headers());
        if let (Some(who), Some(status)) = (&who, refused) {
            let method = uri.path().trim_start_matches("/oast.v1.");
            api.audit_denial(
                who,
                &format!("called {}", method.replace('/', ".")),
                &status,
            );
        }
        if let Some(status) = status::too_long(response.headers()) {
            return answer(status);
        }
        if let Some(served_state) =
            served_state.and_then(|served_state| served_state.get().copied())
        {
            served_state.write_headers(response.headers_mut());
        }
        response
    };
    // The deadline covers only the response headers; a stream continues until its client ends it.
    match limit {
        None => served.await,
        Some(limit) => match with_timeout(&*clock, limit, served).await {
            Ok(response) => response,
            Err(_) => {
                let message = format!("no response within {limit:?}");
                answer(status::with_reason(
                    Code::DeadlineExceeded,
                    "DEADLINE",
                    message,
                ))
            }
        },
    }
}

impl ServedState {
    fn write_headers(self, headers: &mut HeaderMap) {
        headers.insert(APPLIED_SEQ, self.seq.into());
        if let Some(age) = self.age {
            let ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            headers.insert(STALENESS, ms.into());
        }
    }
}

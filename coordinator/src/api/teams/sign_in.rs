//! Sign-in: exchanges the identity of a user or CI job for a farm access token.

use std::time::Duration;

use oast_daemon::metrics::{Counter, Metric, MetricsRegistry};
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_identity::{AdmittedIdentity, IdentityError, SignIn as Providers};
use oast_ledger::state::{AccessToken, Command};
use oast_model::principal::{Principal, PrincipalKind};
use oast_oidc::loopback::{self, CALLBACK_PATH, LoopbackTarget};
use oast_proto::v1;
use oast_proto::v1::sign_in_server::SignIn;
use tonic::{Code, Response, Status};

use crate::api::auth::{self, ApiCaller, request_caller};
use crate::api::{SignInApi, status};
use crate::audit;

/// Maximum number of concurrent requests to providers. Their callers are not authenticated yet.
pub(crate) const ASKING_MAX: usize = 16;
/// Maximum number of groups listed in a rejection.
const GROUPS_SHOWN: usize = 5;
/// How long a CLI waits for the browser.
const BROWSER_PATIENCE: Duration = Duration::from_secs(600);

/// Counts sign-ins by outcome.
#[derive(Clone)]
pub(crate) struct SignInCounts {
    admitted: Counter,
    refused: Counter,
    unavailable: Counter,
}

impl SignInCounts {
    pub(crate) fn new(metrics: &MetricsRegistry) -> SignInCounts {
        let counters = metrics.counters(Metric::SignIns);
        SignInCounts {
            admitted: counters.with(&["admitted"]),
            refused: counters.with(&["refused"]),
            unavailable: counters.with(&["unavailable"]),
        }
    }

    fn count_failure(&self, status: &Status) {
        match status.code() {
            Code::Unavailable | Code::ResourceExhausted => self.unavailable.inc(),
            _ => self.refused.inc(),
        }
    }
}

impl SignIn for SignInApi {
    async fn begin_sign_in(
        &self,
        request: tonic::Request<v1::BeginSignInRequest>,
    ) -> Result<Response<v1::BeginSignInResponse>, Status> {
        if let Some(browser) = request.into_inner().browser {
            return self.begin_in_browser(browser).await.map(Response::new);
        }
        let device = self
            .call_provider(|providers, _| providers.begin_device())
            .await?;
        Ok(Response::new(v1::BeginSignInResponse {
            page: device.page,
            whole_page: device.whole_page.unwrap_or_default(),
            code: device.code,
            ticket: device.ticket.expose().clone(),
            expires_in_ms: saturating_millis(device.life),
            interval_ms: saturating_millis(device.interval),
            redirect_uri: String::new(),
        }))
    }

    async fn finish_sign_in(
        &self,
        request: tonic::Request<v1::FinishSignInRequest>,
    ) -> Result<Response<v1::SignedIn>, Status> {
        let v1::FinishSignInRequest {
            ticket,
            verifier,
            redirect_uri,
        } = request.into_inner();
        let provider_call = self.call_provider(move |providers, now| {
            let answer = match verifier.is_empty() {
                true => providers.finish_device(&ticket, now),
                false => providers.finish_loopback(&ticket, &redirect_uri, &verifier.into(), now),
            };
            match answer {
                Err(IdentityError::Pending { slow_down }) => Ok((None, slow_down)),
                admission => Ok((Some(admission?), false)),
            }
        });
        let signed_in = match provider_call.await? {
            (Some(admission), _) => self.admit(admission).await?,
            (None, slow_down) => v1::SignedIn {
                pending: true,
                slow_down,
                ..v1::SignedIn::default()
            },
        };
        Ok(Response::new(signed_in))
    }

    async fn exchange_token(
        &self,
        request: tonic::Request<v1::ExchangeTokenRequest>,
    ) -> Result<Response<v1::SignedIn>, Status> {
        let token = request.into_inner().id_token;
        let admission = self
            .call_provider(move |providers, now| providers.exchange(token.trim(), now))
            .await?;
        self.admit(admission).await.map(Response::new)
    }

    async fn sign_out(
        &self,
        request: tonic::Request<v1::SignOutRequest>,
    ) -> Result<Response<v1::SignOutResponse>, Status> {
        let caller = request_caller(&request)?;
        self.revoke_own_token(caller.token.expose()).await?;
        Ok(Response::new(v1::SignOutResponse {}))
    }
}

fn saturating_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn identity_error_status(err: &IdentityError) -> Status {
    let (code, reason) = match err {
        IdentityError::Unreachable { .. } => (Code::Unavailable, "PROVIDER"),
        IdentityError::Refused(_) | IdentityError::Pending { .. } => {
            (Code::Unauthenticated, "NOT_ADMITTED")
        }
        IdentityError::NotConfigured(_) => (Code::FailedPrecondition, "NO_SIGN_IN"),
    };
    status::with_reason(code, reason, err.to_string())
}

/// Lists a user's first groups for a rejection.
fn describe_groups(groups: &[String]) -> Option<String> {
    let group_list = groups[..groups.len().min(GROUPS_SHOWN)].join(", ");
    let more = if groups.len() > GROUPS_SHOWN {
        ", …"
    } else {
        ""
    };
    (!groups.is_empty())
        .then(|| format!("no team lists any of the token's groups either: {group_list}{more}"))
}

/// The farm's own identity, for calls made before the user has a token.
fn farm_caller() -> ApiCaller {
    ApiCaller::of(Principal::farm(), Secret::new(String::new()))
}

impl SignInApi {
    async fn begin_in_browser(
        &self,
        request: v1::BrowserSignIn,
    ) -> Result<v1::BeginSignInResponse, Status> {
        let target = LoopbackTarget::new(request.port, &request.state);
        let Some(target) = target.filter(|_| loopback::is_value(&request.challenge)) else {
            let form = "the port must be 1024 or higher, and the state and challenge must each be \
                32 bytes in base64url";
            return Err(status::invalid_field("browser", form));
        };
        // The provider accepts only registered URIs, so the caller's word is enough.
        let base = self.public_url.as_deref().unwrap_or(&request.client_url);
        let redirect_uri = format!("{}{CALLBACK_PATH}", base.trim_end_matches('/'));
        let (back, challenge) = (redirect_uri.clone(), request.challenge);
        let page = self.call_provider(move |providers, _| {
            providers.begin_loopback(&back, &target, &challenge)
        });
        Ok(v1::BeginSignInResponse {
            page: page.await?,
            expires_in_ms: saturating_millis(BROWSER_PATIENCE),
            redirect_uri,
            ..v1::BeginSignInResponse::default()
        })
    }

    /// Calls a sign-in provider, which may be slow.
    pub(crate) async fn call_provider<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Providers, Duration) -> Result<T, IdentityError> + Send + 'static,
    ) -> Result<T, Status> {
        let Ok(place) = self.asking.clone().try_acquire_owned() else {
            self.sign_ins.unavailable.inc();
            let message = "too many sign-ins are in progress: try again in a few seconds";
            return Err(status::with_reason(
                Code::ResourceExhausted,
                "OVERLOADED",
                message,
            ));
        };
        let (providers, now) = (self.providers.clone(), self.farm.clock().monotonic());
        let provider_call = self.blocking("ask-provider", move || {
            let answer = ask(&providers, now);
            drop(place);
            answer
        });
        let answer = provider_call
            .await?
            .map_err(|err| identity_error_status(&err));
        answer.inspect_err(|status| {
            self.sign_ins.count_failure(status);
            self.note_denied_entry(None, "signed in to", status);
        })
    }

    /// Creates a token for an authenticated user or job.
    pub(crate) async fn admit(&self, admission: AdmittedIdentity) -> Result<v1::SignedIn, Status> {
        let created = self.create_session_token(admission).await;
        match &created {
            Ok(_) => self.sign_ins.admitted.inc(),
            Err(status) => self.sign_ins.count_failure(status),
        }
        created
    }

    async fn create_session_token(
        &self,
        mut admission: AdmittedIdentity,
    ) -> Result<v1::SignedIn, Status> {
        let view = self.farm.read().await?;
        if let Err(err) = self.providers.recognize(&view, &mut admission) {
            // The caller has not proved the name, so the record does not attribute it to that user.
            let status = identity_error_status(&err);
            self.note_denied_entry(None, "signed in to", &status);
            return Err(status);
        }
        let AdmittedIdentity {
            person,
            role,
            team,
            team_id: _,
            life,
            warnings,
            groupless,
        } = admission;
        let token = random::access_token();
        let id = random::request_id();
        let who = person.name.clone();
        let name = format!("{who} {}", &id[id.len() - 6..]);
        let now = self.farm.clock().wall();
        let access_token = AccessToken {
            person: Some(person.clone()),
            ..AccessToken::user(name.clone(), role, team.clone(), now)
        };
        if view.holder(&access_token).is_none() {
            let groups = groupless.or_else(|| describe_groups(&person.groups));
            let reasons: Vec<String> = groups.into_iter().chain(warnings).collect();
            let why = reasons.join("; ");
            let message = format!("`{who}` signed in, but no team in this farm lists them; {why}");
            let status = status::with_reason(Code::PermissionDenied, "NO_TEAM", message);
            self.note_denied_entry(Some(&who), "signed in to", &status);
            return Err(status);
        }
        if let Some(team) = team.as_ref().filter(|team| !view.teams().contains(*team)) {
            return Err(status::not_found("team", team));
        }
        let command = Command::CreateToken {
            hash: auth::hash_token(token.expose()),
            name,
            role,
            team,
            ttl_ms: Some(saturating_millis(life)),
            person: Some(person),
        };
        self.write(&farm_caller(), Some(id), command).await?;
        Ok(v1::SignedIn {
            pending: false,
            token: token.expose().clone(),
            name: who,
            expires_at_ms: (now + life).as_millis(),
            warnings,
            slow_down: false,
            expires_in_ms: saturating_millis(life),
        })
    }

    /// Revokes a token at its holder's request.
    pub(crate) async fn revoke_own_token(&self, token: &str) -> Result<(), Status> {
        let view = self.farm.read().await?;
        let token_record = view.token(&auth::hash_token(token));
        let token_record =
            token_record.ok_or_else(|| status::unauthenticated("this token is unknown"))?;
        if token_record.principal.kind != PrincipalKind::User {
            let message =
                "the workers share this token: revoke it with `oast operator token revoke worker`";
            return Err(status::with_reason(
                Code::PermissionDenied,
                "DENIED",
                message,
            ));
        }
        let name = token_record.principal.name.clone();
        let holder = view.holder(token_record);
        let holder = holder.unwrap_or_else(|| token_record.principal.clone());
        let (object, team) = (
            format!("token of {name}"),
            token_record.principal.team.clone(),
        );
        let id = Some(random::request_id());
        self.write(
            &farm_caller(),
            id,
            Command::RevokeToken { name, force: false },
        )
        .await?;
        let record = audit::action_record(&holder, "signed out of", object, team);
        self.notes.add(record);
        Ok(())
    }
}

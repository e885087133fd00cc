//! Authorizes a request, and finds the place of its repository.

use std::path::PathBuf;

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use base64::Engine as _;
use oast_daemon::secret::Secret;
use oast_ledger::state::{CommandRejection, ScopedKind};
use oast_model::audit::AuditRecord;
use oast_model::names::{RepositoryName, TeamName};
use oast_model::principal::{AccessVerb, Principal, authorize_access};
use oast_model::resource::RepositorySpec;
use tracing::warn;

use super::refusal::{refusal_response, refuse_for, refuse_for_folder};
use super::{GitHost, GitService, run_to_completion};
use crate::git::folder::{create_repository, is_complete_repository, place};
use crate::git::guard::TransferGuard;
use crate::ledger_client::FarmView;
use crate::store_switch::SwitchPass;
use crate::{audit, tokens};

/// Room that a push needs on the disk of a member that keeps repositories in the ledger.
const PUSH_ROOM_MIN: u64 = 1 << 20;

pub(in crate::git) struct AdmittedRequest {
    pub(super) name: RepositoryName,
    pub(super) repository: RepositorySpec,
    pub(super) principal: Principal,
    pub(super) token: Secret<String>,
    pub(in crate::git) guard: TransferGuard,
    pub(in crate::git) place: RepositoryPlace,
    /// Keeps a migration from switching while this request may write.
    _pass: Option<SwitchPass>,
}

impl AdmittedRequest {
    pub(in crate::git) fn key(&self) -> &str {
        self.repository.hosted().unwrap_or_default()
    }
}

/// Where a request finds its repository.
pub(in crate::git) enum RepositoryPlace {
    /// In this shared directory.
    Folder(PathBuf),
    /// In this view, which has every push that was acknowledged before the request.
    Ledger(FarmView),
}

impl GitHost {
    /// Finds the repository, authorizes the caller, and creates the directory on first use.
    pub(in crate::git) async fn admit(
        &self,
        path: &str,
        service: GitService,
        headers: &HeaderMap,
    ) -> Result<AdmittedRequest, Response> {
        let view =
            self.farm.read().await.map_err(|err| {
                refusal_response(StatusCode::SERVICE_UNAVAILABLE, err.to_string())
            })?;
        let token = token_from_headers(headers).ok_or_else(|| {
            refusal_response(
                StatusCode::UNAUTHORIZED,
                "a token is required: use any user name, with the token as the password",
            )
        })?;
        let now = self.farm.clock().wall();
        let principal = tokens::token_principal(&view, &token, now)
            .ok_or_else(|| refusal_response(StatusCode::UNAUTHORIZED, "this token is unknown"))?;
        self.notes
            .token_uses
            .note(&view, &tokens::hash_token(&token), now);
        let bare_path = path.strip_suffix(".git").unwrap_or(path);
        let kind = ScopedKind::HostedRepository;
        let key = match view.resolve_name(kind, &principal, None, bare_path) {
            Ok(key) => key,
            Err(choose @ CommandRejection::Ambiguous { .. }) => {
                return Err(refusal_response(StatusCode::NOT_FOUND, choose.to_string()));
            }
            // It is missing, or is refused below and recorded for its owner.
            Err(_) => view.key_in_url(kind, bare_path),
        };
        let repository_key = key.as_str();
        let owner = view.owner_of_hosted(repository_key);
        let served = |spec: &RepositorySpec| {
            spec.hosted() == Some(repository_key) && Some(&spec.team) == owner
        };
        let repository_entry = view
            .repositories()
            .iter()
            .find(|(_, record)| served(&record.spec))
            .map(|(name, record)| (name.clone(), record.spec.clone()));
        // In the owner's log: in the caller's, it would reveal that the repository exists.
        let refused = |owner: &TeamName, why: String| {
            let what = format!("git {}", service.verb());
            let object = format!("repository {repository_key}");
            self.notes.add(AuditRecord {
                refused: why,
                ..audit::action_record(&principal, &what, object, Some(owner.clone()))
            });
        };
        // A repository that the caller may not see is reported as missing.
        let visible_repository = repository_entry.filter(|(_, repository)| {
            let sees = authorize_access(&principal, AccessVerb::View, Some(&repository.team));
            sees.map_err(|denied| refused(&repository.team, denied.to_string()))
                .is_ok()
        });
        let Some((name, repository)) = visible_repository else {
            if let Some(notice) = view.move_notice_for(kind, &principal, bare_path) {
                return Err(refusal_response(StatusCode::NOT_FOUND, notice));
            }
            let text = format!(
                "no repository `{bare_path}` is hosted here: declare a resource of kind \
                 Repository with `url: farm:{bare_path}` and run `oast apply`"
            );
            return Err(refusal_response(StatusCode::NOT_FOUND, text));
        };
        authorize_access(&principal, service.needs(), Some(&repository.team)).map_err(
            |denied| {
                refused(&repository.team, denied.to_string());
                refusal_response(StatusCode::FORBIDDEN, denied.to_string())
            },
        )?;
        let (view, pass) = match service {
            GitService::Upload => (view, None),
            GitService::Receive => {
                let entered = self.repositories.switch().enter().await;
                let (view, pass) = entered.map_err(|err| {
                    refusal_response(StatusCode::SERVICE_UNAVAILABLE, err.to_string())
                })?;
                (view, Some(pass))
            }
        };
        let place = if view.hosts_repositories() {
            if service == GitService::Receive {
                let (store, own) = (self.farm.store(), &self.repositories);
                store.require_room().map_err(refuse_for_folder)?;
                own.require_room(PUSH_ROOM_MIN).map_err(refuse_for)?;
            }
            RepositoryPlace::Ledger(view)
        } else {
            RepositoryPlace::Folder(self.find_or_create(&name, repository_key, service).await?)
        };
        Ok(AdmittedRequest {
            token: Secret::new(token.clone()),
            guard: TransferGuard::new(
                self.farm.clone(),
                token,
                principal.clone(),
                name.clone(),
                service.needs(),
            ),
            name,
            repository,
            principal,
            place,
            _pass: pass,
        })
    }

    async fn find_or_create(
        &self,
        name: &RepositoryName,
        key: &str,
        service: GitService,
    ) -> Result<PathBuf, Response> {
        let folder = self.repositories.git_dir();
        let place = place(folder, key);
        let (gate, repository_path) = (self.farm.git_folder(), place.clone());
        let finding = gate.run(&self.tasks, "find-repository", move || {
            is_complete_repository(&repository_path)
        });
        let exists = finding.await.map_err(refuse_for_folder)?;
        if service == GitService::Receive || !exists {
            gate.require_room().map_err(refuse_for_folder)?;
        }
        if !exists {
            let making = create_repository(folder.to_owned(), place.clone());
            let init_result = run_to_completion(&self.tasks, "git-init", making).await?;
            init_result.map_err(|err| {
                warn!(repository = %name, error = %err, "Failed to create a repository.");
                refusal_response(StatusCode::INTERNAL_SERVER_ERROR, err.to_string())
            })?;
        }
        Ok(place)
    }
}

/// The token of a Bearer header, or the password of a Basic one.
fn token_from_headers(headers: &HeaderMap) -> Option<String> {
    let text = headers.get(AUTHORIZATION)?.to_str().ok()?;
    if let Some(token) = text.strip_prefix("Bearer ") {
        return Some(token.to_owned());
    }
    let encoded = text.strip_prefix("Basic ")?;
    let decoded = base64::engine::general_purpose::STANDARD
        .decode(encoded)
        .ok()?;
    let pair = String::from_utf8(decoded).ok()?;
    Some(pair.split_once(':')?.1.to_owned())
}

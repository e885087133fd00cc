//! Smart HTTP: `git clone` and `git push` against any member.
//!
//! This module runs `git upload-pack` and `git receive-pack` in stateless mode and relays their
//! bytes. Requests are authorized before git starts.
//!
//! A git process that writes runs to completion even if its client disconnects. Killing it could
//! leave a branch lock or a partial repository that blocks every member. The next push cleans up
//! after a member that died.
//!
//! For a repository in the ledger, git runs in a workspace instead ([`super::hosted`]).

mod admit;
mod directory;
mod receive;
mod refusal;
mod relay;

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use oast_daemon::secret::Secret;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_model::ids::RunId;
use oast_model::principal::{AccessVerb, Principal};
use tokio::sync::oneshot;

pub(super) use admit::{AdmittedRequest, RepositoryPlace};
use refusal::refusal_response;
pub(super) use refusal::status_of;
use relay::{advertise_refs, serve_git_service};

use super::hosted::HostedRepositories;
use super::path::RepositoryPath;
use crate::audit::AuditQueue;
use crate::ledger_client::LedgerClient;

/// The dependencies of Git hosting.
#[derive(Clone, Debug)]
pub struct GitHost {
    /// The client for the replicated ledger.
    pub farm: LedgerClient,
    /// The repositories.
    pub repositories: HostedRepositories,
    /// Runs the tasks that stream responses.
    pub tasks: TaskRegistry,
    /// This member's API address.
    pub address: String,
    /// Takes pushes and denials.
    pub notes: AuditQueue,
    /// Examines the runs of a push.
    pub examiner: Arc<dyn PushExaminer>,
}

/// Finds what will stop the runs of a push.
#[tonic::async_trait]
pub trait PushExaminer: std::fmt::Debug + Send + Sync {
    /// The obstacles of the runs that the pusher may see, as far as they are known within seconds.
    async fn push_warnings(
        &self,
        runs: &[RunId],
        pusher: Principal,
        token: Secret<String>,
    ) -> Vec<String>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GitService {
    Upload,
    Receive,
}

impl GitService {
    fn parse(name: &str) -> Option<GitService> {
        match name {
            "git-upload-pack" => Some(GitService::Upload),
            "git-receive-pack" => Some(GitService::Receive),
            _ => None,
        }
    }

    fn verb(self) -> &'static str {
        match self {
            GitService::Upload => "upload-pack",
            GitService::Receive => "receive-pack",
        }
    }

    fn needs(self) -> AccessVerb {
        match self {
            GitService::Upload => AccessVerb::View,
            GitService::Receive => AccessVerb::Run,
        }
    }
}

/// The routes under `/git`.
pub fn routes(host: GitHost) -> Router {
    let mut router = Router::new();
    for base in RepositoryPath::routes("/git/{repository}") {
        router = router
            .route(&format!("{base}/info/refs"), get(advertise_refs))
            .route(&format!("{base}/{{service}}"), post(serve_git_service))
            .merge(super::lfs::routes(&base));
    }
    router.with_state(host)
}

/// Runs work to completion even if the client disconnects.
async fn run_to_completion<T: Send + 'static>(
    tasks: &TaskRegistry,
    name: &'static str,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, Response> {
    let (give, receiver) = oneshot::channel();
    tasks.spawn(name, TaskPolicy::REQUEST, async move {
        // The caller may be gone.
        let _ = give.send(work.await);
    });
    receiver.await.map_err(|_| {
        let why = "this member is stopping; try again";
        refusal_response(StatusCode::SERVICE_UNAVAILABLE, why)
    })
}

#[cfg(test)]
mod tests {
    use oast_daemon::clock::SystemClock;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn a_push_runs_to_completion_after_its_client_disconnects() {
        let tasks = TaskRegistry::new(SystemClock::shared(), CancellationToken::new());
        let (go, may_go) = oneshot::channel::<()>();
        let (tell, done) = oneshot::channel();
        let push = async move {
            may_go.await.unwrap();
            tell.send(()).unwrap();
        };
        let mut client = Box::pin(run_to_completion(&tasks, "push", push));
        tokio::select! {
            biased;
            _ = &mut client => panic!("it waits"),
            () = std::future::ready(()) => {}
        }
        drop(client);
        go.send(()).unwrap();
        done.await.unwrap();
    }
}

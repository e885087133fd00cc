//! Gives source tasks a GitHub App's token in place of its private key.
//!
//! A turn must not wait for GitHub. So an assignment whose token is not cached is left out of its
//! message, and follows in one of its own.

use std::sync::Arc;

use oast_daemon::task::TaskPolicy;
use oast_git_host::HostFailure;
use oast_model::task::TaskAssignment;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::to_worker::Message;
use tracing::warn;

use super::LeaderService;
use super::term_state::SessionId;
use crate::secrets::git_host::fetching_app;

/// The password if GitHub refuses to issue a token. The fetch then fails as it does with any
/// rejected login, and the Repository's scan has the cause.
const NO_TOKEN: &str = "no-token";

impl LeaderService {
    /// Returns the assignment if it needs no token or has one now. Otherwise it is sent later.
    pub(super) fn with_app_token(
        self: &Arc<Self>,
        session: SessionId,
        term: u64,
        mut assignment: TaskAssignment,
    ) -> Option<TaskAssignment> {
        let view = self.farm.view();
        let Some((repository, name)) = fetching_app(&view, &assignment) else {
            return Some(assignment);
        };
        let name = name.to_string();
        let client = match self.secrets.host_client(repository) {
            Ok(client) => client,
            Err(error) => {
                // The worker reports the missing secret too.
                warn!(task = %assignment.task, %error, "Failed to read a GitHub App's key.");
                return Some(assignment);
            }
        };
        if let Some(token) = client.cached_fetch_token() {
            assignment.secrets.insert(name, token.expose().clone());
            return Some(assignment);
        }
        let leader = self.clone();
        let sending = async move {
            let token = match client.fetch_token().await {
                Ok(token) => token.expose().clone(),
                Err(error) => {
                    warn!(
                        task = %assignment.task, %error,
                        "Failed to get a GitHub token for a fetch."
                    );
                    if matches!(error.kind, HostFailure::Retry { .. }) {
                        // The lease expires, and the next attempt asks again.
                        return;
                    }
                    NO_TOKEN.to_owned()
                }
            };
            assignment.secrets.insert(name, token);
            leader.send_late(session, term, assignment);
        };
        self.tasks.spawn("app-token", TaskPolicy::REQUEST, sending);
        None
    }

    fn send_late(&self, session: SessionId, term: u64, assignment: TaskAssignment) {
        // Workers drop a message that is older than their last one. Turns take their views and send
        // under this lock, so this view is in order with theirs.
        let mut reconciler = self.reconciler();
        let view = self.farm.view();
        if self.farm.leading() != Some(term) || !view.leases().contains(&assignment.token) {
            return;
        }
        let message = Message::Assignments(wire::Assignments {
            term,
            applied: view.seq().as_u64(),
            begin: vec![self.assignment_with_secrets(assignment)],
            ended: Vec::new(),
        });
        if !self.send(session, message) {
            reconciler.undelivered(session);
        }
    }
}

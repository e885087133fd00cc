//! Trusts a GitHub push event if the member cannot reach the remote.
//!
//! This serves farms whose remotes only the workers can reach.

use axum::http::StatusCode;
use oast_daemon::secret::redact_urls;
use oast_daemon::telemetry::error_chain;
use oast_git_host::BranchPush;
use oast_ledger::state::{BranchScan, Ledger};
use oast_model::names::RepositoryName;
use oast_model::resource::RepositorySpec;

use super::{
    DeliveryTiming, WebhookReply, WebhookState, run_started_reply, webhook_reply, write_error_reply,
};
use crate::git::refs::{self, BranchHeads, ListRefsError, ObservedRefs};

/// Whether a Repository's deliveries may be trusted. One that uses its host's API needs the members
/// to reach that host, so its deliveries are only a reason to look.
pub(super) fn applies_to(repository: &RepositorySpec) -> bool {
    repository.host.is_none() && repository.statuses.is_none() && !repository.pull_requests
}

impl WebhookState {
    /// Uses the delivery's commit if it directly follows the known one.
    pub(super) async fn use_delivered_commit(
        &self,
        repository: &RepositorySpec,
        push: &BranchPush,
        timing: DeliveryTiming,
        error: &ListRefsError,
    ) -> Result<WebhookReply, WebhookReply> {
        let name = &repository.name;
        let why = redact_urls(&error_chain(error).to_string()).into_owned();
        tracing::warn!(repository = %name, error = why, "Failed to query a webhook's remote.");
        let farm = &self.api.farm;
        let view = farm.view();
        if delivery_order(&view, name, push) == DeliveryOrder::Unsure {
            let why = format!(
                "this member cannot reach the remote ({why}), and the delivery does not follow \
                 the last recorded commit of {}: redeliver the earlier ones first, or redeliver \
                 this one when the remote is reachable",
                push.branch
            );
            return Err(webhook_reply(StatusCode::SERVICE_UNAVAILABLE, why));
        }
        let mut same = refs::same_remote(&view, name);
        // One team's webhook secret must not decide which commit another team bakes.
        same.retain(|(other, spec)| {
            spec.team == repository.team
                && delivery_order(&view, other, push) == DeliveryOrder::Next
        });
        let head = push.commit.clone().map(|id| (push.branch.clone(), id));
        let scan = BranchScan {
            refs: head.into_iter().collect(),
            only: Some(push.branch.clone()),
            ..BranchScan::default()
        };
        let heads = BranchHeads { scan, hosted: None };
        let observed_refs = ObservedRefs {
            heads: &heads,
            since: view.seq(),
            trace: timing.trace,
            end: Some(timing.decided_by),
        };
        let (runs, _) = refs::record_branch_heads(farm, &same, observed_refs)
            .await
            .map_err(write_error_reply)?;
        Ok(run_started_reply(name, &runs))
    }
}

/// How a delivery relates to the known state of its branch.
#[derive(Debug, PartialEq, Eq)]
enum DeliveryOrder {
    /// It has the next commit or the first one that the farm hears of, or it deletes the branch.
    Next,
    /// It has the commit that is already known.
    Known,
    /// It arrived late, or an earlier delivery is missing.
    Unsure,
}

fn delivery_order(view: &Ledger, name: &RepositoryName, push: &BranchPush) -> DeliveryOrder {
    let ref_head = view.refs().get(&(name.clone(), push.branch.clone()));
    let ref_head = ref_head.map(|ref_head| &ref_head.commit);
    if ref_head == push.commit.as_ref() {
        return DeliveryOrder::Known;
    }
    let next = match ref_head {
        Some(_) => ref_head == push.before.as_ref(),
        // A deleted branch returns only with a new creation, not with a repeat of an earlier one.
        None => view.repositories().get(name).is_none_or(|record| {
            let mut deletions = record.deletions(&push.branch);
            deletions.all(|old| push.before.is_none() && push.commit.as_ref() != Some(&old.first))
        }),
    };
    match next {
        true => DeliveryOrder::Next,
        false => DeliveryOrder::Unsure,
    }
}

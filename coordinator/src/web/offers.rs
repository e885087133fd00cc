//! Hides the actions that the ledger would refuse. Every button passes through here.

use std::collections::BTreeSet;

use oast_ledger::state::{ByHand, Command, RetryRun, RolloutControl};

use super::actions::PageAction;
use super::teams::visitor::PageVisitor;
use crate::api::ApiCore;
use crate::ledger_client::FarmView;

/// Whether the visitor's action on this object would succeed. `version` is the target of a
/// rollback or promotion.
pub(super) fn is_offered(
    visitor: &PageVisitor,
    action: PageAction,
    on: &str,
    version: &str,
) -> bool {
    let api = &visitor.api;
    let view = api.farm.view();
    let command = command_of(&view, action, on, version);
    command.is_some_and(|command| api.would_accept(&view, &visitor.caller, command))
}

/// Like [`is_offered`], for retrying a run.
pub(super) async fn is_retry_offered(visitor: &PageVisitor, run: &str) -> bool {
    let (api, view) = (&visitor.api, visitor.api.farm.view());
    let Ok(id) = run.parse() else {
        return false;
    };
    let record = api.archive.find_run(&view, id).await.ok().flatten();
    let retry = record.and_then(|record| RetryRun::of(&record, None).ok());
    retry.is_some_and(|retry| {
        api.would_accept(&view, &visitor.caller, Command::RetryRun(Box::new(retry)))
    })
}

/// The command that the action's API call writes; None if the call would fail before that.
fn command_of(view: &FarmView, action: PageAction, on: &str, version: &str) -> Option<Command> {
    let reason = "from the page".to_owned();
    Some(match action {
        PageAction::CancelRun => Command::CancelRun {
            run: on.parse().ok()?,
            reason,
        },
        PageAction::PermitRun => Command::PermitRun {
            run: on.parse().ok()?,
        },
        // It needs the finished run: see `is_retry_offered`.
        PageAction::RetryRun => return None,
        PageAction::AbortRollout => Command::AbortRollout {
            rollout: on.parse().ok()?,
            reason: reason.into(),
            errored: false,
        },
        PageAction::Pause
        | PageAction::Resume
        | PageAction::SkipHook
        | PageAction::Promote
        | PageAction::Approve => Command::SteerRollout {
            rollout: on.parse().ok()?,
            what: RolloutControl::read(action.name())?,
            reason,
        },
        PageAction::Freeze | PageAction::Thaw => Command::Freeze {
            fleet: Some(on.parse().ok()?),
            reason: (action == PageAction::Freeze).then_some(reason),
        },
        PageAction::Restart => Command::RestartFleet {
            fleet: on.parse().ok()?,
            instances: BTreeSet::new(),
            reason,
        },
        PageAction::PromoteVersion => Command::BeginRollout {
            fleet: on.parse().ok()?,
            version: Some(version.parse().ok()?),
            by_hand: ByHand::default(),
        },
        PageAction::RollBack => ApiCore::rollback_command(view, on, version)?,
    })
}

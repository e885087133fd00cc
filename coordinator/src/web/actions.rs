//! Web UI actions: one form per action, all posted to one endpoint.
//!
//! Each form carries a CSRF token, and the state that it was rendered for, so that submitting it
//! twice is idempotent.

use axum::Extension;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};
use oast_model::digest::Digest;
use oast_model::fleet::VersionRef;
use oast_proto::v1;
use oast_proto::v1::fleets_server::Fleets;
use oast_proto::v1::runs_server::Runs;
use serde::Deserialize;
use tonic::{Code, Status};

use super::teams::session;
use super::teams::visitor::PageVisitor;
use super::{offers, page, redirect_local, words};
use crate::api::ApiService;

/// Maximum size of a form.
const FORM_MAX: usize = 8 << 10;

/// An action that a page offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageAction {
    CancelRun,
    PermitRun,
    RetryRun,
    AbortRollout,
    Pause,
    Resume,
    SkipHook,
    Promote,
    Approve,
    RollBack,
    PromoteVersion,
    Restart,
    Freeze,
    Thaw,
}

pub(super) const ACTS: [PageAction; 14] = [
    PageAction::PermitRun,
    PageAction::CancelRun,
    PageAction::RetryRun,
    PageAction::AbortRollout,
    PageAction::Pause,
    PageAction::Resume,
    PageAction::SkipHook,
    PageAction::Promote,
    PageAction::Approve,
    PageAction::RollBack,
    PageAction::PromoteVersion,
    PageAction::Restart,
    PageAction::Freeze,
    PageAction::Thaw,
];

impl PageAction {
    pub(super) fn name(self) -> &'static str {
        match self {
            PageAction::CancelRun => "cancel-run",
            PageAction::PermitRun => "permit-run",
            PageAction::RetryRun => "retry-run",
            PageAction::AbortRollout => "abort-rollout",
            PageAction::Pause => "pause",
            PageAction::Resume => "resume",
            PageAction::SkipHook => "skip_hook",
            PageAction::Promote => "promote",
            PageAction::Approve => "approve",
            PageAction::RollBack => "roll-back",
            PageAction::PromoteVersion => "promote-version",
            PageAction::Restart => "restart",
            PageAction::Freeze => "freeze",
            PageAction::Thaw => "thaw",
        }
    }

    fn label(self) -> &'static str {
        match self {
            PageAction::CancelRun => "Cancel",
            PageAction::PermitRun => "Permit",
            PageAction::RetryRun => "Run again",
            PageAction::AbortRollout => "Abort",
            PageAction::Pause => "Pause",
            PageAction::Resume => "Resume",
            PageAction::SkipHook => "Skip the hook",
            PageAction::Promote | PageAction::PromoteVersion => "Promote",
            PageAction::Approve => "Approve",
            PageAction::RollBack => "Roll back",
            PageAction::Restart => "Restart",
            PageAction::Freeze => "Freeze",
            PageAction::Thaw => "Unfreeze",
        }
    }

    /// Describes the action's effect, for the confirmation.
    fn meaning(self) -> &'static str {
        match self {
            PageAction::CancelRun => "Stops the run. Finished steps are kept for the next run.",
            PageAction::PermitRun => {
                "Runs this fork's commit on the farm's workers, without secrets. Review its \
                 changes first."
            }
            PageAction::RetryRun => {
                "Starts a new run from the same source. Finished steps are not repeated."
            }
            PageAction::AbortRollout => "Rolls the fleet back to the previous version.",
            PageAction::Pause => "No new batches will start until the rollout is resumed.",
            PageAction::Resume => "Continues the rollout. Any failed batch or hook is retried.",
            PageAction::SkipHook => "Continues the rollout as if its hook had succeeded.",
            PageAction::Promote => "Skips the remaining soak time and continues.",
            PageAction::Approve => "Your approval is recorded under your name.",
            PageAction::RollBack => "Rolls every instance back to an earlier version.",
            PageAction::PromoteVersion => "The fleet's strategy and gates apply.",
            PageAction::Restart => {
                "Replaces every instance with a new one of the same version, within the budget. \
                 The instances' disks are erased."
            }
            PageAction::Freeze => {
                "No new batches will start on this fleet. Rollbacks are never stopped."
            }
            PageAction::Thaw => "New batches can start again.",
        }
    }

    /// Whether the action takes a reason.
    fn has_reason(self) -> bool {
        !matches!(
            self,
            PageAction::PermitRun | PageAction::RetryRun | PageAction::Thaw
        )
    }
}

/// A button that opens a confirmation form. `seq` is the state that the visitor sees.
pub(super) fn action_button(visitor: &PageVisitor, act: PageAction, on: &str, seq: u64) -> Html {
    confirmation_form(visitor, act, on, seq, &html! { p { (act.meaning()) } }, "")
}

/// The button that retries a finished run.
pub(super) async fn retry_button(visitor: &PageVisitor, run: &v1::Run) -> Html {
    if visitor.form.is_none() || !offers::is_retry_offered(visitor, &run.id).await {
        return html! {};
    }
    let act = PageAction::RetryRun;
    let question = html! { p { (act.meaning()) } };
    confirmation_dialog(visitor, act, (&run.id, run.seq), &question, "")
}

/// The button that rolls the version of the fleet before this one out, as `oast fleet promote` does.
pub(super) fn promote_version(visitor: &PageVisitor, fleet: &v1::Fleet) -> Html {
    let view = visitor.api.farm.view();
    let target = view.fleets().get(fleet.name.as_str());
    match target.and_then(|target| view.next_promotion(target)) {
        Some((from, version)) => {
            promotion_button(visitor, fleet, from.spec.name.as_str(), version, &html! {})
        }
        None => html! {},
    }
}

/// The button that rolls out a version which the fleet `from` runs.
pub(super) fn promotion_button(
    visitor: &PageVisitor,
    fleet: &v1::Fleet,
    from: &str,
    version: &VersionRef,
    changes: &Html,
) -> Html {
    let view = visitor.api.farm.view();
    let target = view.fleets().get(fleet.name.as_str());
    let (act, to) = (PageAction::PromoteVersion, version.to_string());
    let question = html! {
        p { "Rolls out " (words::version_link(&to)) " from " (from) " to "
            (words::format_count(fleet.total as usize, "instance")) " of " (fleet.name) ". " (act.meaning()) }
        (changes)
        @if target.is_some_and(|target| view.has_rejected(target, version)) {
            p.note { "Warning: " (to) " was rejected or rolled back on " (fleet.name) " before." }
        }
        @for warning in view.rejection_warnings(version, target) { p.note { "Warning: " (warning) } }
        input type="hidden" name="version" value=(to);
    };
    confirmation_form(visitor, act, &fleet.name, fleet.seq, &question, &to)
}

/// The form that approves at once, for a page that shows the effect; `None` if it would be refused.
pub(super) fn approve_form(visitor: &PageVisitor, rollout: &v1::Rollout) -> Option<Html> {
    let (act, id) = (PageAction::Approve, &rollout.id);
    let comment = html! {
        input name="reason" maxlength="200" autocomplete="off" aria-label="Comment" placeholder="Comment";
    };
    offers::is_offered(visitor, act, id, "")
        .then(|| action_form(visitor, act, (id, rollout.seq), &comment, act.label()))
}

/// The button that aborts a rollout instead of approving it.
pub(super) fn reject_button(visitor: &PageVisitor, rollout: &v1::Rollout, effect: &str) -> Html {
    let (act, id) = (PageAction::AbortRollout, &rollout.id);
    if !offers::is_offered(visitor, act, id, "") {
        return html! {};
    }
    let fields = html! {
        p { (effect) }
        (reason_field())
        input type="hidden" name="decision" value="reject";
    };
    let submit = format!("Reject {}", rollout.new_release());
    let form = action_form(visitor, act, (id, rollout.seq), &fields, &submit);
    dialog_button(&format!("act-reject-{id}"), "Reject", form)
}

fn confirmation_form(
    visitor: &PageVisitor,
    act: PageAction,
    on: &str,
    seq: u64,
    question: &Html,
    to: &str,
) -> Html {
    if visitor.form.is_none() || !offers::is_offered(visitor, act, on, to) {
        return html! {};
    }
    confirmation_dialog(visitor, act, (on, seq), question, to)
}

fn confirmation_dialog(
    visitor: &PageVisitor,
    act: PageAction,
    (on, seq): (&str, u64),
    question: &Html,
    to: &str,
) -> Html {
    let fields = html! { (question) @if act.has_reason() { (reason_field()) } };
    let submit = match to {
        "" => format!("{} {on}", act.label()),
        version => format!("{} {version} to {on}", act.label()),
    };
    let form = action_form(visitor, act, (on, seq), &fields, &submit);
    dialog_button(&format!("act-{}-{on}", act.name()), act.label(), form)
}

fn reason_field() -> Html {
    html! { label { span { "Reason" } input name="reason" maxlength="200" autocomplete="off"; } }
}

/// A form that posts an action on an object, given with the state that the visitor sees.
pub(super) fn action_form(
    visitor: &PageVisitor,
    act: PageAction,
    (on, seq): (&str, u64),
    fields: &Html,
    submit: &str,
) -> Html {
    html! {
        form action={ "/act/" (act.name()) } method="post" {
            (fields)
            input type="hidden" name="form" value=(visitor.form.as_deref().unwrap_or_default());
            input type="hidden" name="on" value=(on);
            input type="hidden" name="seq" value=(seq);
            button.main { (submit) }
        }
    }
}

/// A button that opens a form in the middle of the screen. A popover needs no script to open, and
/// closes on Escape or a click elsewhere.
pub(super) fn dialog_button(id: &str, label: &str, form: Html) -> Html {
    html! {
        button type="button" popovertarget=(id) { (label) " …" }
        dialog.act id=(id) popover aria-label=(label) {
            div.title {
                h2 { (label) }
                button.link.count type="button" popovertarget=(id) popovertargetaction="hide" { "Close" }
            }
            (form)
        }
    }
}

#[derive(Deserialize)]
struct ActionForm {
    form: String,
    on: String,
    seq: u64,
    #[serde(default)]
    reason: String,
    /// The version that a fleet is rolled back or promoted to.
    #[serde(default)]
    version: String,
    /// `reject` if a rollout is aborted instead of being approved.
    #[serde(default)]
    decision: String,
}

pub(super) async fn handle_action(
    State(api): State<ApiService>,
    Extension(visitor): Extension<PageVisitor>,
    Path(what): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Response {
    let Some(act) = ACTS.into_iter().find(|act| act.name() == what) else {
        return (StatusCode::NOT_FOUND, "no such action\n").into_response();
    };
    let is_foreign = session::is_foreign(&uri, &headers);
    match perform_action(&api, &visitor, act, is_foreign, &body).await {
        Ok(place) => redirect_local(&place),
        Err(status) => {
            api.audit_denial(&visitor.caller, &format!("pressed {what} on"), &status);
            page::error_page(&api, &visitor, &status)
        }
    }
}

/// Performs the action and returns the page that shows its result.
async fn perform_action(
    api: &ApiService,
    visitor: &PageVisitor,
    act: PageAction,
    is_foreign: bool,
    body: &str,
) -> Result<String, Status> {
    if body.len() > FORM_MAX {
        return Err(Status::new(
            Code::InvalidArgument,
            "the submitted form is too large",
        ));
    }
    let sent: ActionForm = session::parse_form(body)?;
    let form = &sent.form;
    visitor.check_form(form, is_foreign)?;
    let (on, seq, version) = (&sent.on, sent.seq, &sent.version);
    let press = format!("{form} {} {on} {seq} {version}", act.name());
    let request_id = format!("page-{}", Digest::of(press.as_bytes()).short());
    let reason = match (sent.decision.as_str(), sent.reason.trim()) {
        ("reject", "") => "release rejected".to_owned(),
        ("reject", reason) => format!("release rejected: {reason}"),
        (_, "") => "from the page".to_owned(),
        (_, reason) => reason.to_owned(),
    };
    Ok(match act {
        PageAction::CancelRun => {
            let request = v1::CancelRunRequest {
                request_id,
                run: sent.on,
                reason,
            };
            let run = api
                .runs
                .cancel_run(visitor.api_request(request))
                .await?
                .into_inner();
            format!("/runs/{}", run.id)
        }
        PageAction::PermitRun => {
            let request = v1::PermitRunRequest {
                request_id,
                run: sent.on,
            };
            let run = api.runs.permit_run(visitor.api_request(request)).await?;
            format!("/runs/{}", run.into_inner().id)
        }
        PageAction::RetryRun => {
            let request = v1::RetryRunRequest {
                request_id,
                run: sent.on,
                ..v1::RetryRunRequest::default()
            };
            let run = api
                .runs
                .retry_run(visitor.api_request(request))
                .await?
                .into_inner();
            format!("/runs/{}", run.id)
        }
        PageAction::AbortRollout => {
            let request = v1::AbortRolloutRequest {
                request_id,
                rollout: sent.on,
                reason,
            };
            let rollout = api
                .fleets
                .abort_rollout(visitor.api_request(request))
                .await?
                .into_inner();
            format!("/rollouts/{}", rollout.id)
        }
        PageAction::Pause
        | PageAction::Resume
        | PageAction::SkipHook
        | PageAction::Promote
        | PageAction::Approve => {
            let request = v1::SteerRolloutRequest {
                request_id,
                rollout: sent.on,
                what: act.name().to_owned(),
                reason,
            };
            let rollout = api
                .fleets
                .steer_rollout(visitor.api_request(request))
                .await?
                .into_inner();
            format!("/rollouts/{}", rollout.id)
        }
        PageAction::Freeze | PageAction::Thaw => {
            let page = format!("/fleets/{}", sent.on);
            let request = v1::FreezeRequest {
                request_id,
                fleet: sent.on,
                frozen: act == PageAction::Freeze,
                reason,
            };
            api.fleets.freeze(visitor.api_request(request)).await?;
            page
        }
        PageAction::Restart => {
            let request = v1::RestartFleetRequest {
                request_id,
                fleet: sent.on,
                instances: Vec::new(),
                reason,
            };
            let rollout = api
                .fleets
                .restart_fleet(visitor.api_request(request))
                .await?;
            format!("/rollouts/{}", rollout.into_inner().id)
        }
        // A request without a version would be a rollback.
        PageAction::PromoteVersion if sent.version.is_empty() => {
            return Err(Status::new(
                Code::InvalidArgument,
                "the form does not specify a version",
            ));
        }
        PageAction::RollBack | PageAction::PromoteVersion => {
            let rollback = act == PageAction::RollBack;
            let request = v1::BeginRolloutRequest {
                request_id,
                fleet: sent.on,
                // An explicit rollback target applies even if it was rolled back before.
                again: rollback && !sent.version.is_empty(),
                rollback,
                version: sent.version,
                reason,
                ..v1::BeginRolloutRequest::default()
            };
            let fleet = api
                .fleets
                .begin_rollout(visitor.api_request(request))
                .await?
                .into_inner();
            format!("/fleets/{}", fleet.name)
        }
    })
}

//! The words of notifications.

use oast_model::excerpt;
use oast_model::names::TeamName;
use oast_model::reason::{EndReason, ReasonCode};
use oast_model::resource::NotificationEvent;

use super::{failure, one_line};
use crate::state::TeamNotice;

/// Digits of a commit id that a message shows.
const COMMIT_DIGITS: usize = 12;
/// Characters of a title or a line.
const LINE_MAX: usize = 400;

/// A notification in plain text. No part contains a line break or a control character.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoticeText {
    /// What happened.
    pub title: String,
    /// The commit, the cause and remarks.
    pub lines: Vec<String>,
    /// The path of the page to link to.
    pub path: String,
}

impl NoticeText {
    /// The words for a notice that stands for `replaced` earlier ones.
    pub fn of(notice: &TeamNotice, replaced: u32) -> NoticeText {
        let mut lines = failure::failure_lines(notice, commit_line(notice));
        let settings: Vec<String> = notice.settings.iter().map(ToString::to_string).collect();
        lines.extend((!settings.is_empty()).then(|| format!("Settings: {}", settings.join(", "))));
        let is_users = notice.by.is_some() && notice.event != NotificationEvent::Rollback;
        let reason = notice.reason.as_ref().map(|reason| match reason {
            EndReason::Text(note) if is_users => note.clone(),
            reason => reason.to_string(),
        });
        lines.extend(notice.by.as_ref().map(|user| format!("By: {user}")));
        lines.extend(reason.map(|reason| format!("Reason: {reason}")));
        let error = excerpt::error_line(&notice.details);
        lines.extend(error.map(|line| format!("Error: {line}")));
        if notice.is_resolved {
            lines.push("This message was delayed, and the state has changed since.".to_owned());
        }
        match replaced {
            0 => {}
            1 => lines.push("This message also covers 1 earlier event.".to_owned()),
            _ => lines.push(format!(
                "This message also covers {replaced} earlier events."
            )),
        }
        let path = match (notice.rollout, &notice.fleet, notice.run) {
            (Some(rollout), _, _) => format!("/rollouts/{rollout}"),
            (None, Some(fleet), _) => format!("/fleets/{fleet}"),
            (None, None, Some(run)) => format!("/runs/{run}"),
            (None, None, None) => "/".to_owned(),
        };
        NoticeText {
            title: truncate_to_line(&notice_title(notice)),
            lines: lines.iter().map(|line| truncate_to_line(line)).collect(),
            path,
        }
    }

    /// The message of `oast notify test`.
    pub fn sample(team: &TeamName, rule: &str, user: &str) -> NoticeText {
        NoticeText {
            title: format!("Test message for notification rule {rule} in team {team}"),
            lines: vec![truncate_to_line(&format!("By: {user}"))],
            path: "/".to_owned(),
        }
    }
}

fn truncate_to_line(text: &str) -> String {
    let line = one_line(text);
    match line.char_indices().nth(LINE_MAX) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}

fn notice_title(notice: &TeamNotice) -> String {
    fn shown(value: Option<&impl ToString>) -> String {
        value.map(ToString::to_string).unwrap_or_default()
    }
    let (fleet, version) = (shown(notice.fleet.as_ref()), shown(notice.version.as_ref()));
    let (repository, branch) = (
        shown(notice.repository.as_ref()),
        shown(notice.branch.as_ref()),
    );
    match (notice.event, &notice.restored) {
        (NotificationEvent::Approval, _) => format!("Approval needed: {version} on fleet {fleet}"),
        (NotificationEvent::Paused, _) => format!("Rollout paused: {version} on fleet {fleet}"),
        (NotificationEvent::Rollback, Some(_)) if was_never_deployed(notice) => {
            let is_same = notice.version == notice.restored;
            let change = if is_same { "a change to " } else { "" };
            format!("Not deployed: {change}{version} on fleet {fleet}")
        }
        (NotificationEvent::Rollback, Some(restored))
            if notice.version.as_ref() == Some(restored) =>
        {
            format!("Rolled back: a change to {version} on fleet {fleet}")
        }
        (NotificationEvent::Rollback, Some(restored)) => {
            format!("Rolled back: fleet {fleet} from {version} to {restored}")
        }
        (NotificationEvent::Rollback, None) => {
            format!("Rollout failed: {version} on fleet {fleet}")
        }
        (NotificationEvent::Broken, _) => format!("Broken: branch {branch} of {repository}"),
        (NotificationEvent::Fixed, _) => format!("Fixed: branch {branch} of {repository}"),
        (NotificationEvent::Revoked, _) => {
            format!("Revoked: {version}, which is running on fleet {fleet}")
        }
        (NotificationEvent::Unreachable, _) => format!("Unreachable: repository {repository}"),
        (NotificationEvent::Failure | NotificationEvent::Recovery, _) => {
            failure::failure_title(notice, &fleet)
        }
    }
}

/// Whether the rollout ended before its first batch, so that there was nothing to roll back.
fn was_never_deployed(notice: &TeamNotice) -> bool {
    let code = notice.reason.as_ref().and_then(EndReason::code);
    let is_unchanged = matches!(code.as_deref(), Some(ReasonCode::FleetUnchanged { .. }));
    // A user's rollback can succeed without a batch.
    is_unchanged && notice.by.is_none()
}

fn commit_line(notice: &TeamNotice) -> Option<String> {
    let commit: String = notice
        .commit
        .as_ref()?
        .chars()
        .take(COMMIT_DIGITS)
        .collect();
    let label = match notice.event {
        NotificationEvent::Unreachable => "Last known commit",
        _ => "Commit",
    };
    let subject = notice.subject.as_ref().map(|it| format!(" \"{it}\""));
    // The address would become a second link.
    let author = notice
        .author
        .as_deref()
        .and_then(|it| it.split(" <").next());
    let author = author.map(|name| format!(" by {name}"));
    let (subject, author) = (subject.unwrap_or_default(), author.unwrap_or_default());
    Some(format!("{label}: {commit}{subject}{author}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_reason_is_reworded() {
        let notice = TeamNotice {
            // Stored text.
            reason: Some("gate shut: 3 errors".into()),
            ..TeamNotice::new(NotificationEvent::Paused, "shop".parse().unwrap())
        };
        let text = NoticeText::of(&notice, 0);
        assert_eq!(text.lines, ["Reason: gate failed: 3 errors"]);
    }

    #[test]
    fn a_rollout_that_changed_no_instance_is_not_called_rolled_back() {
        let reason = ReasonCode::FleetUnchanged {
            fleet: "web-prod".parse().unwrap(),
            cause: Box::new("hook `migrate` exited with code 1".into()),
        };
        let notice = TeamNotice {
            fleet: "web-prod".parse().ok(),
            version: "web:3".parse().ok(),
            restored: "web:2".parse().ok(),
            reason: Some(reason.into()),
            ..TeamNotice::new(NotificationEvent::Rollback, "shop".parse().unwrap())
        };
        let title = NoticeText::of(&notice, 0).title;
        assert_eq!(title, "Not deployed: web:3 on fleet web-prod");
    }

    #[test]
    fn a_request_for_approval_names_the_changed_settings() {
        let notice = TeamNotice {
            settings: vec![oast_model::release::SettingChange::Changed(
                "env.URL".to_owned(),
            )],
            ..TeamNotice::new(NotificationEvent::Approval, "shop".parse().unwrap())
        };
        assert_eq!(
            NoticeText::of(&notice, 0).lines,
            ["Settings: changes env.URL"]
        );
    }
}

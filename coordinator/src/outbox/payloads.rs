//! The request bodies for Slack, Microsoft Teams and webhooks.
//!
//! Commit messages, branch names and log lines go only into fields that the service does not
//! interpret, so they cannot mention, format or link anything.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use oast_daemon::secret::Secret;
use oast_ledger::delivery::NoticeText;
use oast_model::time::Timestamp;
use ring::hmac;
use serde_json::{Value, json};

use super::OutgoingNotice;

const LINK_TEXT: &str = "Open in Oast";
/// Marks a key in Base64, as the Standard Webhooks libraries write it.
const ENCODED_KEY: &str = "whsec_";

/// One block per line keeps each below Slack's limit of 3,000 characters, even when escaped.
pub(super) fn slack_payload(text: &NoticeText, link: &str) -> Value {
    let escape = |text: &str| {
        let text = text.replace('&', "&amp;");
        text.replace('<', "&lt;").replace('>', "&gt;")
    };
    let section = |text: Value| json!({ "type": "section", "text": text });
    let lines = std::iter::once(&text.title).chain(&text.lines);
    let plain = lines.map(|it| json!({ "type": "plain_text", "text": escape(it), "emoji": false }));
    let link = format!("<{}|{LINK_TEXT}>", escape(link));
    let link = json!({ "type": "mrkdwn", "text": link, "verbatim": true });
    json!({
        "text": escape(&text.title),
        "mrkdwn": false,
        "unfurl_links": false,
        "blocks": plain.chain([link]).map(section).collect::<Vec<Value>>(),
    })
}

/// An Adaptive Card. Unlike a `TextBlock`, a `TextRun` has no Markdown.
pub(super) fn teams_payload(text: &NoticeText, link: &str) -> Value {
    let block = |line: &str, weight: &str| {
        // Cards expand `{{DATE(...)}}` and `{{TIME(...)}}` in any text.
        let line = line.replace("{{", "{\u{200b}{");
        let run = json!({ "type": "TextRun", "text": line, "weight": weight });
        json!({ "type": "RichTextBlock", "inlines": [run] })
    };
    let mut body = vec![block(&text.title, "bolder")];
    body.extend(text.lines.iter().map(|line| block(line, "default")));
    json!({
        "type": "message",
        "attachments": [{
            "contentType": "application/vnd.microsoft.card.adaptive",
            "contentUrl": null,
            "content": {
                "type": "AdaptiveCard",
                "version": "1.2",
                "body": body,
                "actions": [{ "type": "Action.OpenUrl", "title": LINK_TEXT, "url": link }],
            },
        }],
    })
}

/// The event as docs/reference/notifications.md describes it.
pub(super) fn webhook_payload(outgoing: &OutgoingNotice<'_>, link: &str) -> Value {
    fn shown(value: Option<&impl ToString>) -> Value {
        value.map(ToString::to_string).into()
    }
    let notice = outgoing.notice;
    json!({
        "id": outgoing.id,
        "event": notice.map_or("test", |it| it.event.as_str()),
        "time": outgoing.at.to_string(),
        "team": outgoing.team.as_str(),
        "rule": outgoing.rule.name,
        "title": outgoing.text.title,
        "lines": outgoing.text.lines,
        "url": link,
        "repository": shown(notice.and_then(|it| it.repository.as_ref())),
        "branch": shown(notice.and_then(|it| it.branch.as_ref())),
        "commit": shown(notice.and_then(|it| it.commit.as_ref())),
        "run": shown(notice.and_then(|it| it.run.as_ref())),
        "fleet": shown(notice.and_then(|it| it.fleet.as_ref())),
        "otherFleets": notice.and_then(|it| it.incident.as_ref()).map_or(&[][..], |it| &it.others),
        "job": shown(notice.and_then(|it| it.job.as_ref()).map(|(job, _)| job)),
        "rollout": shown(notice.and_then(|it| it.rollout.as_ref())),
        "version": shown(notice.and_then(|it| it.version.as_ref())),
        "resolved": notice.is_some_and(|it| it.is_resolved),
    })
}

/// The headers of the Standard Webhooks specification. The signature covers the id and the time, so
/// a receiver can refuse a replayed request.
pub(super) fn signed_headers(
    key: &Secret<String>,
    id: &str,
    now: Timestamp,
    body: &str,
) -> [(&'static str, String); 3] {
    let encoded = key.expose().strip_prefix(ENCODED_KEY);
    let decoded = encoded.and_then(|encoded| BASE64.decode(encoded).ok());
    let bytes = decoded.unwrap_or_else(|| key.expose().as_bytes().to_vec());
    let seconds = now.as_millis() / 1_000;
    let content = format!("{id}.{seconds}.{body}");
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, &bytes),
        content.as_bytes(),
    );
    [
        ("webhook-id", id.to_owned()),
        ("webhook-timestamp", seconds.to_string()),
        ("webhook-signature", format!("v1,{}", BASE64.encode(tag))),
    ]
}

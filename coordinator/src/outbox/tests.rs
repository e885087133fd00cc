//! What Slack, Teams, webhooks and a mail server receive.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::thread::JoinHandle;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use oast_daemon::config::parse_config;
use oast_daemon::secret::Secret;
use oast_http::testing::ScriptedServer;
use oast_ledger::state::TeamNotice;
use oast_model::resource::{NotificationEvent, NotificationMedium, NotificationRule};
use oast_model::time::Timestamp;
use serde_json::Value;

use super::*;
use crate::config::{CoordinatorConfig, MailConfig, MailSecurity, NotificationsConfig};

const HOSTILE: &str =
    "<!channel> <http://x.example|y> [a](b) *c* {{DATE(1)}} =?x?= \"é\"\r\nBcc: z\r\n.\r\n";
const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

fn rule() -> NotificationRule {
    NotificationRule {
        name: "ops".to_owned(),
        slack: None,
        teams: None,
        email: None,
        webhook: None,
        signing_key: None,
        events: Vec::new(),
        fleets: Vec::new(),
        repositories: Vec::new(),
    }
}

/// A broken branch whose every text is `text`.
fn notice(text: &str) -> TeamNotice {
    TeamNotice {
        repository: Some("web".parse().unwrap()),
        branch: Some(text.to_owned()),
        commit: Some("0123456789abcdef".to_owned()),
        subject: Some(text.to_owned()),
        run: Some("r-7".parse().unwrap()),
        reason: Some(text.into()),
        details: vec![format!("error: {}", text.replace('\r', ""))],
        ..TeamNotice::new(NotificationEvent::Broken, "shop".parse().unwrap())
    }
}

fn outgoing<'a>(notice: &'a TeamNotice, rule: &'a NotificationRule) -> OutgoingNotice<'a> {
    OutgoingNotice {
        id: "id1".to_owned(),
        at: NOW,
        team: &notice.team,
        rule,
        text: NoticeText::of(notice, 0),
        notice: Some(notice),
    }
}

async fn send(
    config: &NotificationsConfig,
    medium: NotificationMedium,
    address: &str,
) -> Result<(), AttemptFailure> {
    let notifier = Notifier::new(config, "https://oast.example.com");
    let (notice, rule) = (notice(HOSTILE), rule());
    let key = (medium == NotificationMedium::Webhook).then(|| Secret::new("key".to_owned()));
    let (address, outgoing) = (Secret::new(address.to_owned()), outgoing(&notice, &rule));
    notifier
        .send_to(medium, &address, key.as_ref(), &outgoing, NOW)
        .await
}

fn allowing(server: &ScriptedServer) -> NotificationsConfig {
    NotificationsConfig {
        allow: vec![server.address.to_string()],
        ..NotificationsConfig::default()
    }
}

/// The head and the body of the request for a hostile notice.
async fn request_for(medium: NotificationMedium) -> (String, String) {
    let server = ScriptedServer::start(&[("200 OK", "ok")]);
    send(&allowing(&server), medium, &server.url("/hook"))
        .await
        .unwrap();
    let request = server.requests().remove(0);
    let (head, body) = request.split_once("\n\n").unwrap();
    assert!(head.contains("content-type: application/json"), "{head}");
    (head.to_owned(), body.to_owned())
}

#[tokio::test]
async fn slack_gets_plain_text_and_one_link() {
    let (_, body) = request_for(NotificationMedium::Slack).await;
    assert_eq!(body.matches('<').count(), 1, "{body}");
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(body["mrkdwn"], false);
    let (link, lines) = body["blocks"].as_array().unwrap().split_last().unwrap();
    assert_eq!(
        link["text"]["text"],
        "<https://oast.example.com/runs/r-7|Open in Oast>"
    );
    assert!(
        lines
            .iter()
            .all(|line| line["text"]["type"] == "plain_text")
    );
    assert!(body["text"].as_str().unwrap().contains("&lt;!channel&gt;"));
}

#[tokio::test]
async fn teams_gets_a_card_without_markdown() {
    let (_, body) = request_for(NotificationMedium::Teams).await;
    assert!(!body.contains("{{DATE"), "{body}");
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(body["type"], "message");
    let attachment = &body["attachments"][0];
    assert_eq!(
        attachment["contentType"],
        "application/vnd.microsoft.card.adaptive"
    );
    let card = &attachment["content"];
    let blocks = card["body"].as_array().unwrap();
    assert!(
        blocks
            .iter()
            .all(|block| block["inlines"][0]["type"] == "TextRun")
    );
    assert_eq!(
        card["actions"][0]["url"],
        "https://oast.example.com/runs/r-7"
    );
}

#[test]
fn the_longest_texts_fit_the_limits_of_slack_teams_and_mail() {
    for letter in ["&", "\u{1f600}", "\"", "a"] {
        let (notice, rule) = (notice(&letter.repeat(10_000)), rule());
        let outgoing = outgoing(&notice, &rule);
        let slack = payloads::slack_payload(&outgoing.text, "https://oast.example.com");
        let blocks = slack["blocks"].as_array().unwrap();
        let length = |block: &Value| block["text"]["text"].as_str().unwrap().chars().count();
        assert!(blocks.len() <= 50 && blocks.iter().all(|block| length(block) <= 3_000));
        assert!(
            payloads::teams_payload(&outgoing.text, "")
                .to_string()
                .len()
                <= 28_000
        );
        let message = mail::compose_mail("a@example.com", &["b@example.com"], &outgoing, "");
        assert!(message.is_ascii() && message.lines().all(|line| line.len() <= 998));
    }
}

#[tokio::test]
async fn a_webhook_is_signed_with_its_id_and_time() {
    let (head, body) = request_for(NotificationMedium::Webhook).await;
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, b"key");
    let tag = ring::hmac::sign(&key, format!("id1.1700000000.{body}").as_bytes());
    let signature = format!("webhook-signature: v1,{}", BASE64.encode(tag)).to_lowercase();
    for header in [
        "webhook-id: id1",
        "webhook-timestamp: 1700000000",
        &signature,
    ] {
        assert!(head.contains(header), "{header} in {head}");
    }
    let signed = |key: &str| payloads::signed_headers(&Secret::new(key.to_owned()), "a", NOW, "b");
    assert_eq!(signed("whsec_a2V5"), signed("key"));
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(
        (&body["event"], &body["branch"]),
        (&"broken".into(), &HOSTILE.into())
    );
    assert_eq!(
        (&body["run"], &body["fleet"]),
        (&"r-7".into(), &Value::Null)
    );
}

#[tokio::test]
async fn answers_are_classified_without_the_address_or_the_receivers_text() {
    for (head, body, failure) in [
        (
            "429 Slow\r\nRetry-After: 7",
            "",
            DeliveryFailure::Throttled(7_000),
        ),
        ("502 Bad", "private words", DeliveryFailure::Unavailable),
        ("400 Bad", "invalid_payload", DeliveryFailure::Rejected),
        ("404 Gone", "no_service", DeliveryFailure::Misconfigured),
        (
            "302 Found\r\nLocation: /private",
            "",
            DeliveryFailure::Misconfigured,
        ),
    ] {
        let server = ScriptedServer::start(&[(head, body)]);
        let url = server.url("/private");
        let sent = send(&allowing(&server), NotificationMedium::Slack, &url).await;
        let (found, message) = sent.unwrap_err();
        assert_eq!(found, failure);
        assert!(!message.contains("private"), "{message}");
        assert!(!body.contains('_') || message.contains(body), "{message}");
    }
    let config = NotificationsConfig::default();
    let sent = send(&config, NotificationMedium::Slack, "private").await;
    assert!(matches!(sent, Err((DeliveryFailure::Misconfigured, why)) if !why.contains("private")));
}

#[tokio::test]
async fn a_receiver_on_this_machine_needs_the_operators_permission() {
    let server = ScriptedServer::start(&[("200 OK", "ok")]);
    let port = server.address.port();
    for host in ["127.0.0.1", "localhost", "2130706433", "[::ffff:127.0.0.1]"] {
        let (config, url) = (
            NotificationsConfig::default(),
            format!("http://{host}:{port}/"),
        );
        let (_, message) = send(&config, NotificationMedium::Teams, &url)
            .await
            .unwrap_err();
        assert!(message.contains("a loopback address"), "{message}");
    }
    assert_eq!(server.requests(), [""; 0]);
}

/// A mail server that sends these replies in order, and returns the lines that it has read.
fn mail_server(
    security: MailSecurity,
    replies: &'static [&'static str],
) -> (NotificationsConfig, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mail = MailConfig {
        server: listener.local_addr().unwrap().to_string(),
        from: "oast@example.com".to_owned(),
        security,
        user: None,
        password_file: None,
    };
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
        let mut read = Vec::new();
        for reply in replies {
            write!(stream, "{reply}\r\n").unwrap();
            for line in lines.by_ref().map_while(Result::ok) {
                let is_last = !reply.starts_with("354") || line == ".";
                read.push(line);
                if is_last {
                    break;
                }
            }
        }
        read
    });
    let config = NotificationsConfig {
        mail: Some(mail),
        ..NotificationsConfig::default()
    };
    (config, server)
}

#[tokio::test]
async fn mail_reaches_the_accepted_recipients_and_no_text_becomes_a_header() {
    let replies = &[
        "220 x",
        "250-x\r\n250 SIZE",
        "250 ok",
        "550 5.1.1 b@example.com",
        "250 ok",
        "354 go",
        "250 ok",
    ];
    let (config, server) = mail_server(MailSecurity::None, replies);
    let sent = send(
        &config,
        NotificationMedium::Email,
        "b@example.com, c@example.com",
    )
    .await;
    let refusal = "the mail server refused recipient 1 of 2 with 550 5.1.1";
    assert_eq!(sent, Err((DeliveryFailure::Rejected, refusal.to_owned())));
    let lines = server.join().unwrap();
    assert_eq!(lines[3], "RCPT TO:<c@example.com>");
    assert_eq!(lines[lines.len() - 2..], [".", "QUIT"]);
    let text = lines.join("\n");
    assert!(
        text.is_ascii() && !text.split("\n\n").next().unwrap().contains("\nBcc"),
        "{text}"
    );
    assert!(text.contains("\nMessage-ID: <id1@example.com>\n"), "{text}");
}

#[tokio::test]
async fn mail_waits_for_a_busy_server_and_never_falls_back_to_plain_text() {
    let cases: [(MailSecurity, &'static [&'static str], DeliveryFailure); 3] = [
        (
            MailSecurity::None,
            &["421 busy"],
            DeliveryFailure::Unavailable,
        ),
        (
            MailSecurity::None,
            &["220 x", "250 x", "250 ok", "451 later"],
            DeliveryFailure::Unavailable,
        ),
        (
            MailSecurity::Starttls,
            &["220 x", "250 x", "502 no"],
            DeliveryFailure::Misconfigured,
        ),
    ];
    for (security, replies, failure) in cases {
        let (config, server) = mail_server(security, replies);
        let sent = send(&config, NotificationMedium::Email, "b@example.com").await;
        assert_eq!(sent.unwrap_err().0, failure);
        assert_eq!(server.join().unwrap().len(), replies.len() - 1);
        let sent = send(&config, NotificationMedium::Email, "b@example.com>\rDATA").await;
        assert!(sent.unwrap_err().1.contains("separated by commas"));
    }
}

#[test]
fn outbox_settings_are_validated_and_determine_the_base_url() {
    let read = |more: &str| {
        let text =
            format!("farm = 'acme'\nmember = 1\npeers = {{ 1 = 'm1.example.com:7444' }}\n{more}");
        parse_config::<CoordinatorConfig>(&text, "c.toml", &[], &|_| None)
    };
    for (more, expected) in [
        ("", "https://0.0.0.0:7443"),
        ("listen = '0.0.0.0:7443'", "https://m1.example.com:7443"),
        (
            "public_url = 'https://oast.example.com/'",
            "https://oast.example.com",
        ),
    ] {
        assert_eq!(
            read(more).unwrap().base_url("https://0.0.0.0:7443"),
            expected
        );
    }
    let below = read("public_url = 'https://example.com/oast'").unwrap_err();
    assert!(below.to_string().contains("path, query"), "{below}");
    let wrong = "public_url = 'oast'\n[notifications]\nallow = ['x']\ndeny = ['y']\n\
        [notifications.mail]\nserver = 'z'\nfrom = 'a b'\nuser = 'u'\nsecurity = 'none'";
    let error = read(wrong).unwrap_err().to_string();
    for key in [
        "public_url",
        "allow",
        "deny",
        "server",
        "from",
        "user",
        "security",
    ] {
        assert!(error.contains(&format!("{key}:")), "{key} in {error}");
    }
}

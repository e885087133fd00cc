//! Sends a plain-text message through the operator's mail server (RFC 5321, 3207 and 4954).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mail_builder::MessageBuilder;
use mail_builder::headers::raw::Raw;
use oast_daemon::secret::Secret;
use oast_http::{HttpDialer, HttpStream, ProxyDestination, TrustStore, printable_line};
use oast_ledger::state::DeliveryFailure;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use super::notifier::misconfigured_failure;
use super::{AttemptFailure, OutgoingNotice};
use crate::config::{MailConfig, MailSecurity, is_mail_address};

/// Limits connecting, and the TLS handshake.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
/// Recipients of one rule. Every server accepts at least twice as many.
const RECIPIENTS_MAX: usize = 50;
/// Bytes of one reply.
const REPLY_BYTES_MAX: u64 = 16 << 10;

/// A client of the farm's mail server. It opens one connection per message.
#[derive(Debug)]
pub(super) struct Mailer {
    config: MailConfig,
    dialer: HttpDialer,
}

/// A server's reply: its code, and its lines without the code.
struct SmtpReply {
    code: u16,
    lines: Vec<String>,
}

struct SmtpSession(BufReader<HttpStream>);

impl Mailer {
    pub(super) fn new(config: MailConfig) -> Mailer {
        let dialer = HttpDialer::new(TrustStore::default(), CONNECT_LIMIT);
        Mailer { config, dialer }
    }

    /// Sends a notice to the addresses in a rule's secret. The caller limits the time.
    pub(super) async fn send(
        &self,
        addresses: &str,
        outgoing: &OutgoingNotice<'_>,
        link: &str,
    ) -> Result<(), AttemptFailure> {
        let recipients = addresses.split([',', ';', '\n']).map(str::trim);
        let recipients: Vec<&str> = recipients.filter(|it| !it.is_empty()).collect();
        let count = recipients.len();
        if !(1..=RECIPIENTS_MAX).contains(&count)
            || !recipients.iter().all(|it| is_mail_address(it))
        {
            return Err(misconfigured_failure(format!(
                "the rule's secret must contain 1 to {RECIPIENTS_MAX} addresses such as \
                 ops@example.com, separated by commas"
            )));
        }
        let mut session = self.open().await?;
        let sender = format!("MAIL FROM:<{}>", self.config.from);
        session.ask(&sender).await?.require(250, "the sender")?;
        let mut refusals = Vec::new();
        for (position, recipient) in (1..).zip(&recipients) {
            let reply = session.ask(&format!("RCPT TO:<{recipient}>")).await?;
            let what = format!("recipient {position} of {count}");
            // The text of the reply usually repeats the address, which is secret.
            match reply.without_text().require(250, &what) {
                Ok(_) => {}
                Err((DeliveryFailure::Misconfigured, refusal)) => refusals.push(refusal),
                Err(failure) => return Err(failure),
            }
        }
        if refusals.len() == count {
            return Err(misconfigured_failure(refusals.remove(0)));
        }
        session.ask("DATA").await?.require(354, "the message")?;
        let message = compose_mail(&self.config.from, &recipients, outgoing, link);
        let reply = session.ask(&format!("{message}.")).await?;
        let accepted = reply.without_text().require(250, "the message");
        // The message is sent or refused, whatever becomes of the connection.
        let _ = session.write("QUIT").await;
        match (accepted, refusals.into_iter().next()) {
            (Err((DeliveryFailure::Misconfigured, refusal)), _) | (Ok(_), Some(refusal)) => {
                Err((DeliveryFailure::Rejected, refusal))
            }
            (accepted, _) => accepted.map(drop),
        }
    }

    /// Connects, secures the connection and signs in.
    async fn open(&self) -> Result<SmtpSession, AttemptFailure> {
        let server = self.config.server.parse::<ProxyDestination>();
        let server = server.map_err(|error| misconfigured_failure(error.to_string()))?;
        let failed = |error: oast_http::HttpDialError| {
            let message = format!("cannot connect to the mail server {server}: {error}");
            (DeliveryFailure::Unavailable, message)
        };
        let stream = self.dialer.connect(&server.host, server.port).await;
        let mut stream = stream.map_err(failed)?;
        if self.config.security == MailSecurity::Tls {
            let secured = self.dialer.start_tls(stream, &server.host).await;
            stream = secured.map_err(failed)?;
        }
        let mut session = SmtpSession(BufReader::new(stream));
        session.read().await?.require(220, "the connection")?;
        let hello = format!("EHLO {}", domain_of(&self.config.from));
        let mut offers = session.ask(&hello).await?.require(250, "the greeting")?;
        if self.config.security == MailSecurity::Starttls {
            let what = "STARTTLS, which `notifications.mail.security` requires,";
            session.ask("STARTTLS").await?.require(220, what)?;
            // This drops buffered bytes, which arrived without protection.
            let secured = self.dialer.start_tls(session.0.into_inner(), &server.host);
            session = SmtpSession(BufReader::new(secured.await.map_err(failed)?));
            offers = session.ask(&hello).await?.require(250, "the greeting")?;
        }
        self.sign_in(&mut session, &offers).await?;
        Ok(session)
    }

    async fn sign_in(
        &self,
        session: &mut SmtpSession,
        offers: &SmtpReply,
    ) -> Result<(), AttemptFailure> {
        let (Some(user), Some(file)) = (&self.config.user, &self.config.password_file) else {
            return Ok(());
        };
        let password = tokio::fs::read_to_string(file).await.map_err(|error| {
            misconfigured_failure(format!(
                "cannot read `notifications.mail.password_file`: {error}"
            ))
        })?;
        let password = Secret::new(password);
        let password = password.expose().trim_end_matches(['\r', '\n']);
        let has_plain = offers.lines.iter().any(|line| {
            let line = line.to_ascii_uppercase();
            line.starts_with("AUTH") && line.split([' ', '=']).any(|word| word == "PLAIN")
        });
        let what = "the login as `notifications.mail.user`";
        let last = if has_plain {
            format!(
                "AUTH PLAIN {}",
                BASE64.encode(format!("\0{user}\0{password}"))
            )
        } else {
            session.ask("AUTH LOGIN").await?.require(334, what)?;
            session
                .ask(&BASE64.encode(user))
                .await?
                .require(334, what)?;
            BASE64.encode(password)
        };
        let reply = session.ask(&last).await?;
        reply.without_text().require(235, what).map(drop)
    }
}

impl SmtpSession {
    async fn ask(&mut self, line: &str) -> Result<SmtpReply, AttemptFailure> {
        self.write(line).await.map_err(connection_lost_failure)?;
        self.read().await
    }

    async fn write(&mut self, line: &str) -> std::io::Result<()> {
        self.0.write_all(format!("{line}\r\n").as_bytes()).await?;
        self.0.flush().await
    }

    async fn read(&mut self) -> Result<SmtpReply, AttemptFailure> {
        let mut limited = (&mut self.0).take(REPLY_BYTES_MAX);
        let mut lines = Vec::new();
        loop {
            let mut bytes = Vec::new();
            limited
                .read_until(b'\n', &mut bytes)
                .await
                .map_err(connection_lost_failure)?;
            let line = String::from_utf8_lossy(&bytes);
            let code = line.get(..3).and_then(|code| code.parse().ok());
            let code = code.filter(|_| line.ends_with('\n'));
            let code =
                code.ok_or_else(|| connection_lost_failure("it did not send an SMTP reply"))?;
            lines.push(line.get(4..).unwrap_or_default().trim_end().to_owned());
            if line.get(3..4) != Some("-") {
                return Ok(SmtpReply { code, lines });
            }
        }
    }
}

impl SmtpReply {
    /// Keeps only the enhanced status code, such as `5.1.1`.
    fn without_text(mut self) -> SmtpReply {
        let first = self.lines.first().and_then(|line| line.split(' ').next());
        let is_code = |word: &&str| word.chars().all(|c| c.is_ascii_digit() || c == '.');
        self.lines = Vec::from_iter(first.filter(is_code).map(str::to_owned));
        self
    }

    /// Fails unless the code is of the same class as `expected_code`.
    fn require(self, expected_code: u16, what: &str) -> Result<SmtpReply, AttemptFailure> {
        let failure = match self.code / 100 {
            class if class == expected_code / 100 => return Ok(self),
            5 => DeliveryFailure::Misconfigured,
            _ => DeliveryFailure::Unavailable,
        };
        let text = printable_line(&self.lines.join(" "));
        let message = format!("the mail server refused {what} with {} {text}", self.code);
        Err((failure, message.trim_end().to_owned()))
    }
}

fn connection_lost_failure(cause: impl std::fmt::Display) -> AttemptFailure {
    let message = format!("the connection to the mail server was lost: {cause}");
    (DeliveryFailure::Unavailable, message)
}

fn domain_of(address: &str) -> &str {
    address.rsplit('@').next().unwrap_or(address)
}

/// The message as `DATA` takes it, without the final dot.
pub(super) fn compose_mail(
    from: &str,
    recipients: &[&str],
    outgoing: &OutgoingNotice<'_>,
    link: &str,
) -> String {
    let text = &outgoing.text;
    let mut lines: Vec<&str> = vec![&text.title, ""];
    lines.extend(text.lines.iter().map(String::as_str));
    lines.extend(["", link, ""]);
    let mut bytes = Vec::new();
    MessageBuilder::new()
        .from(("Oast", from))
        .to(recipients.to_vec())
        // A reader would decode what looks like an encoded word.
        .subject(format!("[Oast] {}", text.title.replace("=?", "= ?")))
        .date(outgoing.at.as_millis() / 1_000)
        .message_id(format!("{}@{}", outgoing.id, domain_of(from)))
        .header("Auto-Submitted", Raw::new("auto-generated"))
        .text_body(lines.join("\r\n"))
        .serialize(&mut bytes);
    // A line with only a dot would end the message.
    let message = String::from_utf8_lossy(&bytes).replace("\r\n.", "\r\n..");
    format!("{}\r\n", message.trim_end_matches("\r\n"))
}

//! A member's `[notifications]`: where teams' notifications may go, and the mail server.

use std::path::PathBuf;

use oast_daemon::config::{ConfigProblems, Validate};
use oast_http::{CidrBlock, EgressPolicy, ProxyDestination};
use serde::Deserialize;

/// The operator's settings for notifications.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NotificationsConfig {
    /// Otherwise blocked receivers (`host:port`) that notifications may reach, such as one on this
    /// machine. Default none: loopback, link-local and metadata addresses are blocked.
    pub allow: Vec<String>,
    /// Additional addresses to block: `10.0.0.0/8`, `10.0.0.1`. Default none: notifications can
    /// reach private networks.
    pub deny: Vec<String>,
    /// The mail server. Default none: rules with `email` fail.
    pub mail: Option<MailConfig>,
}

/// The SMTP server through which the farm sends e-mail.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MailConfig {
    /// The server as `host:port`, such as `smtp.example.com:587`.
    pub server: String,
    /// The sender's address, such as `oast@example.com`.
    pub from: String,
    /// `starttls` (default), `tls` for port 465, or `none` for a relay that needs no login.
    #[serde(default)]
    pub security: MailSecurity,
    /// User name for the server. Default none.
    #[serde(default)]
    pub user: Option<String>,
    /// File with that user's password. It is read for each message.
    #[serde(default)]
    pub password_file: Option<PathBuf>,
}

/// How the connection to the mail server is protected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MailSecurity {
    /// TLS after the greeting. A server without it gets no message.
    #[default]
    Starttls,
    /// TLS from the start.
    Tls,
    /// No encryption.
    None,
}

/// Whether a text is one address that is safe in an SMTP command and in a header.
pub(crate) fn is_mail_address(text: &str) -> bool {
    let is_made_of = |part: &str, others: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
        !part.is_empty() && part.chars().all(is_allowed)
    };
    let parts = text.split_once('@').filter(|_| text.len() <= 254);
    parts.is_some_and(|(user, host)| {
        is_made_of(user, ".!#$%&'*+/=^_`{|}~-") && is_made_of(host, ".-")
    })
}

impl NotificationsConfig {
    /// The rules for outbound connections. Requires a valid configuration.
    pub fn egress(&self) -> EgressPolicy {
        EgressPolicy {
            allow: self.allow.iter().filter_map(|it| it.parse().ok()).collect(),
            deny: self.deny.iter().filter_map(|it| it.parse().ok()).collect(),
        }
    }
}

impl Validate for NotificationsConfig {
    fn validate(&self, problems: &mut ConfigProblems) {
        let is_destination = |text: &str| text.parse::<ProxyDestination>().is_ok();
        for text in &self.allow {
            let problem = format!("`{text}` is not a valid host:port address");
            problems.require(is_destination(text), "notifications.allow", problem);
        }
        for text in &self.deny {
            let problem =
                format!("`{text}` is not an IP address or a CIDR block such as 10.0.0.0/8");
            problems.require(
                text.parse::<CidrBlock>().is_ok(),
                "notifications.deny",
                problem,
            );
        }
        let Some(mail) = &self.mail else {
            return;
        };
        problems.require(
            is_destination(&mail.server),
            "notifications.mail.server",
            "must be a host:port address such as smtp.example.com:587",
        );
        problems.require(
            is_mail_address(&mail.from),
            "notifications.mail.from",
            "must be a single address such as oast@example.com",
        );
        problems.require(
            mail.user.is_some() == mail.password_file.is_some(),
            "notifications.mail.user",
            "must be set together with `password_file`",
        );
        problems.require(
            mail.user.is_none() || mail.security != MailSecurity::None,
            "notifications.mail.security",
            "must be `starttls` or `tls`, because a password is sent",
        );
    }
}

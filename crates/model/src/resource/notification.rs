//! A Team's `notifications`: which events are sent where.

use serde::{Deserialize, Serialize};

use crate::format::*;
use crate::names::{FleetName, RepositoryName, SecretName};
use crate::pipeline::SecretRef;

/// Sends a team's events to one address. Set one of `slack`, `teams`, `email` and `webhook`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a notification rule",
    schema = "NotificationRule",
    one_of = &["slack", "teams", "email", "webhook"],
    check = check_signing_key,
    hint("on when event", "use `events` instead, which takes a list"),
    hint("mail to", "use `email: { secret: NAME }` instead"),
    hint("url", "store the address as a secret and use `webhook: { secret: NAME }`")
)]
pub struct NotificationRule {
    /// Name of the rule, unique in its team.
    #[key(FixedText(read_name))]
    #[since(Feature::Notifications)]
    pub name: String,
    /// Secret with the URL of a Slack incoming webhook.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Notifications)]
    pub slack: Option<SecretRef>,
    /// Secret with the URL of a Microsoft Teams workflow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Notifications)]
    pub teams: Option<SecretRef>,
    /// Secret with e-mail addresses, separated by commas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Notifications)]
    pub email: Option<SecretRef>,
    /// Secret with a URL that receives each event as JSON. Requires `signingKey`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Notifications)]
    pub webhook: Option<SecretRef>,
    /// Secret with the key that signs the requests of `webhook`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Notifications)]
    pub signing_key: Option<SecretRef>,
    /// Events to send. Default: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(NotificationEvent::FORMAT).at_most(16, "a rule can have at most $MAX events"))]
    #[since(Feature::Notifications)]
    pub events: Vec<NotificationEvent>,
    /// Limits the rule to these fleets, and to `repositories`. Default: no limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(ScopedNameFormat("a fleet name")).at_most(100, "a rule can have at most $MAX fleets"))]
    #[since(Feature::Notifications)]
    pub fleets: Vec<FleetName>,
    /// Limits the rule to these repositories and the rollouts of their versions, and to `fleets`.
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(ScopedNameFormat("a repository name")).at_most(100, "a rule can have at most $MAX repositories"))]
    #[since(Feature::Notifications)]
    pub repositories: Vec<RepositoryName>,
}

/// Something that a team can be told about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeyword)]
#[serde(rename_all = "snake_case")]
#[keys(what = "an event")]
pub enum NotificationEvent {
    /// A rollout waits for approval.
    #[since(Feature::Notifications)]
    Approval,
    /// A fleet was rolled back, or its rollout failed.
    #[since(Feature::Notifications)]
    Rollback,
    /// A rollout is paused.
    #[since(Feature::Notifications)]
    Paused,
    /// A default branch began to fail.
    #[since(Feature::Notifications)]
    Broken,
    /// A default branch succeeds again.
    #[since(Feature::Notifications)]
    Fixed,
    /// A version that a fleet runs was revoked.
    #[since(Feature::Notifications)]
    Revoked,
    /// A repository cannot be reached.
    #[since(Feature::Notifications)]
    Unreachable,
    /// A fleet or one of its jobs began to fail, or the fleet's state is unknown.
    #[since(Feature::Incidents)]
    Failure,
    /// That fleet or job works again.
    #[since(Feature::Incidents)]
    Recovery,
}

/// How a rule's messages travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotificationMedium {
    /// A Slack incoming webhook.
    Slack,
    /// A Microsoft Teams workflow.
    Teams,
    /// The farm's mail server.
    Email,
    /// A signed HTTP request.
    Webhook,
}

impl NotificationMedium {
    /// The key of a rule that selects it.
    pub const fn as_str(self) -> &'static str {
        match self {
            NotificationMedium::Slack => "slack",
            NotificationMedium::Teams => "teams",
            NotificationMedium::Email => "email",
            NotificationMedium::Webhook => "webhook",
        }
    }
}

impl NotificationRule {
    /// The medium, and the secret with its address. A rule from a file always has one.
    pub fn target(&self) -> Option<(NotificationMedium, &SecretName)> {
        let all = [
            (NotificationMedium::Slack, &self.slack),
            (NotificationMedium::Teams, &self.teams),
            (NotificationMedium::Email, &self.email),
            (NotificationMedium::Webhook, &self.webhook),
        ];
        let mut all = all.into_iter();
        all.find_map(|(medium, address)| Some((medium, &address.as_ref()?.secret)))
    }

    /// The secrets that it names.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretName> {
        let address = self.target().map(|(_, secret)| secret);
        let key = self.signing_key.as_ref().map(|key| &key.secret);
        address.into_iter().chain(key)
    }

    /// Whether it sends this event of a fleet or repository.
    pub fn wants(
        &self,
        event: NotificationEvent,
        fleet: Option<&FleetName>,
        repository: Option<&RepositoryName>,
    ) -> bool {
        let is_in_scope = (self.fleets.is_empty() && self.repositories.is_empty())
            || fleet.is_some_and(|fleet| self.fleets.contains(&fleet.bare()))
            || repository.is_some_and(|name| self.repositories.contains(&name.bare()));
        is_in_scope && (self.events.is_empty() || self.events.contains(&event))
    }
}

fn read_name(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let name = reader.name(node, "a rule's name")?;
    if reader.is_repeated(name) {
        let message = format!("two rules are named `{name}`");
        reader.error(DiagnosticCode::Contradiction, node.place, message);
    }
    Some(name.to_owned())
}

fn check_signing_key(reader: &mut DocumentReader, node: &YamlNode, rule: &NotificationRule) {
    let (key, message, hint) = match (&rule.webhook, &rule.signing_key) {
        (Some(_), None) => (
            "webhook",
            "a webhook requires a key to sign its requests",
            "add `signingKey: { secret: NAME }`",
        ),
        (None, Some(_)) => (
            "signingKey",
            "only `webhook` requests are signed",
            "remove `signingKey`",
        ),
        _ => return,
    };
    let place = node.place_of(key);
    reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
}

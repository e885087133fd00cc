//! The rate limits of Git hosts and notification services, and how messages share them.

use std::time::Duration;

use oast_model::names::TeamName;
use oast_model::resource::{GitHostKind, NotificationMedium};

use crate::state::{DestinationSpec, OutboxDestination, OutboxEntry, OutboxMessage, ReportedState};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(60 * 60);

/// The destinations that share one rate limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RateAccount {
    /// A team's repositories on one host. Their secrets often hold the same token.
    Host(TeamName, GitHostKind, String),
    /// One channel or webhook.
    Rule(TeamName, String),
    /// The farm's mail server.
    Mail,
}

impl RateAccount {
    pub(super) fn of(spec: DestinationSpec<'_>) -> Option<RateAccount> {
        match spec {
            DestinationSpec::Repository(spec) => {
                let host = spec.git_host()?;
                Some(RateAccount::Host(spec.team.clone(), host.kind, host.api))
            }
            DestinationSpec::Rule(team, rule) => Some(match rule.target()?.0 {
                NotificationMedium::Email => RateAccount::Mail,
                _ => RateAccount::Rule(team.clone(), rule.name.clone()),
            }),
        }
    }

    /// The requests allowed in any period of each length. They stay below the published limits,
    /// because requests arrive later than they are counted and scans use the same token.
    pub(super) const fn limits(&self) -> &'static [(Duration, u32)] {
        match self {
            RateAccount::Host(_, GitHostKind::Github, _) => &[(MINUTE, 70), (HOUR, 480)],
            RateAccount::Host(_, GitHostKind::Bitbucket, _) => &[(MINUTE, 200), (HOUR, 700)],
            RateAccount::Host(_, GitHostKind::AzureDevops, _) => &[(MINUTE, 200)],
            RateAccount::Host(_, GitHostKind::Gitlab | GitHostKind::Gitea, _) => &[(MINUTE, 1_000)],
            RateAccount::Rule(..) => &[(SECOND, 1)],
            RateAccount::Mail => &[(MINUTE, 30)],
        }
    }

    /// The most requests that delivering an entry takes.
    pub(super) fn cost(&self, entry: &OutboxEntry) -> u32 {
        let is_azure = matches!(self, RateAccount::Host(_, GitHostKind::AzureDevops, _));
        match &entry.message {
            OutboxMessage::Run(run) if is_azure && run.pull_request.is_some() => 2,
            OutboxMessage::Rollout(_) if !entry.shows_progress => 2,
            OutboxMessage::Run(_) | OutboxMessage::Rollout(_) | OutboxMessage::Notice(_) => 1,
        }
    }
}

/// How much a message matters, the most important first. The less it matters, the sooner it stops
/// when a limit comes near, and a newer message then replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Importance {
    /// A notification, a commit's result, or the end of work that is shown as in progress.
    Result,
    /// The first "pending" of a commit, or a wait for a user.
    Start,
    /// The result of a check or deployment that does not exist yet.
    Extra,
    /// Any other intermediate state.
    Progress,
}

impl Importance {
    pub(super) fn of(destination: &OutboxDestination, entry: &OutboxEntry) -> Importance {
        let is_status = matches!(destination, OutboxDestination::Statuses(_));
        match (&entry.message, entry.message.is_in_progress()) {
            (OutboxMessage::Notice(_), _) => Importance::Result,
            (_, false) if is_status || entry.shows_progress => Importance::Result,
            (_, false) => Importance::Extra,
            (OutboxMessage::Run(run), true)
                if is_status && (!entry.shows_progress || run.state != ReportedState::Running) =>
            {
                Importance::Start
            }
            (_, true) => Importance::Progress,
        }
    }

    /// The part of a limit that such messages may fill.
    pub(super) const fn share_of(self, limit: u32) -> u32 {
        let percent = match self {
            Importance::Result => 100,
            Importance::Start => 80,
            Importance::Extra => 50,
            Importance::Progress => 25,
        };
        limit * percent / 100
    }
}

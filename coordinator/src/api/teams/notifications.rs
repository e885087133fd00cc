//! Samples of notifications, and the delivery problems of resources.

use std::time::Duration;

use futures_util::future::join_all;
use oast_daemon::clock::with_timeout;
use oast_daemon::random;
use oast_ledger::delivery::{DestinationProblem, NoticeText};
use oast_model::names::TeamName;
use oast_model::principal::AccessVerb;
use oast_model::resource::{NotificationRule, Resource};
use oast_proto::v1;
use tonic::Status;

use crate::api::ResourcesApi;
use crate::api::auth::ApiCaller;
use crate::outbox::OutgoingNotice;
use crate::status;

/// How long a sample may take. It is shorter than the CLI's deadline.
const SAMPLE_LIMIT: Duration = Duration::from_secs(8);

impl ResourcesApi {
    /// Sends a sample past the outbox, so that the caller gets the receiver's answer.
    pub(crate) async fn send_samples(
        &self,
        caller: &ApiCaller,
        request: v1::TestNotificationsRequest,
    ) -> Result<v1::TestNotificationsResponse, Status> {
        let team = self.named_team(caller, &request.team)?;
        caller.may(AccessVerb::Manage, Some(&team))?;
        let view = self.farm.read().await?;
        let record = view.teams().get(&team);
        let record = record.ok_or_else(|| status::not_found("team", &team))?;
        let mut rules = record.spec.notifications.clone();
        drop(view);
        if !request.rule.is_empty() {
            rules.retain(|rule| rule.name == request.rule);
            if rules.is_empty() {
                return Err(status::not_found("notification rule", &request.rule));
            }
        }
        let user = &caller.principal.name;
        let samples = rules.iter().map(|rule| self.send_sample(&team, rule, user));
        Ok(v1::TestNotificationsResponse {
            results: join_all(samples).await,
        })
    }

    async fn send_sample(
        &self,
        team: &TeamName,
        rule: &NotificationRule,
        user: &str,
    ) -> v1::NotificationTest {
        let clock = self.farm.clock();
        let outgoing = OutgoingNotice {
            id: format!("{:016x}{:016x}", random::number(), random::number()),
            at: clock.wall(),
            team,
            rule,
            text: NoticeText::sample(team, &rule.name, user),
            notice: None,
        };
        let sending = self.notifier.send(&self.secrets, &outgoing, outgoing.at);
        let error = match with_timeout(&**clock, SAMPLE_LIMIT, sending).await {
            Ok(Ok(())) => String::new(),
            Ok(Err((_, message))) => message,
            Err(_) => format!("no response within {} s", SAMPLE_LIMIT.as_secs()),
        };
        let medium = rule.target().map_or("", |(medium, _)| medium.as_str());
        v1::NotificationTest {
            rule: rule.name.clone(),
            medium: medium.to_owned(),
            error,
        }
    }
}

/// Those of the farm's delivery problems that belong to a resource.
pub(crate) fn problems_of(all: &[DestinationProblem<'_>], resource: &Resource) -> Vec<String> {
    let is_own =
        |problem: &&DestinationProblem<'_>| match (resource, problem.destination.repository()) {
            (Resource::Repository(spec), Some(name)) => spec.name == *name,
            (Resource::Team(spec), None) => spec.name == *problem.team,
            _ => false,
        };
    all.iter()
        .filter(is_own)
        .map(|it| it.text.clone())
        .collect()
}

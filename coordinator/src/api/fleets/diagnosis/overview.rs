//! `GetFleetOverview`: the commit that a fleet runs, and the history of its figures.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oast_daemon::clock::with_timeout;
use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{FleetRecord, Ledger};
use oast_model::names::{FleetName, TeamName};
use oast_proto::v1;
use oast_proto::v1::diagnosis_client::DiagnosisClient;
use oast_proto::worker::v1::FigureMinute;
use tonic::Status;

use crate::api::DiagnosisApi;
use crate::api::auth::ApiCaller;
use crate::api::fleets::service::find_fleet;
use crate::api::runs::service::parse_required_field;
use crate::api::sources::commits::visible_version;
use crate::figures::summary::{decode_minutes, summarize};
use crate::figures::{KEPT_HOURS, first_kept_day};
use crate::status;

/// How long figures are reused. A live page asks many times a second.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// How long a request waits for the store.
const PATIENCE: Duration = Duration::from_secs(3);

/// A fleet, its team and that team's first sequence number, and the hours.
type SummaryKey = (FleetName, TeamName, u64, u32);

/// The summaries that were made lately, each with its end.
#[derive(Debug, Default)]
pub(crate) struct RecentFigures(Mutex<BTreeMap<SummaryKey, (Duration, v1::FleetOverview)>>);

impl RecentFigures {
    fn fresh(
        &self,
        now: Duration,
    ) -> MutexGuard<'_, BTreeMap<SummaryKey, (Duration, v1::FleetOverview)>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (until, _)| now < *until);
        all
    }
}

impl DiagnosisApi {
    pub(super) async fn fleet_overview(
        &self,
        caller: &ApiCaller,
        params: v1::GetFleetOverviewRequest,
    ) -> Result<v1::FleetOverview, Status> {
        if let Some(leader) = self.leader_channel(caller)? {
            let request = self.forwarded_request(params, caller)?;
            let mut leader = DiagnosisClient::new(leader);
            return Ok(leader.get_fleet_overview(request).await?.into_inner());
        }
        let name: FleetName = parse_required_field("fleet", &params.fleet)?;
        let view = self.read_ledger(caller).await?.view;
        let fleet = find_fleet(&view, &name, caller)?;
        if params.hours > KEPT_HOURS {
            let message = format!("figures are kept for {KEPT_HOURS} hours");
            return Err(status::invalid_field("hours", message));
        }
        let mut overview = self.figures(&view, fleet, params.hours.max(1)).await;
        overview.fleet = fleet.spec.name.to_string();
        overview
            .notices
            .extend(missing_source(&view, fleet, &overview));
        if let Some(release) = fleet.known_good().and_then(|_| fleet.good_release()) {
            let change = fleet.incidents.last_change.as_ref();
            let change = change.filter(|it| it.to == release).map(|it| it.at);
            let since = fleet.running_since(&release.version).max(change);
            overview.deployed_at_ms = since.map_or(0, |at| at.as_millis());
            overview.release = release.to_string();
            // Of those that ran in the same minute, the live one comes first.
            overview.releases.sort_by_key(|review| {
                let own = review.figures.as_ref();
                std::cmp::Reverse(own.map(|it| (it.until_ms, it.release == overview.release)))
            });
            if let Some(version) = visible_version(&view, caller, &release.version) {
                overview.commit = Some(self.commits.commit_of(&view, caller, version).await);
            }
        }
        Ok(overview)
    }

    async fn figures(&self, view: &Ledger, fleet: &FleetRecord, hours: u32) -> v1::FleetOverview {
        let (clock, name, team) = (self.farm.clock(), &fleet.spec.name, &fleet.spec.team);
        // A deleted team of the same name may have had a fleet of the same name.
        let first_seq = view.team_start(team).map_or(0, |start| start.seq.as_u64());
        let key = (name.clone(), team.clone(), first_seq, hours);
        if let Some((_, overview)) = self.recent_figures.fresh(clock.monotonic()).get(&key) {
            return overview.clone();
        }
        let teams = view.names_of(team);
        let summary = move |mut minutes: Vec<FigureMinute>, now| {
            minutes
                .retain(|it| it.seq >= first_seq && teams.iter().any(|of| of.as_str() == it.team));
            summarize(minutes, now, hours)
        };
        // These come first, so that a minute that is stored meanwhile is not missed.
        let (unstored, now) = (self.live_state.unstored_figures(name), clock.wall());
        let (store, external) = (self.artifacts.clone(), name.external().into_owned());
        let (summary_of_all, recent) = (summary.clone(), unstored.clone());
        let reading = self.on_store("read-figures", move || {
            let segments = store.read_figures(&external, first_kept_day(now));
            let segments = segments.map_err(|error| error_chain(&error).to_string())?;
            let stored = segments.iter().flat_map(|bytes| decode_minutes(bytes));
            Ok(summary_of_all(stored.chain(recent).collect(), now))
        });
        let read: Result<v1::FleetOverview, String> =
            match with_timeout(&**clock, PATIENCE, reading).await {
                Ok(read) => read.unwrap_or_else(|status| Err(status.message().to_owned())),
                Err(late) => Err(late.to_string()),
            };
        let is_sampled = !unstored.is_empty();
        let mut overview = read.unwrap_or_else(|why| v1::FleetOverview {
            notices: vec![format!("earlier figures cannot be read: {why}")],
            ..summary(unstored, now)
        });
        // A new leader has not yet recorded the gap before its term.
        if !is_sampled {
            overview.watched_since_ms = 0;
        }
        let now = clock.monotonic();
        let entry = (now + FRESH_FOR, overview.clone());
        self.recent_figures.fresh(now).insert(key, entry);
        overview
    }
}

/// What a fleet would need to have figures, or those of its requests.
fn missing_source(
    view: &Ledger,
    fleet: &FleetRecord,
    overview: &v1::FleetOverview,
) -> Option<String> {
    let version = fleet.good.as_ref()?;
    if !view.may_have_daemon(fleet, version) {
        return Some(format!(
            "{version} gives no figures: they need a Linux image whose pipeline declares `app.services`"
        ));
    }
    let newest = overview.releases.first()?.figures.as_ref()?;
    let is_uncounted = newest.requests.is_none() && fleet.spec.receives_traffic();
    is_uncounted.then(|| match fleet.spec.azure {
        Some(_) => "requests are not counted: set `metrics` in the fleet".to_owned(),
        None => "no plain HTTP request has passed the fleet's balancer; to count others, set \
                 `metrics` in the fleet"
            .to_owned(),
    })
}

//! `GetBoard`: which commit each fleet runs, by service and in rollout order.

use std::time::Duration;

use futures_util::future::join_all;
use oast_ledger::board::{BoardPlace, OrderInput, fleets_by_service, rollout_order};
use oast_ledger::state::{FleetRecord, RolloutPhase};
use oast_model::fleet::VersionRef;
use oast_model::names::{ImageName, TeamName};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use tonic::Status;

use crate::api::FleetsApi;
use crate::api::auth::ApiCaller;
use crate::api::sources::commits::visible_version;
use crate::ledger_client::FarmView;

impl FleetsApi {
    /// Waits for at most `patience` for the distances between fleets, which load together.
    pub(crate) async fn board(
        &self,
        caller: &ApiCaller,
        request: &v1::GetBoardRequest,
        patience: Duration,
    ) -> Result<v1::Board, Status> {
        let team = self.optional_team(caller, &request.team)?;
        if let Some(team) = &team {
            caller.may(AccessVerb::View, Some(team))?;
        }
        let view = self.read_ledger(caller).await?.view;
        let is_wanted =
            |of: &TeamName| team.as_ref().is_none_or(|team| team == of) && caller.can_view(of);
        let reader = BoardReader {
            api: self,
            view: &view,
            caller,
            patience,
        };
        let mut services = Vec::new();
        for ((team, image), fleets) in fleets_by_service(&view, is_wanted) {
            services.push(reader.service(team, image, fleets));
        }
        let services = join_all(services).await;
        Ok(v1::Board { services })
    }

    /// The release, user and reason of the rollback that was an idle fleet's last rollout.
    pub(crate) async fn last_rollback(&self, caller: &ApiCaller, fleet: &str) -> Option<String> {
        let view = self.farm.view();
        let fleet = view.fleets().get(fleet)?;
        let (id, phase) = fleet.last.filter(|_| fleet.active.is_none())?;
        if phase == RolloutPhase::Failed {
            return None;
        }
        let record = self.visible_rollout(&view, id, caller).await.ok()?;
        record.rollout.rollback_details()
    }
}

struct BoardReader<'a> {
    api: &'a FleetsApi,
    view: &'a FarmView,
    caller: &'a ApiCaller,
    patience: Duration,
}

impl BoardReader<'_> {
    async fn service(
        &self,
        team: &TeamName,
        image: &ImageName,
        fleets: Vec<&FleetRecord>,
    ) -> v1::BoardService {
        let (view, caller) = (self.view, self.caller);
        let record = view.images().get(image);
        let newest = record.and_then(|record| view.versions_of(record).next());
        let build = match newest {
            Some(version) => self.api.commits.build_facts(view, caller, version).await,
            None => None,
        };
        let turns = build.as_ref().map_or(&[][..], |build| &build.turns[..]);
        let mut inputs = Vec::new();
        for fleet in &fleets {
            let name = &fleet.spec.name;
            let turn_entry = turns.iter().find(|(turn_entry, _)| turn_entry == name);
            inputs.push(OrderInput {
                fleet: name,
                after: view.preceding_fleet(&fleet.spec).map(|one| &one.spec.name),
                turn: turn_entry.map(|(_, turn)| *turn),
            });
        }
        let mut cells = Vec::new();
        for place in rollout_order(&inputs) {
            cells.push(self.cell(&fleets, place));
        }
        let pipeline = build.as_ref().and_then(|build| build.pipeline.as_ref());
        v1::BoardService {
            team: team.to_string(),
            image: image.to_string(),
            pipeline: text_of(pipeline),
            cells: join_all(cells).await,
        }
    }

    async fn cell(&self, fleets: &[&FleetRecord], place: BoardPlace) -> v1::BoardCell {
        let fleet = fleets[place.index];
        let previous = place.previous.map(|index| fleets[index]);
        let stable = fleet.known_good();
        let target = fleet.target.as_ref().map(|target| &target.version);
        let incoming = target.filter(|target| fleet.active.is_some() && Some(*target) != stable);
        let since = stable.and_then(|version| fleet.running_since(version));
        let ahead = previous.and_then(FleetRecord::known_good);
        v1::BoardCell {
            fleet: fleet.spec.name.to_string(),
            turn: place.turn,
            previous_fleet: text_of(previous.map(|previous| &previous.spec.name)),
            version: text_of(stable),
            revision: stable.map_or(0, |_| fleet.releases.good.0),
            commit: self.commit(stable).await,
            since_ms: since.map_or(0, |since| since.as_millis()),
            distance: self.distance(stable, ahead).await,
            incoming_version: text_of(incoming),
            incoming_commit: self.commit(incoming).await,
        }
    }

    async fn commit(&self, version: Option<&VersionRef>) -> Option<v1::Commit> {
        let version = visible_version(self.view, self.caller, version?)?;
        Some(
            self.api
                .commits
                .commit_of(self.view, self.caller, version)
                .await,
        )
    }

    async fn distance(
        &self,
        from: Option<&VersionRef>,
        to: Option<&VersionRef>,
    ) -> Option<v1::CommitRange> {
        if from == to {
            return None;
        }
        let (view, caller) = (self.view, self.caller);
        let from = visible_version(view, caller, from?)?;
        let to = visible_version(view, caller, to?)?;
        self.api
            .commits
            .commits_between(view, caller, from, to, self.patience)
            .await
    }
}

fn text_of(value: Option<&impl ToString>) -> String {
    value.map(ToString::to_string).unwrap_or_default()
}

//! Operator calls that begin, cancel and show the store's migration to an account.

use oast_daemon::telemetry::error_chain;
use oast_ledger::state::{Command, MigrationPhase, PlacementChange};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::operator_client::OperatorClient;
use tonic::{Response, Status};

use crate::api::auth::ApiCaller;
use crate::api::runs::service::request_id;
use crate::api::{OperatorApi, status};
use crate::store::migration::migration_blockers;

impl OperatorApi {
    pub(super) async fn begin_migration(
        &self,
        caller: &ApiCaller,
        request: v1::MigrateStoreRequest,
    ) -> Result<Response<v1::StoreMigrationStatus>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let id = request_id(&request.request_id)?;
        // This refuses a URL with a token, before that can reach the ledger or a log.
        let account = self.farm.accounts().open(&request.url);
        let account =
            account.map_err(|err| status::invalid_field("url", error_chain(&err).to_string()))?;
        let url = account.location();
        let begin = Command::PlaceStore(PlacementChange::Begin { url });
        self.write(caller, id, begin).await?;
        self.migration_status(caller).await
    }

    pub(super) async fn cancel_migration(
        &self,
        caller: &ApiCaller,
        request: v1::CancelStoreMigrationRequest,
    ) -> Result<Response<v1::StoreMigrationStatus>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let id = request_id(&request.request_id)?;
        let cancel = Command::PlaceStore(PlacementChange::Cancel);
        self.write(caller, id, cancel).await?;
        self.migration_status(caller).await
    }

    pub(super) async fn migration_status(
        &self,
        caller: &ApiCaller,
    ) -> Result<Response<v1::StoreMigrationStatus>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        if let Some(leader) = self.leader_channel(caller)? {
            let leader_request = self.forwarded_request(v1::GetStoreMigrationRequest {}, caller)?;
            return OperatorClient::new(leader)
                .get_store_migration(leader_request)
                .await;
        }
        let view = self.farm.read().await?;
        let Some(migration) = view.last_store_migration() else {
            // A farm that began on an account is where a migration would take it.
            let final_status = view.store_account().map(|url| v1::StoreMigrationStatus {
                phase: MigrationPhase::Done.name().to_owned(),
                url: url.to_owned(),
                ..v1::StoreMigrationStatus::default()
            });
            return Ok(Response::new(final_status.unwrap_or_default()));
        };
        let mut figures = self.migration.of(migration.id);
        if migration.phase != MigrationPhase::Copying || figures.total.objects == 0 {
            let sections = || migration.verified.values();
            figures.verified.objects = sections().map(|(objects, _)| objects).sum();
            figures.verified.bytes = sections().map(|(_, bytes)| bytes).sum();
        }
        let total = match migration.phase {
            MigrationPhase::Switching | MigrationPhase::Done => figures.verified,
            _ => figures.total,
        };
        // The folder has grown since it was counted.
        let at_least = |total: u64, verified: u64| if total > 0 { total.max(verified) } else { 0 };
        Ok(Response::new(v1::StoreMigrationStatus {
            phase: migration.phase.name().to_owned(),
            url: migration.url.clone(),
            began_ms: migration.began_at.as_millis(),
            objects: at_least(total.objects, figures.verified.objects),
            bytes: at_least(total.bytes, figures.verified.bytes),
            verified_objects: figures.verified.objects,
            verified_bytes: figures.verified.bytes,
            damaged_objects: figures.damaged,
            waiting: migration_blockers(&self.farm, &*self.live_state, &view, migration),
            problem: match migration.phase.is_open() {
                true => figures.problem,
                false => migration.problem.clone(),
            },
        }))
    }
}

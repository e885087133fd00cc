//! Ends a fleet's streams when it moves to another team. The caller's token keeps its roles, so
//! [`ApiCore::stream_to`] alone would let a shell or a followed log continue.

use oast_ledger::state::Ledger;
use oast_model::names::{FleetName, TeamName};
use oast_model::principal::{AccessVerb, Principal, authorize_access};
use tonic::{Code, Status};

use crate::api::auth::ApiCaller;
use crate::api::{ApiCore, ResponseSender, ResponseStream, status};

/// What a stream's caller must remain allowed to do.
pub(super) struct FleetPermission {
    pub(crate) fleet: FleetName,
    pub(crate) verb: AccessVerb,
}

impl FleetPermission {
    fn is_lost(&self, view: &Ledger, who: &Principal) -> bool {
        // The caller may have been authenticated before a rename.
        let allows = |team: &TeamName| authorize_access(who, self.verb, Some(team)).is_ok();
        let fleet = view.fleets().get(&self.fleet);
        fleet.is_some_and(|fleet| !view.names_of(&fleet.spec.team).iter().any(allows))
    }
}

impl ApiCore {
    /// As [`ApiCore::stream_to`], for as long as the caller also has a permission for a fleet.
    pub(super) fn fleet_stream_to<T, W>(
        &self,
        caller: &ApiCaller,
        needed: FleetPermission,
        name: &'static str,
        work: impl FnOnce(ResponseSender<T>) -> W,
    ) -> ResponseStream<T>
    where
        T: Send + 'static,
        W: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (api, who) = (self.clone(), caller.principal.clone());
        self.stream_to(caller, name, |sender| {
            let work = work(sender);
            async move {
                tokio::select! {
                    // Biased: a move must end the stream before the work reports it.
                    biased;
                    status = api.until_lost(&needed, &who) => Err(status),
                    ended = work => ended,
                }
            }
        })
    }

    async fn until_lost(&self, needed: &FleetPermission, who: &Principal) -> Status {
        let mut changes = self.farm.changes();
        loop {
            changes.mark_unchanged();
            if needed.is_lost(&self.farm.view(), who) {
                let message = format!("fleet `{}` now belongs to another team", needed.fleet);
                return status::with_reason(Code::PermissionDenied, "DENIED", message);
            }
            if changes.changed().await.is_err() {
                // The member stops, and the work decides how its stream ends.
                std::future::pending::<()>().await;
            }
        }
    }
}

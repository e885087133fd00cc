//! Issues the tickets with which workers reach guest daemons. See docs/design/instances.md#tickets.

use std::time::Duration;

use oast_daemon::telemetry::error_chain;
use oast_guest_protocol::{GuestPublicKey, GuestRight, GuestTicket, InstanceIdentity};
use oast_ledger::state::{Ledger, TicketPurpose};
use oast_model::feature::Feature;
use oast_model::ids::Seq;
use oast_model::resource::FleetSpec;
use oast_proto::worker::v1 as wire;
use oast_tls::CertificateName;
use tonic::Status;

use super::LeaderService;
use super::permits::duration_to_ms;
use super::term_state::TermState;

/// The life of a ticket. Workers renew it after a third, and the rest allows for instances' clocks.
const TICKET_LIFE: Duration = Duration::from_secs(15 * 60);

impl LeaderService {
    /// Answers `Workers.IssueTicket`. `certificate_name` is the caller's certificate, if the farm has TLS.
    pub(super) async fn issue_ticket(
        &self,
        certificate_name: Option<&CertificateName>,
        request: &wire::IssueTicketRequest,
    ) -> Result<wire::IssueTicketResponse, Status> {
        let issued = self.sign_ticket(certificate_name, request).await;
        let result = if issued.is_ok() { "issued" } else { "refused" };
        self.meters.tickets.with(&[result]).inc();
        issued
    }

    async fn sign_ticket(
        &self,
        certificate_name: Option<&CertificateName>,
        request: &wire::IssueTicketRequest,
    ) -> Result<wire::IssueTicketResponse, Status> {
        let holder = request.public_key.parse::<GuestPublicKey>();
        let holder = holder.map_err(Status::invalid_argument)?;
        // A deposed leader must not vouch for a lease that has ended.
        let view = self.farm.read().await;
        let view = view.map_err(|err| Status::unavailable(err.to_string()))?;
        if self.farm.leading().is_none() {
            return Err(Status::unavailable("this member is not the leader"));
        }
        if !view.has(Feature::InstanceAccess) {
            return Err(Status::failed_precondition(
                "tickets require cluster version 4",
            ));
        }
        let worker = certificate_name.map_or(request.worker.as_str(), |certificate_name| {
            certificate_name.name()
        });
        let granted_access = entitled_fleet(&view, self.reconciler().term_state(), worker, request);
        let Some((fleet, purpose)) = granted_access else {
            return Err(Status::permission_denied(format!(
                "worker `{worker}` neither watches that fleet nor holds a lease on it"
            )));
        };
        let authority = self.secrets.instance_authority().await;
        let authority =
            authority.map_err(|err| Status::unavailable(error_chain(&err).to_string()))?;
        let identity = InstanceIdentity {
            authorities: vec![authority.public()],
            fleet: view.fleet_key(fleet),
        };
        let ticket = GuestTicket {
            fleet: identity.fleet.clone(),
            rights: rights_for_purpose(purpose).to_vec(),
            holder,
            expires: (self.clock.wall() + TICKET_LIFE).as_millis() / 1000,
        };
        Ok(wire::IssueTicketResponse {
            ticket: ticket.sign(&authority),
            valid_ms: duration_to_ms(TICKET_LIFE),
            identity: identity.to_json(),
        })
    }
}

/// The fleet of a request, if the worker has the role that it claims there.
pub(super) fn entitled_fleet<'v>(
    view: &'v Ledger,
    term_state: &TermState,
    worker: &str,
    request: &wire::IssueTicketRequest,
) -> Option<(&'v FleetSpec, TicketPurpose)> {
    let fleet = &view.fleets().get(request.fleet.as_str())?.spec;
    if request.token == 0 {
        let mut sessions = term_state.sessions().map(|(_, connected)| connected);
        let own = sessions.find(|connected| connected.session.worker.as_str() == worker)?;
        let watches = own.watching.iter().any(|one| one.fleet.name == fleet.name);
        let may = watches && view.works_for(worker, &fleet.team);
        return may.then_some((fleet, TicketPurpose::Watch));
    }
    let token = Seq::from_u64(request.token);
    let (leased, purpose) = view.leased_fleet(token)?;
    let is_own = view.leases().get(&token)?.worker.as_str() == worker;
    (is_own && *leased == fleet.name).then_some((fleet, purpose))
}

fn rights_for_purpose(purpose: TicketPurpose) -> &'static [GuestRight] {
    use GuestRight as Right;
    match purpose {
        TicketPurpose::Watch => &[Right::Status, Right::Logs, Right::Exec],
        TicketPurpose::Batch => &[Right::Status, Right::Logs, Right::Release],
        TicketPurpose::Command => &[Right::Status, Right::Logs, Right::Release, Right::Run],
    }
}

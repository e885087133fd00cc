//! The audit log API.

use oast_attest::key::VerifyingKey;
use oast_model::audit::AuditRecord;
use oast_model::ids::Seq;
use oast_model::principal::{AccessVerb, Principal, TeamRole, authorize_access};
use oast_proto::fault::error_fact;
use oast_proto::v1;
use tonic::{Code, Status};

use crate::api::auth::{ApiCaller, CallTarget};
use crate::api::page::{self, PageRequest};
use crate::api::{ApiCore, OperatorApi};
use crate::archive::{ArchiveQuery, AuditSummary, IndexSelector};
use crate::audit;

impl OperatorApi {
    /// Lists the audit records of a team, or of everything that the caller administers.
    pub(crate) async fn audit(
        &self,
        caller: ApiCaller,
        request: v1::ListAuditRequest,
    ) -> Result<v1::ListAuditResponse, Status> {
        let size = page::effective_page_size(request.page_size, page::PAGE, page::PAGE_MAX);
        if let Some(after) = request.after {
            return self.list_chained_records(&caller, after, size).await;
        }
        let team = self.optional_team(&caller, &request.team)?;
        let team = team.or_else(|| caller.principal.own_team().cloned());
        caller.may(AccessVerb::Manage, team.as_ref())?;
        let page: PageRequest<Seq> =
            PageRequest::read(&("audit", &team), &request.page_token, size)?;
        // After this read, the member's history contains everything applied so far.
        let view = self.read_ledger(&caller).await?.view;
        // Earlier records are about a deleted team of the same name.
        let start = team.as_ref().and_then(|team| view.team_start(team));
        let start = start.filter(|_| !caller.principal.has_farm_role(TeamRole::Admin));
        let first = start.map_or(0, |start| start.first_audit);
        drop(view);
        let listing = self.archive.read("list-audit", move |archive| {
            let query = ArchiveQuery {
                by: team.map_or(IndexSelector::All, |team| {
                    IndexSelector::Team(team.to_string())
                }),
                before: page.last,
                since: None,
                until: None,
                limit: page.size,
            };
            let found =
                archive.list(&query, |found: &AuditSummary| found.record.number >= first)?;
            let more = found.ids.len() >= page.size;
            let next = found
                .stopped
                .or_else(|| found.ids.last().copied().filter(|_| more));
            let mut changes = Vec::new();
            for id in found.ids {
                if let Some(AuditSummary { record, .. }) = archive.summary(id)? {
                    changes.push(audit_record_to_proto(record));
                }
            }
            Ok(v1::ListAuditResponse {
                changes,
                next_page_token: page.next(next),
                public_key: String::new(),
            })
        });
        Ok(listing.await?)
    }

    /// Lists the records after a given one, in their hash-chained form.
    async fn list_chained_records(
        &self,
        caller: &ApiCaller,
        after: u64,
        size: usize,
    ) -> Result<v1::ListAuditResponse, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let view = self.read_ledger(caller).await?;
        let head = view.farm().audit;
        let (removed, newest) = head.map_or((0, 0), |head| (head.removed, head.number));
        let read = self.archive.read("read-audit", move |archive| {
            let mut changes = Vec::new();
            let numbers = view.audit_numbers_after(after.max(removed));
            for number in numbers.take_while(|number| *number <= newest).take(size) {
                let Some(AuditSummary { record, .. }) = archive.summary(Seq::from_u64(number))?
                else {
                    break;
                };
                changes.push(chained_record_to_proto(record));
            }
            Ok(changes)
        });
        let changes = read.await?;
        // The records can be exported even if the key cannot be read.
        let keys = self.secrets.public_keys().await.unwrap_or_default();
        Ok(v1::ListAuditResponse {
            changes,
            next_page_token: String::new(),
            public_key: keys.iter().map(VerifyingKey::to_pem).collect(),
        })
    }

    /// Records a farm-wide action that has no ledger command of its own.
    pub(super) fn note_action(&self, principal: &Principal, what: &str, object: String) {
        self.notes
            .add(audit::action_record(principal, what, object, None));
    }
}

impl ApiCore {
    /// Records a failed request if it was denied, or if it named another team's object and was
    /// answered "not found".
    pub(crate) fn audit_denial(&self, caller: &ApiCaller, what: &str, status: &Status) {
        let principal = &caller.principal;
        let CallTarget { object, team } = caller.target().take().unwrap_or_default();
        let hidden = authorize_access(principal, AccessVerb::View, team.as_ref()).err();
        let is_barred = || {
            matches!(
                error_fact(status, "code").as_deref(),
                Some("version_blocked" | "version_revoked" | "base_revoked" | "layer_revoked")
            )
        };
        let (team, refused) = match (status.code(), hidden) {
            (Code::PermissionDenied, _) => {
                let team = principal.own_team().cloned().or(team);
                (team, status.message().to_owned())
            }
            (Code::FailedPrecondition, None) if is_barred() => (team, status.message().to_owned()),
            // In the owner's log: in the caller's, it would reveal that the object exists.
            (Code::NotFound, Some(denied)) if team.is_some() => (team, denied.to_string()),
            _ => return,
        };
        self.notes.add(AuditRecord {
            refused,
            ..audit::action_record(principal, what, object, team)
        });
    }

    /// Records a denied attempt to get a token. `who` is None if the caller proved no identity.
    pub(crate) fn note_denied_entry(&self, who: Option<&str>, what: &str, status: &Status) {
        if matches!(
            status.code(),
            Code::PermissionDenied | Code::Unauthenticated
        ) {
            self.notes.add(AuditRecord {
                who: who.unwrap_or("anonymous").to_owned(),
                what: what.to_owned(),
                object: "the farm".to_owned(),
                refused: status.message().to_owned(),
                ..AuditRecord::default()
            });
        }
    }
}

/// Converts a record, with the text that its successor's digest covers.
pub(super) fn chained_record_to_proto(record: AuditRecord) -> v1::AuditRecord {
    v1::AuditRecord {
        record: serde_json::to_string(&record).unwrap_or_default(),
        ..audit_record_to_proto(record)
    }
}

fn audit_record_to_proto(record: AuditRecord) -> v1::AuditRecord {
    v1::AuditRecord {
        seq: record.number,
        at_ms: record.at.as_millis(),
        who: record.who,
        what: record.what,
        object: record.object,
        team: record.team.map(|team| team.to_string()).unwrap_or_default(),
        reason: record.reason,
        refused: record.refused,
        again: record.again,
        token: record.token,
        record: String::new(),
    }
}

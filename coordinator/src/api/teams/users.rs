//! The API for the bindings of user names to provider accounts.

use oast_ledger::state::Command;
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use tonic::Status;

use crate::api::auth::ApiCaller;
use crate::api::runs::service::request_id;
use crate::api::{OperatorApi, status};

/// Longest name in bytes. No provider's name is longer.
const NAME_MAX: usize = 256;

impl OperatorApi {
    pub(crate) async fn bound_users(
        &self,
        caller: &ApiCaller,
    ) -> Result<Vec<v1::BoundUser>, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let view = self.read_ledger(caller).await?.view;
        let users = view.user_bindings().map(|(name, binding)| v1::BoundUser {
            name: name.to_owned(),
            issuer: binding.account.issuer.clone(),
            subject: binding.account.subject.clone(),
            bound_at_ms: binding.at.as_millis(),
        });
        Ok(users.collect())
    }

    pub(crate) async fn release_binding(
        &self,
        caller: &ApiCaller,
        request: v1::ReleaseUserRequest,
    ) -> Result<(), Status> {
        caller.may(AccessVerb::Manage, None)?;
        let (id, name) = (request_id(&request.request_id)?, request.name);
        if name.is_empty() || name.len() > NAME_MAX {
            let message = format!("a user name must be 1 to {NAME_MAX} bytes long");
            return Err(status::invalid_field("name", message));
        }
        self.write(caller, id, Command::ReleaseUser { name })
            .await?;
        Ok(())
    }
}

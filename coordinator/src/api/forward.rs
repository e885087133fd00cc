//! Forwards leader-only calls from any member to the leader.
//!
//! The caller's token and deadline are forwarded too, so the leader treats the call like a direct
//! one. A hop count limits forwarding to one hop: two members that each believe the other is the
//! leader return `UNAVAILABLE` instead of looping.

use tonic::Status;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use super::auth::ApiCaller;
use super::{ApiCore, status};

/// The header that counts how often a call was forwarded.
pub(super) const HOPS: &str = "oast-hops";
/// Maximum number of times a call may be forwarded.
const HOPS_MAX: u32 = 1;

impl ApiCore {
    /// The channel for forwarding a call; none if this member is the leader.
    pub(super) fn leader_channel(&self, caller: &ApiCaller) -> Result<Option<Channel>, Status> {
        if self.farm.leading().is_some() {
            return Ok(None);
        }
        if caller.hops >= HOPS_MAX {
            return Err(status::no_leader());
        }
        let channel = self.farm.leader_channel();
        channel.map(Some).ok_or_else(status::no_leader)
    }

    /// As [`ApiCore::leader_channel`], on a connection of its own. Unread data fills a
    /// connection's window, so a user who pauses a busy stream would block every forwarded call.
    pub(super) fn leader_connection(&self, caller: &ApiCaller) -> Result<Option<Channel>, Status> {
        if self.leader_channel(caller)?.is_none() {
            return Ok(None);
        }
        let channel = self.farm.new_leader_channel();
        channel.map(Some).ok_or_else(status::no_leader)
    }
}

/// Builds the request that forwards a call to the leader.
pub(super) fn forwarded_request<T>(
    message: T,
    caller: &ApiCaller,
) -> Result<tonic::Request<T>, Status> {
    let mut request = tonic::Request::new(message);
    let authorization = format!("Bearer {}", caller.token.expose());
    let mut authorization = MetadataValue::try_from(authorization)
        .map_err(|_| status::unauthenticated("the token is not a valid header value"))?;
    authorization.set_sensitive(true);
    request
        .metadata_mut()
        .insert("authorization", authorization);
    request
        .metadata_mut()
        .insert(HOPS, (caller.hops + 1).into());
    caller.team.forward(request.metadata_mut());
    Ok(request)
}

impl ApiCore {
    /// Like [`forwarded_request`], for a unary call: also passes on the remaining deadline.
    pub(super) fn forwarded_request<T>(
        &self,
        message: T,
        caller: &ApiCaller,
    ) -> Result<tonic::Request<T>, Status> {
        let mut request = forwarded_request(message, caller)?;
        if let Some(deadline) = caller.deadline {
            let now = self.farm.clock().monotonic();
            request.set_timeout(deadline.saturating_sub(now));
        }
        Ok(request)
    }
}

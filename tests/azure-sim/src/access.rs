//! The access that a write needs to the resources it refers to, and the list of permissions.

use serde_json::{Value, json};

use crate::services::identity::Assignment;
use crate::store::{is_within, key};
use crate::wire::http::{Method, Reply, Request, Target};
use crate::wire::problem::Problem;
use crate::world::World;

/// What a write needs on a resource that its body refers to: the type, and the end of the action.
pub const LINKS: &[(&str, &str)] = &[
    ("Microsoft.Compute/diskEncryptionSets", "read"),
    ("Microsoft.Compute/disks", "write"),
    ("Microsoft.Compute/galleries/images", "read"),
    ("Microsoft.Compute/galleries/images/versions", "read"),
    ("Microsoft.Compute/images", "read"),
    ("Microsoft.Compute/snapshots", "read"),
    ("Microsoft.Compute/virtualMachineScaleSets", "write"),
    ("Microsoft.Insights/dataCollectionRules", "read"),
    (
        "Microsoft.ManagedIdentity/userAssignedIdentities",
        "assign/action",
    ),
    (
        "Microsoft.Network/applicationGateways/backendAddressPools",
        "join/action",
    ),
    (
        "Microsoft.Network/applicationSecurityGroups",
        "joinIpConfiguration/action",
    ),
    (
        "Microsoft.Network/loadBalancers/backendAddressPools",
        "join/action",
    ),
    (
        "Microsoft.Network/loadBalancers/inboundNatPools",
        "join/action",
    ),
    (
        "Microsoft.Network/loadBalancers/inboundNatRules",
        "join/action",
    ),
    ("Microsoft.Network/natGateways", "join/action"),
    ("Microsoft.Network/networkInterfaces", "join/action"),
    ("Microsoft.Network/networkSecurityGroups", "join/action"),
    ("Microsoft.Network/publicIPAddresses", "join/action"),
    ("Microsoft.Network/publicIPPrefixes", "join/action"),
    ("Microsoft.Network/virtualNetworks/subnets", "join/action"),
];

/// The end of the path that lists a caller's permissions on a scope, in lower case.
const PERMISSIONS: &str = "/providers/microsoft.authorization/permissions";

/// The resource ids in a body. Tags and the settings of extensions are text that Azure ignores.
pub(crate) fn references(value: &Value) -> Vec<&str> {
    let is_id = |text: &str| {
        let start = text.get(.."/subscriptions/".len());
        start.is_some_and(|start| start.eq_ignore_ascii_case("/subscriptions/"))
    };
    match value {
        Value::String(text) if is_id(text) => vec![text.as_str()],
        Value::Array(items) => items.iter().flat_map(references).collect(),
        Value::Object(members) => members
            .iter()
            .flat_map(|(name, member)| match name.as_str() {
                "tags" | "settings" | "protectedSettings" => Vec::new(),
                id if is_id(id) => vec![id],
                _ => references(member),
            })
            .collect(),
        _ => Vec::new(),
    }
}

fn linked_action(id: &str) -> Option<String> {
    let target = Target::parse(id)?;
    let kind = format!("{}/{}", target.provider.as_deref()?, target.route());
    let (kind, verb) = LINKS
        .iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(&kind))?;
    Some(format!("{kind}/{verb}"))
}

impl World {
    /// Checks the caller's access to every resource that the body of a write refers to.
    pub(crate) fn permit_links(
        &self,
        request: &Request,
        action: &str,
        scope: &str,
    ) -> Result<(), Problem> {
        if !matches!(request.method, Method::Put | Method::Patch) {
            return Ok(());
        }
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        for id in references(&body) {
            let Some(needed) = linked_action(id).filter(|_| !is_within(id, scope)) else {
                continue;
            };
            if self.permit(request, &needed, id).is_err() {
                let who = self.identity.caller(request, self.now)?;
                let message = format!(
                    "The client '{}' with object id '{}' has permission to perform action '{action}' on scope '{scope}'; however, it does not have permission to perform action '{needed}' on the linked scope(s) '{id}' or the linked scope(s) are invalid.",
                    who.client_id, who.object_id
                );
                return Err(Problem::new(403, "LinkedAuthorizationFailed", message));
            }
        }
        Ok(())
    }

    /// Answers a request for the caller's permissions on a scope; `None` for any other request.
    pub(crate) fn list_permissions(&self, request: &Request) -> Option<Result<Reply, Problem>> {
        let length = key(&request.path).strip_suffix(PERMISSIONS)?.len();
        let scope = &request.path[..length];
        let list = || -> Result<Reply, Problem> {
            self.permit(request, "Microsoft.Authorization/permissions/read", scope)?;
            let who = self.identity.caller(request, self.now)?;
            let denied = self.identity.denied(&who);
            let roles = self.identity.roles(&who);
            if roles.is_empty() {
                let all = json!({"value": [{"actions": ["*"], "notActions": denied}]});
                return Ok(Reply::json(200, all));
            }
            let permission = |role: &Assignment| {
                let own = role.not_actions.iter().map(String::as_str);
                let exceptions: Vec<&str> = own.chain(denied.iter().copied()).collect();
                json!({"actions": role.actions, "notActions": exceptions})
            };
            let here = roles.into_iter().filter(|role| role.covers(scope));
            let value: Vec<Value> = here.map(permission).collect();
            Ok(Reply::json(200, json!({"value": value})))
        };
        Some(list())
    }
}

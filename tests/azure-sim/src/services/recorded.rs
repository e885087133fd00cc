//! What templates create and clients hardly call: identities, storage, workspaces and roles. It also
//! keeps the scripts of extensions, which Azure never returns.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::store::{Key, Store, key};
use crate::wire::http::{Method, Reply, Target};
use crate::wire::problem::Problem;

pub(crate) const EXTENSION: &str = "Microsoft.Compute/virtualMachines/extensions";
pub(crate) const IDENTITY: &str = "Microsoft.ManagedIdentity/userAssignedIdentities";
pub(crate) const ROLE_DEFINITION: &str = "Microsoft.Authorization/roleDefinitions";

/// The bodies of recorded resources, each with its `id`, `name`, `type` and `scope`.
#[derive(Debug, Default)]
pub struct DeploymentRecords {
    bodies: BTreeMap<Key, Value>,
}

impl DeploymentRecords {
    /// The script of the extension `install` on the VM with this name.
    #[must_use]
    pub fn script(&self, machine: &str) -> Option<&str> {
        let name = format!("{machine}/install");
        let mut extensions = self.of_type(EXTENSION);
        extensions.find(|one| one["name"] == name)?["script"].as_str()
    }

    pub(crate) fn get(&self, id: &str) -> Option<&Value> {
        self.bodies.get(&key(id))
    }

    /// Creates or reads a managed identity.
    pub(crate) fn answer_identity(
        &mut self,
        method: Method,
        target: &Target,
    ) -> Result<Reply, Problem> {
        let (id, name) = (target.id(), target.name());
        match method {
            Method::Get => {}
            Method::Put => self.insert(&id, json!({"id": id, "name": name, "type": IDENTITY})),
            _ => return Err(Problem::no_method(method.name())),
        }
        let body = self.get(&id).ok_or_else(|| {
            let message = format!("The Resource '{IDENTITY}/{name}' was not found.");
            Problem::new(404, "ResourceNotFound", message)
        })?;
        Ok(Reply::json(200, body.clone()))
    }

    pub(crate) fn of_type<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        let all = self.bodies.values();
        all.filter(move |body| body["type"] == kind)
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({"value": self.bodies.values().collect::<Vec<&Value>>()})
    }

    pub(crate) fn insert(&mut self, id: &str, body: Value) {
        self.bodies.insert(key(id), body);
    }

    pub(crate) fn remove(&mut self, id: &str) {
        self.bodies.remove(&key(id));
    }

    /// Removes what was in deleted groups. Role definitions belong to the tenant, so they stay.
    pub(crate) fn forget_deleted(&mut self, store: &Store) {
        self.bodies.retain(|id, body| {
            let group = id.split("/providers/").next().unwrap_or_default();
            body["type"] == ROLE_DEFINITION || store.get(group).is_some()
        });
    }
}

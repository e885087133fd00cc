//! Key Vault: one vault, whose address is the simulator's own.
//!
//! A request without a token gets a challenge with the audience and authority; Microsoft's clients
//! start with such a request. Tokens for other services are rejected. A deleted secret's name stays
//! reserved until it is purged, as in vaults with soft delete.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::dice::Dice;
use crate::time::Moment;
use crate::wire::http::{Method, Reply, Request};
use crate::wire::json;
use crate::wire::problem::Problem;

/// The required token audience.
pub const AUDIENCE: &str = "https://vault.azure.net";
const SECRETS: &str = "/secrets";
const DELETED: &str = "/deletedsecrets";
/// Default page size.
const PAGE: usize = 25;

/// Secrets by lower-case name, because names are case-insensitive.
#[derive(Debug, Default)]
pub struct Vault {
    secrets: BTreeMap<String, Vec<Version>>,
    deleted: BTreeMap<String, Vec<Version>>,
}

#[derive(Clone, Debug)]
struct Version {
    name: String,
    id: String,
    value: String,
    content_type: Option<String>,
    tags: Value,
    enabled: bool,
    not_before: Option<i64>,
    expires: Option<i64>,
    created: u64,
    updated: u64,
}

impl Version {
    fn attributes(&self) -> Value {
        let mut attributes = json!({
            "enabled": self.enabled, "created": self.created, "updated": self.updated,
            "recoveryLevel": "Recoverable+Purgeable", "recoverableDays": 90,
        });
        for (key, time) in [("nbf", self.not_before), ("exp", self.expires)] {
            if let Some(time) = time {
                attributes[key] = json!(time);
            }
        }
        attributes
    }

    /// The representation in responses for a single secret, with the version in its id.
    fn bundle(&self, base: &str, with_value: bool) -> Value {
        let mut bundle = json!({
            "id": format!("{base}{SECRETS}/{}/{}", self.name, self.id),
            "attributes": self.attributes(),
            "tags": self.tags,
        });
        if with_value {
            bundle["value"] = json!(self.value);
        }
        if let Some(kind) = &self.content_type {
            bundle["contentType"] = json!(kind);
        }
        bundle
    }

    fn item(&self, base: &str) -> Value {
        let mut item = self.bundle(base, false);
        item["id"] = json!(format!("{base}{SECRETS}/{}", self.name));
        item
    }
}

impl Vault {
    /// Whether a path belongs to the vault.
    #[must_use]
    pub fn serves(path: &str) -> bool {
        let begins = |with: &str| path == with || path.starts_with(&format!("{with}/"));
        begins(SECRETS) || begins(DELETED)
    }

    /// The permission that a request requires.
    #[must_use]
    pub fn action(request: &Request) -> &'static str {
        match request.method {
            Method::Get if request.path.trim_end_matches('/') == SECRETS => {
                "Microsoft.KeyVault/vaults/secrets/readMetadata/action"
            }
            Method::Get => "Microsoft.KeyVault/vaults/secrets/getSecret/action",
            Method::Delete => "Microsoft.KeyVault/vaults/secrets/delete",
            _ => "Microsoft.KeyVault/vaults/secrets/setSecret/action",
        }
    }

    /// Handles an authorized request.
    ///
    /// # Errors
    /// There is no such secret, or it is disabled.
    pub fn answer(
        &mut self,
        request: &Request,
        now: Moment,
        dice: &mut Dice,
    ) -> Result<Reply, Problem> {
        if request.parameter("api-version").is_none() {
            let why = "api-version must be specified";
            return Err(Problem::new(400, "BadParameter", why));
        }
        let base = request.base.trim_end_matches('/').to_owned();
        let parts: Vec<&str> = request.path.trim_matches('/').split('/').collect();
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let done = match (request.method, parts.as_slice()) {
            (Method::Get, ["secrets"]) => self.list(request, &base),
            (Method::Put, ["secrets", name]) => self.set(name, &body, now, dice, &base)?,
            (Method::Get, ["secrets", name]) => self.get(name, "", &base)?,
            (Method::Get, ["secrets", name, version]) => self.get(name, version, &base)?,
            // Without a version, use the latest.
            (Method::Patch, ["secrets", name]) => self.change(name, "", &body, now, &base)?,
            (Method::Patch, ["secrets", name, version]) => {
                self.change(name, version, &body, now, &base)?
            }
            (Method::Delete, ["secrets", name]) => {
                let gone = self.secrets.remove(&name.to_lowercase());
                let gone = gone.ok_or_else(|| missing(name))?;
                let last = gone.last().cloned().ok_or_else(|| missing(name))?;
                self.deleted.insert(name.to_lowercase(), gone);
                deleted(&last, now, &base)
            }
            (Method::Get, ["deletedsecrets", name]) => {
                let gone = self.deleted.get(&name.to_lowercase());
                let last = gone.and_then(|all| all.last());
                deleted(last.ok_or_else(|| missing(name))?, now, &base)
            }
            _ => return Err(Problem::no_method(request.method.name())),
        };
        Ok(Reply::json(200, done))
    }

    fn list(&self, request: &Request, base: &str) -> Value {
        let number = |name: &str| request.parameter(name)?.parse::<usize>().ok();
        let size = number("maxresults").unwrap_or(PAGE).clamp(1, PAGE);
        let first = number("$skiptoken").unwrap_or(0);
        let all = self.secrets.values().filter_map(|all| all.last());
        let page: Vec<Value> = all
            .skip(first)
            .take(size)
            .map(|one| one.item(base))
            .collect();
        let next = (first + size < self.secrets.len()).then(|| {
            let next = first + size;
            format!("{base}{SECRETS}?api-version=7.4&$skiptoken={next}&maxresults={size}")
        });
        json!({"value": page, "nextLink": next})
    }

    fn set(
        &mut self,
        name: &str,
        body: &Value,
        now: Moment,
        dice: &mut Dice,
        base: &str,
    ) -> Result<Value, Problem> {
        if self.deleted.contains_key(&name.to_lowercase()) {
            let why = format!(
                "Secret {name} is currently in a deleted but recoverable state, and its name cannot be reused; in this state, the secret can only be recovered or purged."
            );
            return Err(Problem::new(409, "Conflict", why));
        }
        let value = json::text(body, "value");
        let value = value.ok_or_else(|| Problem::new(400, "BadParameter", "value is missing"))?;
        let version = Version {
            name: name.to_owned(),
            id: dice.guid().replace('-', ""),
            value: value.to_owned(),
            content_type: json::text(body, "contentType").map(str::to_owned),
            tags: body.get("tags").cloned().unwrap_or_else(|| json!({})),
            enabled: json::at(body, "attributes.enabled") != Some(&json!(false)),
            not_before: time(body, "attributes.nbf"),
            expires: time(body, "attributes.exp"),
            created: now.seconds(),
            updated: now.seconds(),
        };
        let bundle = version.bundle(base, true);
        let all = self.secrets.entry(name.to_lowercase()).or_default();
        all.push(version);
        Ok(bundle)
    }

    fn get(&self, name: &str, id: &str, base: &str) -> Result<Value, Problem> {
        let all = self.secrets.get(&name.to_lowercase());
        let mut all = all.into_iter().flatten().rev();
        let found = all.find(|version| id.is_empty() || version.id == id);
        let found = found.ok_or_else(|| missing(name))?;
        if !found.enabled {
            let why = "Operation get is not allowed on a disabled secret.";
            return Err(Problem::new(403, "Forbidden", why));
        }
        Ok(found.bundle(base, true))
    }

    fn change(
        &mut self,
        name: &str,
        id: &str,
        body: &Value,
        now: Moment,
        base: &str,
    ) -> Result<Value, Problem> {
        let all = self.secrets.get_mut(&name.to_lowercase());
        let mut all = all.into_iter().flatten().rev();
        let found = all.find(|version| id.is_empty() || version.id == id);
        let found = found.ok_or_else(|| missing(name))?;
        if let Some(enabled) = json::at(body, "attributes.enabled").and_then(Value::as_bool) {
            found.enabled = enabled;
        }
        found.not_before = time(body, "attributes.nbf").or(found.not_before);
        found.expires = time(body, "attributes.exp").or(found.expires);
        found.updated = now.seconds();
        Ok(found.bundle(base, false))
    }
}

fn time(body: &Value, path: &str) -> Option<i64> {
    json::at(body, path).and_then(Value::as_i64)
}

/// The challenge that names the token's audience and the authority that issues it.
#[must_use]
pub fn challenge(why: &str, tenant: &str) -> Problem {
    let asks = format!(
        "Bearer authorization=\"https://login.microsoftonline.com/{tenant}\", resource=\"{AUDIENCE}\""
    );
    Problem::new(401, "Unauthorized", why).with("www-authenticate", asks)
}

fn missing(name: &str) -> Problem {
    let why = format!(
        "A secret with (name/id) {name} was not found in this key vault. If you recently deleted this secret you may be able to recover it using the correct recovery command."
    );
    Problem::new(404, "SecretNotFound", why)
}

fn deleted(last: &Version, now: Moment, base: &str) -> Value {
    let mut gone = last.bundle(base, false);
    gone["recoveryId"] = json!(format!("{base}{DELETED}/{}", last.name));
    gone["deletedDate"] = json!(now.seconds());
    gone["scheduledPurgeDate"] = json!(now.seconds() + 90 * 86_400);
    gone
}

//! Specifications of scale sets, images and health checks, with their validation.
//!
//! These are plain serde values, because the durable records store them unchanged. The cloud's
//! other stored state is in `record.rs`, and runtime state is in `view.rs`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use oast_http::{ProbeOptions, STATUS_BELOW_500};
use serde::{Deserialize, Serialize};

/// Longest name of a set.
pub const SET_NAME_MAX: usize = 63;
/// Longest id of an instance.
pub const INSTANCE_ID_MAX: usize = 32;
/// Maximum layers per image. overlayfs allows 500 lower directories.
pub const LAYERS_MAX: usize = 500;
/// Maximum instances per set. Each has a listening socket, a task and a process tree on this host.
pub const INSTANCES_MAX: usize = 256;
/// Maximum tags per set.
pub const TAGS_MAX: usize = 64;

const CHECK_INTERVAL: Duration = Duration::from_millis(150);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const CHECKS_IN_A_ROW: u32 = 2;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The image of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceImage {
    /// Named lineage.
    pub name: String,
    /// Version within the lineage; never interpreted here.
    pub version: String,
    /// Digests of the layer manifests, base first.
    pub layers: Vec<String>,
    /// How many leading layers are the base system, whose units are not application units.
    pub base_layers: usize,
}

impl InstanceImage {
    /// Checks the limits.
    ///
    /// # Errors
    /// [`InvalidSpec`] names the field.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        if self.name.is_empty() || self.version.is_empty() {
            return Err(InvalidSpec::new("image", "must have a name and a version"));
        }
        if self.layers.is_empty() || self.layers.len() > LAYERS_MAX {
            return Err(InvalidSpec::new(
                "image.layers",
                format!("must have 1 to {LAYERS_MAX} entries"),
            ));
        }
        // A digest becomes a folder name in the layer cache.
        let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_' || c == ':';
        if let Some(bad) = self
            .layers
            .iter()
            .find(|l| l.is_empty() || !l.chars().all(plain))
        {
            return Err(InvalidSpec::new(
                "image.layers",
                format!("{bad:?} is not a valid digest"),
            ));
        }
        if self.base_layers > self.layers.len() {
            return Err(InvalidSpec::new(
                "image.base_layers",
                format!("{} of {} layers", self.base_layers, self.layers.len()),
            ));
        }
        Ok(())
    }
}

/// The settings of an instance's health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalHealthCheck {
    /// Path of an HTTP GET; empty means that a TCP connection is enough.
    pub path: String,
    /// The port to check, if it is not the one that is served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Expected status, or [`STATUS_BELOW_500`].
    pub status: u16,
    /// How the request is sent.
    #[serde(default)]
    pub options: ProbeOptions,
    /// Time between checks.
    pub interval: Duration,
    /// The timeout of one check.
    pub timeout: Duration,
    /// Consecutive successes until healthy.
    pub healthy_after: u32,
    /// Consecutive failures until unhealthy.
    pub unhealthy_after: u32,
}

impl Default for LocalHealthCheck {
    fn default() -> LocalHealthCheck {
        LocalHealthCheck {
            path: "/".to_owned(),
            port: None,
            status: 200,
            options: ProbeOptions::default(),
            interval: CHECK_INTERVAL,
            timeout: CHECK_TIMEOUT,
            healthy_after: CHECKS_IN_A_ROW,
            unhealthy_after: CHECKS_IN_A_ROW,
        }
    }
}

impl LocalHealthCheck {
    fn validate(&self) -> Result<(), InvalidSpec> {
        if !self.path.is_empty() && !self.path.starts_with('/') {
            return Err(InvalidSpec::new(
                "health.path",
                "must start with / or be empty",
            ));
        }
        if self.path.bytes().any(|b| b <= b' ' || b == 0x7f) {
            return Err(InvalidSpec::new(
                "health.path",
                "contains a space or a control character",
            ));
        }
        if self.status != STATUS_BELOW_500 && !(100..=599).contains(&self.status) {
            return Err(InvalidSpec::new(
                "health.status",
                "must be between 100 and 599",
            ));
        }
        if self.interval < CHECK_INTERVAL_MIN {
            return Err(InvalidSpec::new(
                "health.interval",
                "must be at least 10 ms",
            ));
        }
        if self.timeout.is_zero() || self.healthy_after == 0 || self.unhealthy_after == 0 {
            return Err(InvalidSpec::new(
                "health",
                "timeout and counts must not be 0",
            ));
        }
        Ok(())
    }
}

/// The settings of a scale set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalSetSpec {
    /// Its name, which is a folder name too.
    pub name: String,
    /// The fleet it belongs to; never interpreted here.
    pub fleet: String,
    /// Where the balancer listens; port 0 picks one and keeps it. `None` for no balancer.
    pub listen: Option<SocketAddr>,
    /// The names at which Caddy serves the balancer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// TCP port on which an instance serves.
    pub service_port: u16,
    /// The health check.
    pub health: LocalHealthCheck,
    /// Time after which a draining instance's connections are closed.
    pub drain_timeout: Duration,
    /// The image new instances get when the caller names none.
    pub model: Option<InstanceImage>,
    /// Owner tags; never interpreted here.
    pub tags: BTreeMap<String, String>,
    /// Ports inside each instance, and the `HOST:PORT` to which each is forwarded.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub connect: BTreeMap<u16, String>,
    /// The memory limit of each instance, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
}

impl LocalSetSpec {
    /// A set with default health check and drain time-out.
    #[must_use]
    pub fn new(
        name: &str,
        fleet: &str,
        listen: Option<SocketAddr>,
        service_port: u16,
    ) -> LocalSetSpec {
        LocalSetSpec {
            name: name.to_owned(),
            fleet: fleet.to_owned(),
            listen,
            domains: Vec::new(),
            service_port,
            health: LocalHealthCheck::default(),
            drain_timeout: DRAIN_TIMEOUT,
            model: None,
            tags: BTreeMap::new(),
            connect: BTreeMap::new(),
            memory: None,
        }
    }

    /// Whether only Caddy needs to know the balancer's port, so that any will do.
    #[must_use]
    pub fn is_behind_caddy(&self) -> bool {
        !self.domains.is_empty() && self.listen.is_some_and(|address| address.port() == 0)
    }

    /// Checks names, limits and relations.
    ///
    /// # Errors
    /// [`InvalidSpec`] names the field.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        validate_name("set", &self.name, SET_NAME_MAX)?;
        if self.service_port == 0 && self.listen.is_some() {
            return Err(InvalidSpec::new(
                "service_port",
                "must be between 1 and 65535",
            ));
        }
        // A domain becomes a word in Caddy's configuration.
        let is_label = |label: &str| validate_name("domains", label, SET_NAME_MAX).is_ok();
        let is_domain = |name: &String| name.contains('.') && name.split('.').all(is_label);
        if !self.domains.iter().all(is_domain) {
            return Err(InvalidSpec::new(
                "domains",
                "must be full names in lower case",
            ));
        }
        if !self.domains.is_empty() && self.listen.is_none() {
            return Err(InvalidSpec::new("domains", "requires `listen`"));
        }
        if self.drain_timeout > DRAIN_TIMEOUT_MAX {
            return Err(InvalidSpec::new(
                "drain_timeout",
                "must be at most one hour",
            ));
        }
        if self.tags.len() > TAGS_MAX {
            return Err(InvalidSpec::new(
                "tags",
                format!("must have at most {TAGS_MAX} entries"),
            ));
        }
        self.health.validate()?;
        self.model.as_ref().map_or(Ok(()), InstanceImage::validate)
    }
}

/// An invalid request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct InvalidSpec {
    /// The field at fault.
    pub field: &'static str,
    /// The reason.
    pub why: String,
}

impl InvalidSpec {
    /// A problem with `field`.
    pub fn new(field: &'static str, why: impl Into<String>) -> InvalidSpec {
        InvalidSpec {
            field,
            why: why.into(),
        }
    }
}

/// Checks a name that becomes a folder and a host name.
///
/// # Errors
/// [`InvalidSpec`] when it is empty, too long or has other characters.
pub fn validate_name(field: &'static str, value: &str, max: usize) -> Result<(), InvalidSpec> {
    let plain = value
        .bytes()
        .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    if value.is_empty()
        || value.len() > max
        || !plain
        || value.starts_with('-')
        || value.ends_with('-')
    {
        return Err(InvalidSpec::new(
            field,
            format!(
                "{value:?} must be 1 to {max} lowercase letters, digits or dashes, and cannot \
                 start or end with a dash"
            ),
        ));
    }
    Ok(())
}

/// Orders IDs numerically ("2" before "10"), then as text.
#[must_use]
pub fn id_order(a: &str, b: &str) -> std::cmp::Ordering {
    let number = |s: &str| s.parse::<u64>().ok();
    match (number(a), number(b)) {
        (Some(x), Some(y)) => x.cmp(&y).then_with(|| a.cmp(b)),
        (Some(_), None) => std::cmp::Ordering::Less,
        (None, Some(_)) => std::cmp::Ordering::Greater,
        (None, None) => a.cmp(b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_would_leave_their_folder_are_refused() {
        for bad in ["", "..", "a/b", "-a", "a-", "Web", "a.b", "a b"] {
            assert!(validate_name("set", bad, SET_NAME_MAX).is_err(), "{bad:?}");
        }
        for good in ["web", "web-prod-1", "0"] {
            assert!(validate_name("set", good, SET_NAME_MAX).is_ok(), "{good:?}");
        }
    }

    #[test]
    fn ids_are_ordered_as_numbers() {
        let mut ids = vec!["10", "2", "blue", "0"];
        ids.sort_by(|a, b| id_order(a, b));
        assert_eq!(ids, ["0", "2", "10", "blue"]);
    }
}

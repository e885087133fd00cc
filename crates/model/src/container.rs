//! The settings of a container image, which say how its program starts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::feature::uses_no_features;
use crate::units::TimeSpan;

/// The configuration of a registry image, or the result of a Dockerfile's instructions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerConfig {
    /// `ENV`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// `USER` as written, such as `app` or `1000:1000`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// `WORKDIR`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workdir: Option<String>,
    /// `SHELL`. Empty means `/bin/sh -c`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shell: Vec<String>,
    /// `ENTRYPOINT` in exec form.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub entrypoint: Vec<String>,
    /// `CMD` in exec form.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cmd: Vec<String>,
    /// `STOPSIGNAL` as written, such as `SIGQUIT` or `3`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// `EXPOSE`, such as `80/tcp`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub exposed_ports: BTreeSet<String>,
    /// `HEALTHCHECK`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_check: Option<ContainerHealthCheck>,
    /// `VOLUME`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes: BTreeSet<String>,
    /// `LABEL`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The instructions that `ONBUILD` leaves for a Dockerfile that starts from the image.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub on_build: Vec<String>,
}

impl ContainerConfig {
    /// The program that the container runs, with its arguments.
    pub fn command(&self) -> Vec<String> {
        self.entrypoint.iter().chain(&self.cmd).cloned().collect()
    }

    /// The exposed TCP ports in ascending order.
    pub fn tcp_ports(&self) -> Vec<u16> {
        let ports = self.exposed_ports.iter();
        let ports = ports.filter_map(|port| port.strip_suffix("/tcp").unwrap_or(port).parse().ok());
        ports.collect::<BTreeSet<u16>>().into_iter().collect()
    }
}

/// A container's health check. An absent value means Docker's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerHealthCheck {
    /// `NONE`, `CMD` followed by a program and its arguments, or `CMD-SHELL` followed by a command.
    pub test: Vec<String>,
    /// The time between checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<TimeSpan>,
    /// The time limit of one check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<TimeSpan>,
    /// The time after the start in which failures do not count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_period: Option<TimeSpan>,
    /// The time between checks during `start_period`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_interval: Option<TimeSpan>,
    /// The number of consecutive failures that make the container unhealthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
}

// The key that holds one of these declares the feature.
uses_no_features!(ContainerConfig, ContainerHealthCheck);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_ports_are_sorted_by_number_and_leave_out_udp() {
        let ports = ["8080/tcp", "53/udp", "90", "443/tcp", "90/tcp"];
        let config = ContainerConfig {
            exposed_ports: ports.map(str::to_owned).into(),
            ..ContainerConfig::default()
        };
        assert_eq!(config.tcp_ports(), [90, 443, 8080]);
    }
}

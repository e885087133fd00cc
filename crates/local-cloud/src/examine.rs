//! Finds the settings of a set that this cloud does not permit or cannot provide.

use std::fmt;
use std::net::SocketAddr;

use oast_http::permit::AddressPermits;

use super::guest::{DAEMON_PORT, HEALTH_PORT};
use super::spec::LocalSetSpec;

/// A setting that keeps a set from working, and its fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetObstacle {
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub fix: String,
}

impl fmt::Display for SetObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.fix)
    }
}

/// What an obstacle to images' own init means for those with the guest daemon.
#[must_use]
pub fn of_daemon(init: &SetObstacle) -> SetObstacle {
    SetObstacle {
        problem: format!(
            "an image with `app` requires its own systemd, which cannot run here: {}",
            init.problem
        ),
        fix: init.fix.clone(),
    }
}

/// What a port that is open only on loopback means. This cloud connects from inside, unlike others.
#[must_use]
pub fn of_loopback_port(port: u16) -> SetObstacle {
    SetObstacle {
        problem: format!(
            "port {port} listens only on loopback, so no load balancer on Azure can reach it"
        ),
        fix: "to serve it, let the program listen on 0.0.0.0".to_owned(),
    }
}

/// The obstacle to listening on an address, if any.
#[must_use]
pub fn of_listener(permits: &AddressPermits, address: SocketAddr) -> Option<SetObstacle> {
    (!permits.allows_listener(address)).then(|| SetObstacle {
        problem: format!("the local cloud does not permit listening on {address}"),
        fix: format!(
            "set `listen: 127.0.0.1:{}`, or ask the operator to add \"{}\" to `permit.listen` in \
             the local cloud's configuration",
            address.port(),
            address.ip()
        ),
    })
}

/// The obstacle to forwarding an instance's port to a target, if any.
#[must_use]
pub fn of_connection(
    permits: &AddressPermits,
    spec: &LocalSetSpec,
    port: u16,
    target: &str,
) -> Option<SetObstacle> {
    let own_ports = [DAEMON_PORT, HEALTH_PORT, spec.service_port];
    if own_ports.contains(&port) || spec.health.port == Some(port) {
        return Some(SetObstacle {
            problem: format!(
                "`local.connect` uses port {port}, which the instance already listens on"
            ),
            fix: "choose another port in `local.connect`".to_owned(),
        });
    }
    (!permits.allows_target(target)).then(|| SetObstacle {
        problem: format!("the local cloud does not permit connections to {target}"),
        fix: format!(
            "ask the operator to add \"{target}\" to `permit.connect` in the local cloud's configuration, or start quickstart with `--permit {target}`"
        ),
    })
}

/// All obstacles of a set. `memory_problem` says why this host cannot limit memory.
#[must_use]
pub fn set_obstacles(
    permits: &AddressPermits,
    spec: &LocalSetSpec,
    memory_problem: Option<&str>,
) -> Vec<SetObstacle> {
    let mut obstacles = Vec::new();
    obstacles.extend(
        spec.listen
            .and_then(|address| of_listener(permits, address)),
    );
    for (port, target) in &spec.connect {
        obstacles.extend(of_connection(permits, spec, *port, target));
    }
    if let (Some(_), Some(cause)) = (spec.memory, memory_problem) {
        obstacles.push(SetObstacle {
            problem: format!("the local cloud cannot limit memory: {cause}"),
            fix: "remove `local.memory`, or run the local cloud either as root or under its \
                systemd unit (requires cgroup v2)"
                .to_owned(),
        });
    }
    obstacles
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_forbidden_setting_is_named_with_its_key() {
        let permits = AddressPermits {
            connect: vec!["127.0.0.1:6432".parse().unwrap()],
            listen: vec!["192.0.2.4".parse().unwrap()],
            ..AddressPermits::default()
        };
        let mut spec = LocalSetSpec::new("a", "till", "192.0.2.4:80".parse().ok(), 3000);
        spec.connect.insert(5432, "127.0.0.1:6432".to_owned());
        assert_eq!(set_obstacles(&permits, &spec, Some("unused")), []);

        spec.listen = "0.0.0.0:80".parse().ok();
        spec.connect.insert(25, "127.0.0.1:7443".to_owned());
        spec.connect.insert(3000, "127.0.0.1:6432".to_owned());
        spec.memory = Some(1 << 30);
        let found = set_obstacles(&permits, &spec, Some("no controller"));
        let keys = [
            "`permit.listen`",
            "`permit.connect`",
            "another port",
            "`local.memory`",
        ];
        assert_eq!(found.len(), keys.len(), "{found:?}");
        for (obstacle, key) in found.iter().zip(keys) {
            assert!(obstacle.fix.contains(key), "{obstacle:?}");
        }
    }
}

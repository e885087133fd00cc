//! Decides which services keep running in a standby instance.
//!
//! A standby instance must pass its health check, so its HTTP service runs. It must not consume a
//! queue, so everything else stops. The daemon tells them apart by their listening sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::system::machine::GuestMachine;

/// Programs that pass requests on to another service of the instance.
const PROXIES: [&str; 7] = [
    "apache2", "caddy", "envoy", "haproxy", "httpd", "lighttpd", "nginx",
];
/// The conventional name of the HTTP service.
const WEB: &str = "web";

/// What a service's processes listen on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceSockets {
    pub(crate) ports: BTreeSet<u16>,
    pub(crate) has_unix_socket: bool,
    pub(crate) is_proxy: bool,
}

/// One of the selected services.
#[derive(Clone, Debug, Default)]
pub(crate) struct StandbyCandidate {
    pub(crate) name: String,
    /// The service's `standby` key.
    pub(crate) declared: Option<bool>,
    pub(crate) is_hand_written: bool,
    /// It has started so recently that it may not be listening yet.
    pub(crate) is_young: bool,
    pub(crate) sockets: ServiceSockets,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StandbyChoice {
    pub(crate) keep: BTreeSet<String>,
    /// If unset, the choice must be made again when more services listen.
    pub(crate) is_final: bool,
}

/// `ports` are the fleet's traffic and health ports.
pub(crate) fn choose_standby(
    services: &[StandbyCandidate],
    ports: &[u16],
    metrics_port: Option<u16>,
) -> StandbyChoice {
    let choice = |is_final: bool, by_default: &dyn Fn(&StandbyCandidate) -> bool| {
        let kept_services = services
            .iter()
            .filter(|it| it.declared.unwrap_or_else(|| by_default(it)));
        let keep = kept_services.map(|it| it.name.clone()).collect();
        StandbyChoice { keep, is_final }
    };
    if ports.is_empty() || services.iter().any(|it| it.declared == Some(true)) {
        return choice(true, &|_| false);
    }
    let serves = |it: &StandbyCandidate| ports.iter().any(|port| it.sockets.ports.contains(port));
    let listens = |it: &StandbyCandidate| {
        it.sockets.has_unix_socket || it.sockets.ports.iter().any(|it| Some(*it) != metrics_port)
    };
    let is_open = |port: &u16| services.iter().any(|it| it.sockets.ports.contains(port));
    if !ports.iter().all(is_open) {
        let has_web = services.iter().any(|it| it.name == WEB);
        return choice(false, &|it| {
            !has_web || it.name == WEB || it.is_hand_written || serves(it)
        });
    }
    if services.iter().any(|it| serves(it) && it.sockets.is_proxy) {
        let is_undecided = |it: &StandbyCandidate| it.is_young && !listens(it) && !serves(it);
        let is_final = !services.iter().any(is_undecided);
        return choice(is_final, &|it| {
            serves(it) || listens(it) || it.is_young || it.name == WEB
        });
    }
    choice(true, &serves)
}

/// The machine's listening sockets by inode: a TCP port, or `None` for a Unix socket.
pub(crate) struct ListeningSockets(BTreeMap<String, Option<u16>>);

impl ListeningSockets {
    pub(crate) fn read(machine: &GuestMachine) -> Self {
        let mut sockets = BTreeMap::new();
        for table in ["tcp", "tcp6", "unix"] {
            let text = machine
                .read(&format!("/proc/net/{table}"))
                .unwrap_or_default();
            for line in text.lines() {
                match line.split_whitespace().collect::<Vec<&str>>()[..] {
                    [_, _, _, "00010000", _, _, inode, ..] => {
                        sockets.insert(format!("socket:[{inode}]"), None);
                    }
                    [_, local, _, "0A", _, _, _, _, _, inode, ..] => {
                        let port = local.rsplit(':').next().unwrap_or_default();
                        let port = u16::from_str_radix(port, 16).ok();
                        sockets.insert(format!("socket:[{inode}]"), port);
                    }
                    _ => {}
                }
            }
        }
        Self(sockets)
    }

    pub(crate) fn held_by(&self, machine: &GuestMachine, processes: &[u32]) -> ServiceSockets {
        let mut sockets = ServiceSockets::default();
        for pid in processes {
            let program = machine
                .read(&format!("/proc/{pid}/comm"))
                .unwrap_or_default();
            sockets.is_proxy |= PROXIES.contains(&program.trim());
            let descriptors = fs::read_dir(machine.path(&format!("/proc/{pid}/fd")));
            for descriptor in descriptors.into_iter().flatten().flatten() {
                let target = fs::read_link(descriptor.path()).unwrap_or_default();
                match target.to_str().and_then(|target| self.0.get(target)) {
                    Some(Some(port)) => drop(sockets.ports.insert(*port)),
                    Some(None) => sockets.has_unix_socket = true,
                    None => {}
                }
            }
        }
        sockets
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn service(name: &str, ports: &[u16]) -> StandbyCandidate {
        let mut service = StandbyCandidate::default();
        name.clone_into(&mut service.name);
        service.sockets.ports.extend(ports);
        service
    }

    fn kept(services: &[StandbyCandidate], ports: &[u16]) -> (String, bool) {
        let choice = choose_standby(services, ports, Some(9100));
        (Vec::from_iter(choice.keep).join(" "), choice.is_final)
    }

    #[test]
    fn only_the_service_on_the_fleets_port_keeps_running() {
        let services = [service("api", &[80]), service("mail", &[9010])];
        assert_eq!(kept(&services, &[80]), ("api".to_owned(), true));
        assert_eq!(kept(&services, &[]), (String::new(), true));
    }

    #[test]
    fn before_any_service_listens_only_the_one_named_web_is_kept_running() {
        let named = [service("web", &[]), service("mail", &[])];
        assert_eq!(kept(&named, &[80]), ("web".to_owned(), false));
        let mut unnamed = [service("api", &[]), service("mail", &[])];
        assert_eq!(kept(&unnamed, &[80]), ("api mail".to_owned(), false));
        unnamed[0].declared = Some(true);
        assert_eq!(kept(&unnamed, &[80]), ("api".to_owned(), true));
    }

    #[test]
    fn a_proxy_keeps_its_backend_even_if_that_listens_later() {
        let mut services = [
            service("front", &[80]),
            service("app", &[]),
            service("mail", &[9100]),
        ];
        services[0].sockets.is_proxy = true;
        services[1].is_young = true;
        assert_eq!(kept(&services, &[80]), ("app front".to_owned(), false));
        services[1].sockets.has_unix_socket = true;
        assert_eq!(kept(&services, &[80]), ("app front".to_owned(), true));
    }

    #[test]
    fn the_port_of_a_real_process_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let machine = GuestMachine::at("/");
        let held = ListeningSockets::read(&machine).held_by(&machine, &[std::process::id()]);
        assert!(held.ports.contains(&listener.local_addr().unwrap().port()));
    }
}

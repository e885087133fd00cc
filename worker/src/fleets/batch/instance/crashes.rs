//! Tells a service that keeps crashing from one that exited once.

use std::collections::BTreeMap;

use oast_model::fleet::{GuestReport, ServiceCondition, ServiceReport};

/// The number of exits after which a batch stops waiting.
const EXITS_MAX: u32 = 2;

/// The exits of an instance's services that one attempt has seen.
#[derive(Debug, Default)]
pub(super) struct CrashCounter {
    /// By service: the number of exits in the first report, and in the latest.
    exits: BTreeMap<String, (u32, u32)>,
    /// This attempt started the services, so no exit is an earlier one.
    pub(super) counts_all: bool,
}

/// What a report shows about crashes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CrashFinding {
    /// A service has exited since the last report, and may recover.
    Exited(String),
    /// Waiting is pointless.
    Hopeless(String),
}

impl CrashCounter {
    /// Follows the next report. Earlier exits of a service that runs are no reason to fail, because a
    /// batch also admits instances that have run for weeks.
    pub(super) fn observe(&mut self, report: &GuestReport) -> Option<CrashFinding> {
        let mut exited = None;
        for service in &report.services {
            let ServiceReport { name, restarts, .. } = service;
            let counts = self.counts_all || service.state.has_crashed();
            let earlier = if counts { 0 } else { *restarts };
            let (first, last) = self.exits.entry(name.clone()).or_insert((earlier, earlier));
            // A reboot resets the counter.
            *first = (*first).min(*restarts);
            let cause = service.cause();
            if restarts - *first >= EXITS_MAX {
                let reason = format!("service {name} keeps crashing{cause}");
                return Some(CrashFinding::Hopeless(reason));
            }
            if service.state == ServiceCondition::Failed {
                let reason = format!("service {name} failed{cause}");
                return Some(CrashFinding::Hopeless(reason));
            }
            if std::mem::replace(last, *restarts) < *restarts {
                exited = Some(CrashFinding::Exited(format!(
                    "service {name} exited{cause}"
                )));
            }
        }
        exited
    }
}

#[cfg(test)]
mod tests {
    use ServiceCondition::{Active, Failed, Restarting};

    use super::*;

    fn findings(states: &[(ServiceCondition, u32)]) -> String {
        let mut counter = CrashCounter::default();
        let observe = |(state, restarts): &(ServiceCondition, u32)| {
            let service = ServiceReport {
                state: *state,
                restarts: *restarts,
                ..ServiceReport::default()
            };
            let report = GuestReport {
                services: vec![service],
                ..GuestReport::default()
            };
            match counter.observe(&report) {
                None => '.',
                Some(CrashFinding::Exited(_)) => 'x',
                Some(CrashFinding::Hopeless(_)) => '!',
            }
        };
        states.iter().map(observe).collect()
    }

    #[test]
    fn the_second_exit_ends_the_wait_and_old_exits_do_not_count() {
        let looping = [(Active, 0), (Restarting, 1), (Active, 1), (Active, 2)];
        assert_eq!(findings(&looping), ".x.!");
        assert_eq!(findings(&[(Active, 9), (Restarting, 10)]), ".x");
        assert_eq!(findings(&[(Active, 9), (Active, 0), (Active, 2)]), "..!");
        assert_eq!(findings(&[(Restarting, 5)]), "!");
        assert_eq!(findings(&[(Failed, 0)]), "!");
    }
}

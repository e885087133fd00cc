//! Makes the units match the mode, and keeps the services' states current.
//!
//! A pass runs when a request, an exit record or systemd's own log line asks for it. It is repeated
//! at growing intervals while a service is changing its state, and rarely otherwise, because each
//! pass starts `systemctl`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;

use oast_guest_protocol::cause::journal_error_line;
use oast_guest_protocol::{GuestExit, GuestMode, GuestServiceState, ProcessEnd};

use crate::exits::{self, ExitRecord};
use crate::instance::GuestInstance;
use crate::launch::RestartDelay;
use crate::service::{self, SelectedService};
use crate::standby::{self, ListeningSockets, StandbyCandidate, StandbyChoice};
use crate::system::cgroup::{self, UnitGroup};
use crate::system::journal::JournalReader;
use crate::system::sys;
use crate::system::systemd::{self, UnitFacts};

const IDLE_PASS_MS: u64 = 30_000;
const FASTEST_PASS_MS: u64 = 50;
const SLOWEST_PASS_MS: u64 = 2000;
/// A service behind a proxy has this long to open its socket, before standby stops it.
const LISTEN_GRACE_MS: u64 = 10_000;
/// A SIGKILL this soon after the kernel has killed a process is attributed to it.
const OOM_WINDOW_MS: u64 = 10_000;
/// The cause of an exit is searched for in more lines than are kept, because of stack traces.
const SEARCHED_LINES: usize = 200;
const KEPT_LINES: usize = 20;
const KEPT_LINE_BYTES: usize = 500;

/// A line that was written earlier than this before an exit is not its cause.
const CAUSE_WINDOW_MICROS: u64 = 15_000_000;

struct EvidenceLine {
    at_micros: u64,
    priority: u8,
    text: String,
}

/// The latest order that systemd was given for a service.
struct UnitOrder {
    run: bool,
    at_ms: u64,
    /// An exit since the order explains why the unit may be down.
    has_exited: bool,
    /// Why systemd refused to start it.
    refusal: Option<String>,
}

pub(crate) struct UnitSupervisor<'a> {
    instance: &'a GuestInstance,
    orders: BTreeMap<String, UnitOrder>,
    standby: Option<StandbyChoice>,
    /// The machine's count of OOM kills, and when it was last seen to grow.
    oom_kills: (u64, Option<u64>),
    /// The time of the last event.
    woken_ms: u64,
}

impl<'a> UnitSupervisor<'a> {
    pub(crate) fn new(instance: &'a GuestInstance) -> Self {
        Self {
            orders: BTreeMap::new(),
            standby: None,
            oom_kills: (cgroup::machine_oom_kills(&instance.machine), None),
            woken_ms: sys::now_ms(),
            instance,
        }
    }

    pub(crate) fn run(mut self) -> ! {
        let mut pause_ms = 0;
        loop {
            let mut state = self.instance.wait(pause_ms, |state| state.is_stale);
            if std::mem::take(&mut state.is_stale) {
                self.woken_ms = sys::now_ms();
            }
            drop(state);
            pause_ms = self.pass().unwrap_or_else(|error| {
                self.instance.update(|state| {
                    let fault = Some(error.to_string());
                    if state.fault != fault {
                        sys::log(format_args!("<3>Failed to manage the units: {error}."));
                    }
                    std::mem::replace(&mut state.fault, fault) != state.fault
                });
                self.polling_pause()
            });
        }
    }

    fn polling_pause(&self) -> u64 {
        ((sys::now_ms() - self.woken_ms) / 4).clamp(FASTEST_PASS_MS, SLOWEST_PASS_MS)
    }

    /// Returns the time until the next pass.
    fn pass(&mut self) -> io::Result<u64> {
        self.instance.resume()?;
        let state = self.instance.lock();
        if state.installed.is_none() {
            return Ok(IDLE_PASS_MS);
        }
        let (mode, mut services) = (state.mode, state.services.clone());
        drop(state);
        let desired_services = self.wanted(mode, &services);
        for service in &mut services {
            service.is_wanted = desired_services.contains(&service.name);
            self.order(service)?;
        }
        let units: Vec<&str> = services.iter().map(|it| it.unit.as_str()).collect();
        // systemd finishes the exit hook before a unit is down, so these facts miss no record.
        let facts = systemd::query_unit_facts(&self.instance.machine, &units)?;
        let ends = self.ends(&services, &facts);
        let mut pause_ms = IDLE_PASS_MS;
        if self.standby.as_ref().is_some_and(|choice| !choice.is_final) {
            pause_ms = self.polling_pause();
        }
        self.instance.update(|state| {
            let before = (state.problem(), state.applied_mode);
            let mut has_changed = false;
            for (record, exit) in ends {
                let tally = state.tally.services.entry(record.service).or_default();
                record.counters.into_iter().for_each(|it| tally.observe(it));
                if let Some(exit) = exit {
                    tally.restarts = tally.restarts.saturating_add(1);
                    tally.oom_exits += u64::from(exit.result == "oom-kill");
                    tally.restart_ms = Some(record.restart_ms);
                    tally.last_exit = Some(exit);
                    has_changed = true;
                }
            }
            for ((service, facts), old) in services.iter_mut().zip(facts).zip(&state.services) {
                let tally = state
                    .tally
                    .services
                    .entry(service.name.clone())
                    .or_default();
                let now_ms = sys::now_ms();
                let (new, until) =
                    service::service_state(&facts, service.is_wanted, tally.restart_ms, now_ms);
                match (new, until) {
                    (GuestServiceState::Active | GuestServiceState::Stopped, _) => {
                        tally.restart_ms = None
                    }
                    (GuestServiceState::Failed, _) => {}
                    (_, Some(until)) => pause_ms = pause_ms.min(until - now_ms),
                    (_, None) => pause_ms = pause_ms.min(self.polling_pause()),
                }
                has_changed |= new != old.state;
                (service.state, service.control_group) = (new, facts.control_group);
            }
            (state.services, state.applied_mode, state.fault) = (services, Some(mode), None);
            if state.service_problem().is_some() {
                state.check = None;
            }
            has_changed || before != (state.problem(), state.applied_mode)
        });
        self.instance.save_tally()?;
        Ok(pause_ms)
    }

    fn wanted(&mut self, mode: GuestMode, services: &[SelectedService]) -> BTreeSet<String> {
        let choice = self.standby.take().filter(|choice| choice.is_final);
        match mode {
            GuestMode::Serving => services.iter().map(|it| it.name.clone()).collect(),
            GuestMode::Stopped => BTreeSet::new(),
            GuestMode::Standby => {
                let choice = choice.unwrap_or_else(|| self.choose_for_standby(services));
                self.standby.insert(choice).keep.clone()
            }
        }
    }

    fn choose_for_standby(&self, services: &[SelectedService]) -> StandbyChoice {
        let machine = &self.instance.machine;
        let listening = ListeningSockets::read(machine);
        let candidate = |service: &SelectedService| {
            let group = UnitGroup::open(machine, &service.control_group);
            let processes = group.map(|group| group.processes()).unwrap_or_default();
            let order = self.orders.get(&service.name);
            StandbyCandidate {
                name: service.name.clone(),
                declared: service.description.standby,
                is_hand_written: service.description.unit.is_some(),
                is_young: order
                    .is_some_and(|it| it.run && sys::now_ms() < it.at_ms + LISTEN_GRACE_MS),
                sockets: listening.held_by(machine, &processes),
            }
        };
        let candidates: Vec<StandbyCandidate> = services.iter().map(candidate).collect();
        let state = self.instance.lock();
        let ports = state.installed.as_ref().map_or(&[][..], |it| &it.ports);
        let metrics_port = state.probes.metrics.as_ref().map(|it| it.port);
        standby::choose_standby(&candidates, ports, metrics_port)
    }

    /// Starts or stops a unit, unless that was already ordered.
    fn order(&mut self, service: &SelectedService) -> io::Result<()> {
        let (machine, run) = (&self.instance.machine, service.is_wanted);
        if self
            .orders
            .get(&service.name)
            .is_some_and(|it| it.run == run)
        {
            return Ok(());
        }
        let marker = machine.enabled_marker(&service.name);
        if run {
            fs::write(marker, b"")?;
        } else {
            let _ = fs::remove_file(marker);
            RestartDelay::clear(machine, &service.name);
        }
        let refusal = match systemd::set_running(machine, &service.unit, run) {
            Ok(()) => None,
            Err(error) => {
                // A missing, masked or invalid unit stays so. Anything else is tried again.
                let facts = systemd::query_unit_facts(machine, &[&service.unit])?;
                if facts.iter().any(|facts| facts.load_state == "loaded") {
                    return Err(error);
                }
                Some(format!(
                    "the unit {} is missing, masked or invalid",
                    service.unit
                ))
            }
        };
        let order = UnitOrder {
            run,
            at_ms: sys::now_ms(),
            has_exited: false,
            refusal,
        };
        self.orders.insert(service.name.clone(), order);
        Ok(())
    }

    /// Collects the exit records, with the evidence for each unexpected one.
    fn ends(
        &mut self,
        services: &[SelectedService],
        facts: &[UnitFacts],
    ) -> Vec<(ExitRecord, Option<GuestExit>)> {
        let records = exits::take_records(&self.instance.machine);
        let oom_kills = cgroup::machine_oom_kills(&self.instance.machine);
        if oom_kills > self.oom_kills.0 {
            self.oom_kills = (oom_kills, Some(sys::now_ms()));
        }
        let mut ends = Vec::new();
        for (service, facts) in services.iter().zip(facts) {
            let mut own: Vec<ExitRecord> = records.clone();
            own.retain(|record| record.service == service.name);
            let mut refusal = None;
            if let Some(order) = self.orders.get_mut(&service.name) {
                // No hook runs for a unit that never started, such as one whose dependency failed.
                if order.run && !order.has_exited && own.is_empty() && facts.is_down() {
                    refusal.clone_from(&order.refusal);
                    own.push(ExitRecord {
                        service: service.name.clone(),
                        at_micros: sys::wall_micros(),
                        restart_ms: sys::now_ms(),
                        result: "not-started".to_owned(),
                        ..ExitRecord::default()
                    });
                }
                order.has_exited |= !own.is_empty();
            }
            for record in own {
                let exit = (!record.expected).then(|| self.evidence(service, &record));
                let exit = exit.map(|exit| GuestExit {
                    cause: refusal.clone().or(exit.cause),
                    ..exit
                });
                ends.push((record, exit));
            }
        }
        ends
    }

    fn evidence(&self, service: &SelectedService, record: &ExitRecord) -> GuestExit {
        let lines = self.last_lines(service, record).unwrap_or_default();
        // systemd reports an OOM kill only with the memory controller of cgroup v2.
        let was_killed = record.end.map(ProcessEnd::shell_code) == Some(128 + libc::SIGKILL);
        let is_oom = was_killed
            && record.result != "timeout"
            && record.counters.is_none_or(|it| it.oom_kills != Some(0))
            && self
                .oom_kills
                .1
                .is_some_and(|at| sys::now_ms() < at + OOM_WINDOW_MS);
        let is_old = |line: &EvidenceLine| line.at_micros + CAUSE_WINDOW_MICROS < record.at_micros;
        let recent = lines.iter().filter(|line| !is_old(line));
        let recent = recent.map(|it| (it.priority, it.text.as_str()));
        let last_lines = &lines[lines.len().saturating_sub(KEPT_LINES)..];
        GuestExit {
            at_micros: record.at_micros,
            end: record.end,
            result: if is_oom { "oom-kill" } else { &record.result }.to_owned(),
            // A killed process had no chance to say why.
            cause: journal_error_line(recent).filter(|_| !was_killed),
            lines: last_lines.iter().map(|line| line.text.clone()).collect(),
        }
    }

    /// The service's own lines since its last start, or systemd's if it never ran.
    fn last_lines(
        &self,
        service: &SelectedService,
        record: &ExitRecord,
    ) -> io::Result<Vec<EvidenceLine>> {
        let (machine, mask) = (&self.instance.machine, self.instance.lock().mask());
        // The last output may still be in journald's queue.
        let _ = machine.program("journalctl").arg("--sync").output();
        let read = |units: &[String], mut options: Vec<String>| {
            options.push(format!("--lines={SEARCHED_LINES}"));
            let mut journal = JournalReader::start(machine, units, &options)?;
            let mut lines = Vec::new();
            while let Some(entry) = journal.next()? {
                lines.push(EvidenceLine {
                    at_micros: entry.at_micros,
                    priority: entry.priority,
                    text: mask.line(&entry.message, KEPT_LINE_BYTES),
                });
            }
            io::Result::Ok(lines)
        };
        if !record.invocation.is_empty() {
            let own = read(
                &[],
                vec![format!("_SYSTEMD_INVOCATION_ID={}", record.invocation)],
            )?;
            // From 200 on, systemd reports that it failed to set up the process.
            let has_run = record
                .end
                .is_some_and(|end| !matches!(end, ProcessEnd::Code(200..=245)));
            if has_run || !own.is_empty() {
                return Ok(own);
            }
        }
        read(std::slice::from_ref(&service.unit), Vec::new())
    }
}

//! Serves users the logs of the fleets that this worker watches, and runs their commands.
//!
//! ```text
//! user <--member--leader--> Shell call <--this task--> guest daemons, or Azure for Windows
//! ```
//!
//! The leader has authorized the user, and has recorded a command in the audit log. A call is not a
//! task and holds no slot or lease. See docs/design/instances.md#logs-and-commands.

pub(crate) mod exec;
mod inventory;
mod logs;
mod windows_exec;
mod windows_logs;
mod workspace;

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use oast_daemon::clock::{SharedClock, with_timeout};
use oast_daemon::metrics::{CounterFamily, Metric, MetricsRegistry};
use oast_daemon::secret::Secret;
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_guest_protocol::{GuestLogLine, GuestLogQuery, GuestReply, GuestRequest};
use oast_model::release::{ReleaseRef, SettingsRevision};
use oast_proto::v1;
use oast_proto::worker::v1::open_shell::Diagnosis as Order;
use oast_proto::worker::v1::shell_from_worker::Message as Up;
use tokio::sync::Semaphore;
use tonic::transport::Channel;

use crate::callback::{LONGEST, LeaderCall};
use crate::fleets::fleet::{named_instances, version_of};
use crate::fleets::guest::report::one_line;
use crate::fleets::guest::{FleetDaemons, GuestCall, GuestError};
use crate::fleets::observe::FleetObserver;
use crate::fleets::provider::{FleetProvider, InstanceObservation, ProvisioningPhase};
use logs::{FleetJournals, JournalSource, JournalStream, LogMerger};
pub(crate) use logs::{fleet_line, truncate_with_mark};

/// Maximum concurrent calls of each kind.
const CALLS_MAX: usize = 32;
/// How long a call waits for the first observation of a watch, and how often it looks.
const WATCH_PATIENCE: Duration = Duration::from_secs(5);
const WATCH_POLL: Duration = Duration::from_millis(50);

/// Serves calls. Clones share the same service.
#[derive(Clone, Debug)]
pub struct DiagnosisService {
    observer: FleetObserver,
    token: Option<Secret<String>>,
    clock: SharedClock,
    tasks: TaskRegistry,
    /// Separate from `commands`, so that viewers cannot lock administrators out.
    readers: Arc<Semaphore>,
    commands: Arc<Semaphore>,
    calls: CounterFamily,
    lines: CounterFamily,
}

impl DiagnosisService {
    /// Creates the service. `token` is the worker's access token, if it has no certificate.
    pub fn new(
        observer: FleetObserver,
        token: Option<Secret<String>>,
        clock: SharedClock,
        tasks: TaskRegistry,
        metrics: &MetricsRegistry,
    ) -> DiagnosisService {
        DiagnosisService {
            observer,
            token,
            clock,
            tasks,
            readers: Arc::new(Semaphore::new(CALLS_MAX)),
            commands: Arc::new(Semaphore::new(CALLS_MAX)),
            calls: metrics.counters(Metric::DiagnosisCalls),
            lines: metrics.counters(Metric::FleetLogLines),
        }
    }

    /// Serves the leader's request with this id in the background.
    pub fn open(&self, channel: Channel, id: u64, order: Order) {
        let service = self.clone();
        self.tasks
            .spawn("diagnosis", TaskPolicy::REQUEST, async move {
                let Some(mut call) = LeaderCall::open(channel, service.token.as_ref(), id).await
                else {
                    return;
                };
                let (kind, places) = match order {
                    Order::Logs(_) => ("logs", &service.readers),
                    Order::Exec(_) => ("exec", &service.commands),
                };
                let place = places.try_acquire().ok();
                let outcome = if place.is_some() {
                    "accepted"
                } else {
                    "refused"
                };
                service.calls.with(&[kind, outcome]).inc();
                let last = match &order {
                    _ if place.is_none() => Up::Failed(format!(
                        "the fleet's worker has reached its limit of {CALLS_MAX} `fleet {kind}` \
                     calls; stop one of them"
                    )),
                    Order::Logs(asked) => service.logs(asked, &mut call).await,
                    Order::Exec(asked) => service.exec(asked, &mut call).await,
                };
                call.finish(&*service.clock, last).await;
            });
    }

    /// Answers the leader's request for a provider's inventory in the background.
    pub fn send_inventory(&self, channel: Channel, id: u64, order: Vec<u8>) {
        let service = self.clone();
        self.tasks
            .spawn("inventory", TaskPolicy::REQUEST, async move {
                if let Some(call) = LeaderCall::open(channel, service.token.as_ref(), id).await {
                    let answer =
                        inventory::answer_order(service.observer.providers(), &order).await;
                    call.finish(&*service.clock, answer).await;
                }
            });
    }

    /// Whether this worker knows the fleet's instances. A watch starts again when its team is renamed,
    /// while the leader still has the last observation.
    async fn knows_instances(&self, fleet: &str) -> bool {
        let waiting = async {
            while !self
                .observer
                .streams_of(fleet)
                .is_some_and(|it| it.is_known())
            {
                self.clock.sleep(WATCH_POLL).await;
            }
        };
        with_timeout(&*self.clock, WATCH_PATIENCE, waiting)
            .await
            .is_ok()
    }

    async fn logs(&self, request: &v1::TailFleetLogsRequest, call: &mut LeaderCall) -> Up {
        if !self.knows_instances(&request.fleet).await {
            return Up::Moved(true);
        }
        if let Some((watch, prefix)) = self.observer.watch_of(&request.fleet)
            && watch.daemons.is_empty()
            && !watch.windows_versions.is_empty()
        {
            let logs = windows_logs::WindowsLogs {
                service: self.observer.log_service(),
                watch: &watch,
                prefix: &prefix,
                clock: &*self.clock,
            };
            return tokio::select! {
                last = logs.run(request, &call.to) => last,
                _ = call.from.message() => Up::Exit(0),
            };
        }
        let journals = WatchedJournals {
            observer: &self.observer,
            fleet: &request.fleet,
        };
        let merger = LogMerger::new(&journals, request, &*self.clock, &self.lines);
        let older = async {
            let Some((watch, prefix)) = self.observer.watch_of(&request.fleet) else {
                return v1::FleetLogLines::default();
            };
            workspace::workspace_lines(self.observer.log_service(), (&watch, &prefix), request)
                .await
        };
        tokio::select! {
            last = merger.run(&call.to, older) => last,
            // The leader sends nothing, so the user has disconnected.
            _ = call.from.message() => Up::Exit(0),
        }
    }

    async fn exec(&self, request: &v1::ExecRequest, call: &mut LeaderCall) -> Up {
        if !self.knows_instances(&request.fleet).await {
            return Up::Failed("its worker does not know its state yet: try again".to_owned());
        }
        let (from, to) = (&mut call.from, &call.to);
        let running = async {
            if let Some((daemons, machine)) =
                find_running_instance(&self.observer, &request.fleet, &request.instance)
            {
                return exec::run_command(&daemons, &machine, request, from, to).await;
            }
            let (provider, machine) = self.find_windows_instance(request).await?;
            windows_exec::run_program(&**provider, &machine, request, from, to).await
        };
        match with_timeout(&*self.clock, LONGEST, running).await {
            Ok(Ok(code)) => Up::Exit(code),
            Ok(Err(why)) => Up::Failed(one_line(&why)),
            Err(_) => Up::Failed("the command was terminated after eight hours".to_owned()),
        }
    }

    /// The instance that a request names, if it runs Windows, and its provider.
    async fn find_windows_instance(
        &self,
        request: &v1::ExecRequest,
    ) -> Result<(&Arc<dyn FleetProvider>, InstanceObservation), String> {
        let not_running = || "it is not running".to_owned();
        let watch = self.observer.watch_of(&request.fleet);
        let watch = watch.filter(|(watch, _)| !watch.windows_versions.is_empty());
        let (watch, _) = watch.ok_or_else(not_running)?;
        let provider = self.observer.providers().by_kind(watch.fleet.provider);
        let provider = provider.ok_or_else(not_running)?;
        let observation = provider.observe(&request.fleet).await;
        let observation = observation.map_err(|error| error.to_string())?;
        let instances = named_instances(&watch.fleet, &observation);
        let found = instances.into_iter().find(|(name, machine)| {
            let version = version_of(&machine.image);
            name.as_str() == request.instance
                && machine.phase == ProvisioningPhase::Running
                && version.is_some_and(|version| watch.windows_versions.contains(&version))
        });
        Ok((provider, found.ok_or_else(not_running)?.1.clone()))
    }
}

/// A running instance of a watched fleet, and the means to reach its daemon.
fn find_running_instance(
    observer: &FleetObserver,
    fleet: &str,
    instance: &str,
) -> Option<(FleetDaemons, InstanceObservation)> {
    let streams = observer.streams_of(fleet)?;
    let machine = streams.instance(&instance.parse().ok()?)?;
    Some((streams.daemons().clone(), machine))
}

fn machine_id(machine: &InstanceObservation) -> String {
    let id = machine
        .daemon
        .as_ref()
        .map(|daemon| daemon.machine.as_str());
    format!("{} {}", id.unwrap_or_default(), machine.replaced)
}

/// The journals of a fleet's instances, as its watcher knows them.
struct WatchedJournals<'a> {
    observer: &'a FleetObserver,
    fleet: &'a str,
}

impl FleetJournals for WatchedJournals<'_> {
    fn sources(&self) -> Option<Vec<JournalSource>> {
        let streams = self.observer.streams_of(self.fleet)?;
        let sources = streams.map_instances(|name, machine, report| {
            let release = ReleaseRef {
                version: version_of(&machine.image)?,
                revision: SettingsRevision(report.revision.unwrap_or(0)),
            };
            Some(JournalSource {
                instance: name.to_string(),
                machine: machine_id(machine),
                release: release.to_string(),
                has_release: report.revision.is_some(),
            })
        });
        Some(sources.into_iter().flatten().collect())
    }

    fn read(&self, source: &JournalSource, query: GuestLogQuery) -> JournalStream<'_> {
        let instance_entry = find_running_instance(self.observer, self.fleet, &source.instance);
        let instance_entry =
            instance_entry.filter(|(_, machine)| machine_id(machine) == source.machine);
        let opening = async move {
            let not_running_error = || GuestError::Unreachable("it is not running".to_owned());
            let (daemons, machine) = instance_entry.ok_or_else(not_running_error)?;
            let call = daemons.open(&machine, &GuestRequest::Logs(query)).await?;
            Ok::<_, GuestError>(stream::try_unfold(call, next_frame))
        };
        let frames = stream::once(opening).try_flatten();
        frames.map_err(|error| one_line(&error.to_string())).boxed()
    }
}

async fn next_frame(
    mut call: GuestCall,
) -> Result<Option<(Vec<GuestLogLine>, GuestCall)>, GuestError> {
    match call.next().await? {
        Some(GuestReply::Lines(lines)) => Ok(Some((lines, call))),
        Some(GuestReply::CaughtUp) => Ok(Some((Vec::new(), call))),
        Some(GuestReply::End) => Ok(None),
        Some(_) => Err(GuestError::Protocol("no log lines".to_owned())),
        None => Err(GuestError::Unreachable(
            "it closed the connection".to_owned(),
        )),
    }
}

//! Batches and watches of versions that have a guest daemon.

mod diagnosis;

use std::sync::atomic::Ordering;

use oast_daemon::metrics::MetricsRegistry;
use oast_guest_protocol::{GuestRequest, GuestStatus};
use oast_model::codec::Packed as _;
use oast_model::fleet::{FleetWatch, InstanceView, ObservedFleet};
use oast_model::pipeline::AppService;
use oast_model::release::{ReleaseRef, SettingsRevision};
use oast_model::resource::{FleetSettings, SettingValue};
use oast_model::task::BatchInstance;
use oast_proto::worker::v1 as wire;

use super::*;
use crate::fleets::guest::GuestError;
use crate::fleets::guest::streams::StatusStreams;
use crate::fleets::guest::testing::{CloudWithDaemons, FakeLeader};
use crate::fleets::observe::{FleetObserver, ObserverOptions};
use crate::fleets::provider::ProviderSet;

/// Versions 1 and 2 have a daemon.
struct AppBench {
    bench: Bench,
    cloud: Arc<CloudWithDaemons>,
    metrics: MetricsRegistry,
}

fn app_versions() -> Vec<VersionRef> {
    ["web:1", "web:2"].map(|text| text.parse().unwrap()).into()
}

impl AppBench {
    async fn new() -> AppBench {
        let mut bench = Bench::new().await;
        let (provider, tasks) = (bench.executor.provider.clone(), &bench.farm.process.tasks);
        let cloud = Arc::new(CloudWithDaemons::new(provider, tasks.clone()));
        let (leader, metrics) = (Arc::new(FakeLeader::default()), MetricsRegistry::new());
        bench.executor.provider = cloud.clone();
        bench.executor.guests = GuestClient::new(leader, bench.executor.clock.clone(), &metrics);
        AppBench {
            bench,
            cloud,
            metrics,
        }
    }

    /// A batch for `web-0`, whose release has one variable.
    fn deploy(&self, number: u32, revision: u64, variable: &str) -> AssignedBatch {
        let mut batch = self.bench.batch(&["web-0"], Some(number), Vec::new());
        let with_timeout = |version| DaemonVersion {
            version,
            stop_timeout: TimeSpan::from_secs(30),
        };
        batch.daemons = app_versions().into_iter().map(with_timeout).collect();
        let image = batch.image.as_mut().unwrap();
        if app_versions().contains(&image.version) {
            image.app = Some(Box::new(AppSpec {
                services: [("queue".to_owned(), AppService::of_command("work"))].into(),
                ..AppSpec::default()
            }));
            batch.settings = Some(Box::new(ReleaseSettings {
                release: ReleaseRef {
                    version: image.version.clone(),
                    revision: SettingsRevision(revision),
                },
                fleet: self.bench.fleet.name.clone(),
                commit: None,
                settings: FleetSettings {
                    env: [(
                        variable.to_owned(),
                        SettingValue::Text("0300\n$".to_owned()),
                    )]
                    .into(),
                    ..FleetSettings::default()
                },
                services: vec!["queue".to_owned()],
                secrets: Default::default(),
                references: Default::default(),
            }));
        }
        batch
    }

    async fn attempt(&self, task: u64, token: u64, batch: &AssignedBatch) -> BatchInstance {
        let (attempt, _ended) = self.bench.attempt(task, token, true);
        let output = self.bench.executor.run(&attempt, batch).await;
        output.unwrap().instances.remove(0)
    }

    /// Runs a batch that must succeed, and returns what it did.
    async fn steps(&self, task: u64, batch: &AssignedBatch) -> Vec<String> {
        let instance = self.attempt(task, task, batch).await;
        assert!(instance.good, "{}", instance.note);
        self.cloud.take_journal()
    }

    async fn instance(&self) -> InstanceObservation {
        let seen = self.cloud.observe("web-prod").await.unwrap();
        seen.instance("web-prod--web", "0").unwrap().clone()
    }
}

#[tokio::test]
async fn a_release_is_delivered_once_and_services_stop_before_each_replacement() {
    let app = AppBench::new().await;
    let first = app.deploy(1, 1, "PORT");
    assert_eq!(
        app.steps(1, &first).await,
        ["0 boot", "0 install web:1+1 Serving"]
    );
    assert_eq!(
        app.cloud.proofs.load(Ordering::SeqCst),
        1,
        "for three connections"
    );
    let release = app
        .cloud
        .daemon("0")
        .release
        .lock()
        .unwrap()
        .clone()
        .unwrap();
    let port = release.variables.iter().find(|one| one.name == "PORT");
    assert_eq!(port.unwrap().value, "0300\n$");
    assert_eq!(
        (release.instance.as_str(), release.ports.as_slice()),
        ("web-0", &[80][..])
    );
    assert!(app.attempt(1, 100, &first).await.good);
    assert!(app.cloud.take_journal().is_empty(), "a second attempt");

    let changed = app.deploy(1, 2, "PORT");
    let expected = ["0 Stopped", "0 boot", "0 install web:1+2 Serving"];
    assert_eq!(app.steps(2, &changed).await, expected);
    assert!(app.attempt(2, 101, &changed).await.good);
    assert!(app.cloud.take_journal().is_empty(), "a second attempt");

    let plain = app.deploy(3, 0, "");
    assert_eq!(app.steps(3, &plain).await, ["0 Stopped", "0 boot"]);
    assert_eq!(
        app.steps(4, &first).await,
        ["0 boot", "0 install web:1+1 Serving"]
    );

    let mut remove = app.deploy(3, 0, "");
    (remove.order.action, remove.image) = (BatchAction::Remove, None);
    assert_eq!(app.steps(5, &remove).await, ["0 Stopped"]);
    app.bench.farm.end().await;
}

#[tokio::test]
async fn a_crashing_service_fails_the_batch_with_its_error_line() {
    let app = AppBench::new().await;
    let mut batch = app.deploy(1, 0, "CRASH");
    batch.healthy_deadline = Duration::from_secs(3600);
    let instance = app.attempt(1, 1, &batch).await;
    let reason = "service queue keeps crashing (exit code 1): Error: no  database";
    assert_eq!((instance.good, instance.note.as_str()), (false, reason));
    app.bench.farm.end().await;
}

#[tokio::test]
async fn a_standby_instance_consumes_only_while_it_is_admitted() {
    let app = AppBench::new().await;
    let admit = app.deploy(1, 0, "A");
    let (mut prepare, mut hold) = (admit.clone(), admit.clone());
    prepare.order.held = true;
    (hold.order.action, hold.image, hold.settings) = (BatchAction::Hold, None, None);
    assert_eq!(
        app.steps(1, &prepare).await,
        ["0 boot", "0 install web:1+0 Standby"]
    );
    assert_eq!(app.steps(2, &admit).await, ["0 Serving"]);
    assert!(app.instance().await.is_serving());
    assert_eq!(app.steps(3, &hold).await, ["0 Standby"]);
    assert!(app.instance().await.draining);
    app.bench.farm.end().await;
}

#[tokio::test]
async fn a_lost_release_is_delivered_again_and_a_dead_daemon_does_not_block_a_replacement() {
    let app = AppBench::new().await;
    let batch = app.deploy(1, 4, "A");
    app.steps(1, &batch).await;
    app.cloud
        .daemon("0")
        .status
        .send_replace(Default::default());
    assert_eq!(app.steps(2, &batch).await, ["0 install web:1+4 Serving"]);

    app.cloud.daemons.lock().unwrap().clear();
    let next = app.deploy(2, 4, "A");
    assert_eq!(
        app.steps(3, &next).await,
        ["0 boot", "0 install web:2+4 Serving"]
    );
    app.bench.farm.end().await;
}

#[tokio::test]
async fn nothing_is_sent_to_another_machine_and_nothing_is_accepted_from_another_fleet() {
    let app = AppBench::new().await;
    app.steps(1, &app.deploy(1, 0, "A")).await;
    let (guests, instance) = (&app.bench.executor.guests, app.instance().await);
    let stop = GuestRequest::SetMode {
        mode: oast_guest_protocol::GuestMode::Stopped,
    };
    let foreign = guests.for_watch(app.cloud.clone(), &"other".parse().unwrap());
    let refused = foreign.ask(&instance, &stop).await.unwrap_err();
    assert!(refused.to_string().ends_with("another fleet") && !refused.is_transient());

    // Instance 1 has taken the address of instance 0.
    let own = guests.for_watch(app.cloud.clone(), &app.bench.fleet.name);
    app.cloud.boot("1", Some(&own.identity().await.unwrap()));
    let neighbor = app.cloud.daemon("1");
    app.cloud
        .daemons
        .lock()
        .unwrap()
        .insert("0".to_owned(), neighbor);
    let unproven = own.ask(&instance, &stop).await.unwrap_err();
    assert_eq!(unproven, GuestError::Unproven("wrong proof".to_owned()));
    assert_eq!(app.cloud.take_journal(), ["1 boot"]);
    let metrics = app.metrics.render();
    for result in ["refused", "unproven"] {
        let line = format!("oast_guest_connections_total{{result=\"{result}\"}} 1");
        assert!(metrics.contains(&line), "{metrics}");
    }
    app.bench.farm.end().await;
}

async fn next_view(
    observer: &FleetObserver,
    wanted: impl Fn(&InstanceView) -> bool,
) -> InstanceView {
    loop {
        observer.changed().await;
        for observation in observer.take() {
            let mut seen = ObservedFleet::unpack(&observation.body).unwrap();
            if let Some(view) = seen.instances.pop().filter(&wanted) {
                return view;
            }
        }
    }
}

#[tokio::test]
async fn the_watcher_merges_the_daemons_status_and_keeps_its_stream_across_watches() {
    let app = AppBench::new().await;
    app.steps(1, &app.deploy(1, 7, "A")).await;
    let observer = FleetObserver::new(ObserverOptions {
        providers: ProviderSet {
            local: Some(app.cloud.clone()),
            azure: None,
        },
        guests: app.bench.executor.guests.clone(),
        clock: app.bench.executor.clock.clone(),
        tasks: app.bench.farm.process.tasks.clone(),
        metrics: app.metrics.clone(),
        prometheus: None,
        logs: None,
    });
    let watch = |look: u64| {
        let spec = FleetWatch {
            owner: None,
            fleet: app.bench.fleet.clone(),
            probe: None,
            look,
            farm: None,
            daemons: app_versions(),
            checks: Default::default(),
            keeps_probes: false,
            windows_versions: Vec::new(),
            polled_versions: Vec::new(),
            contents: Vec::new(),
        };
        observer.watch(vec![wire::ObserveFleet {
            fleet: "web-prod".to_owned(),
            spec: spec.pack().into(),
        }]);
        spec
    };
    let stopped = watch(0);
    observer.pause();
    observer.publish("web-prod", &stopped, Default::default());
    assert!(
        observer.take().is_empty(),
        "the next leader gets no old result"
    );

    watch(0);
    let has_release = |view: &InstanceView| view.guest.as_ref().unwrap().revision == Some(7);
    assert!(next_view(&observer, has_release).await.available());
    assert_eq!(observer.streams_of("web-prod").unwrap().count(), 1);

    watch(1);
    app.cloud.daemon("0").crash();
    let crashed = next_view(&observer, |view| !view.healthy).await;
    assert!(
        crashed
            .note
            .starts_with("service queue is restarting (exit code 1): Error")
    );
    let metrics = app.metrics.render();
    assert!(
        metrics.contains("oast_guest_streams{state=\"connected\"} 1"),
        "{metrics}"
    );
    assert!(
        metrics.contains("oast_guest_connections_total{result=\"ok\"} 4"),
        "{metrics}"
    );

    app.cloud
        .daemon("0")
        .status
        .send_replace(Default::default());
    assert!(
        !next_view(&observer, InstanceView::lacks_release)
            .await
            .healthy
    );
    app.bench.farm.end().await;
}

#[tokio::test]
async fn only_an_azure_instance_without_the_daemon_gets_its_settings_at_creation() {
    let app = AppBench::new().await;
    let mut batch = app.deploy(1, 1, "PORT");
    let azure = serde_json::json!({"size": "", "subnet": ""});
    batch.fleet.azure = serde_json::from_value(azure).unwrap();
    let mut windows = batch.clone();
    windows.daemons.clear();
    windows.image.as_mut().unwrap().app = Some(Box::default());
    let steps = app.steps(1, &windows).await;
    let document: serde_json::Value = serde_json::from_str(&steps[1]).unwrap();
    assert_eq!(document["env"]["PORT"], "0300\n$");

    let linux = AssignedBatch {
        fleet: batch.fleet,
        ..app.deploy(2, 1, "PORT")
    };
    let steps = app.steps(2, &linux).await;
    assert!(steps.iter().all(|step| !step.contains("PORT")), "{steps:?}");
    app.bench.farm.end().await;
}

#[tokio::test]
async fn many_streams_share_one_ticket_and_their_figures_are_published_on_request() {
    const COUNT: usize = 300;
    let app = AppBench::new().await;
    app.steps(1, &app.deploy(1, 7, "A")).await;
    let leader = Arc::new(FakeLeader::default());
    let guests = GuestClient::new(
        leader.clone(),
        app.bench.executor.clock.clone(),
        &app.metrics,
    );
    let daemons = guests.for_watch(app.cloud.clone(), &app.bench.fleet.name);
    let identity = daemons.identity().await.unwrap();
    let mut seen = app.cloud.observe("web-prod").await.unwrap();
    let set = seen.sets.iter_mut().find(|set| !set.instances.is_empty());
    let instances = &mut set.unwrap().instances;
    for id in (1..COUNT).map(|id| id.to_string()) {
        app.cloud.boot(&id, Some(&identity));
        let first = instances[0].clone();
        instances.push(InstanceObservation { id, ..first });
    }
    let mut spec = FleetWatch {
        owner: None,
        fleet: app.bench.fleet.clone(),
        probe: None,
        look: 0,
        farm: None,
        daemons: app_versions(),
        checks: Default::default(),
        keeps_probes: false,
        windows_versions: Vec::new(),
        polled_versions: Vec::new(),
        contents: Vec::new(),
    };
    let streams = StatusStreams::new(daemons, app.bench.farm.process.tasks.clone());
    streams.follow(&spec, &seen);
    let view = |refresh: bool| {
        let mut view = crate::fleets::fleet::to_observed_fleet(&app.bench.fleet, &seen);
        streams.merge(&mut view);
        streams.throttle_figures(&mut view, refresh);
        let reports = view.instances.into_iter().filter_map(|one| one.guest);
        reports.collect::<Vec<_>>()
    };
    while view(false).iter().any(|one| one.unreachable.is_some()) {
        streams.changed().await;
    }
    assert_eq!(view(false).len(), COUNT);
    assert_eq!(leader.issued.load(Ordering::SeqCst), 1);

    let change = |status: &mut GuestStatus| (status.uptime_ms, status.modified) = (9, true);
    app.cloud.daemon("0").status.send_modify(change);
    while !view(false)[0].modified {
        streams.changed().await;
    }
    let uptime = |refresh: bool| view(refresh).remove(0).figures.unwrap().uptime_ms;
    assert_eq!([uptime(false), uptime(true), uptime(false)], [0, 9, 9]);

    spec.daemons.clear();
    streams.follow(&spec, &seen);
    assert!(view(false).is_empty());
    app.bench.farm.end().await;
}

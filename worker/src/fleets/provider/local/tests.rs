//! The whole local cloud over a runtime of in-process servers: control API, balancer, durability.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use camino::Utf8PathBuf;
use futures_util::StreamExt;
use oast_daemon::clock::{ManualClock, SystemClock, with_timeout};
use oast_daemon::health::HealthRegistry;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::process::ProcessContext;
use oast_daemon::secret::Secret;
use oast_daemon::task::TaskRegistry;
use oast_http::permit::AddressPermits;
use oast_local_cloud::{LocalCloudConfig, RunningCloud, start_local_cloud};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::fleets::provider::conformance::{self, ConformanceSetup};
use crate::fleets::provider::local::LocalProvider;
use crate::fleets::provider::{
    ErrorKind, FleetObservation, FleetProvider, HealthCheck, ImageRef, InstanceObservation,
    OperationTarget, ProvisioningPhase, SetSpec,
};

mod app;
pub(crate) mod fake;

use fake::Fake;

const TOKEN: &str = "correct-horse-battery";
const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) struct Farm {
    cloud: RunningCloud,
    pub(crate) process: ProcessContext,
    pub(crate) fake: Fake,
    pub(crate) provider: LocalProvider,
}

pub(crate) async fn farm(dir: &Utf8PathBuf) -> Farm {
    farm_after_outage(dir, 0).await
}

/// A cloud whose first boots find no layers.
async fn farm_after_outage(dir: &Utf8PathBuf, failing_boots: u32) -> Farm {
    let clock = SystemClock::shared();
    let tasks = TaskRegistry::new(clock.clone(), CancellationToken::new());
    let process = ProcessContext {
        clock,
        tasks: tasks.clone(),
        metrics: MetricsRegistry::new(),
        health: HealthRegistry::default(),
    };
    let token_file = dir.join("token");
    std::fs::write(&token_file, format!("{TOKEN}\n")).unwrap();
    let config = LocalCloudConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        data_dir: dir.join("cloud"),
        store_dir: dir.join("store"),
        token_file,
        permit: AddressPermits {
            connect: vec!["127.0.0.1:6432".parse().unwrap()],
            ..AddressPermits::default()
        },
        ..LocalCloudConfig::default()
    };
    let fake = Fake {
        store_outage: Arc::new(failing_boots.into()),
        ..Fake::new(&tasks)
    };
    let cloud = start_local_cloud(&config, || Ok(Arc::new(fake.clone())), &process)
        .await
        .unwrap();
    let provider = LocalProvider::new(
        cloud.address,
        Secret::new(TOKEN.to_owned()),
        process.clock.clone(),
    )
    .unwrap();
    Farm {
        cloud,
        process,
        fake,
        provider,
    }
}

impl Farm {
    /// Ends the process's tasks as its death does, and waits until the lock is free.
    pub(crate) async fn end(self) {
        self.process.tasks.cancelled().cancel();
        self.process.tasks.finish(PATIENCE).await.unwrap();
        self.cloud.ended().await;
    }

    async fn wait(&self, done: impl Fn(&FleetObservation) -> bool) -> FleetObservation {
        let mut newest = None;
        let mut seen = self.provider.watch("prod");
        let waiting = async {
            while let Some(item) = seen.next().await {
                let fleet = item.unwrap();
                if done(&fleet) {
                    return fleet;
                }
                newest = Some(fleet);
            }
            unreachable!("the stream has no end")
        };
        let found = with_timeout(&SystemClock, PATIENCE, waiting).await;
        found.unwrap_or_else(|_| panic!("not reached, in the end: {newest:#?}"))
    }

    async fn serving(&self, count: usize) -> FleetObservation {
        self.wait(|f| {
            f.sets[0]
                .instances
                .iter()
                .filter(|i| i.is_serving())
                .count()
                == count
        })
        .await
    }
}

pub(crate) fn dir() -> (tempfile::TempDir, Utf8PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = Utf8PathBuf::from_path_buf(dir.path().to_owned()).unwrap();
    (dir, path)
}

fn spec(name: &str) -> SetSpec {
    SetSpec {
        name: name.to_owned(),
        fleet: "prod".to_owned(),
        listen: Some("127.0.0.1:0".parse().unwrap()),
        service_port: 80,
        health: HealthCheck {
            options: Default::default(),
            path: "/".to_owned(),
            status: 200,
            interval: Duration::from_millis(20),
            timeout: Duration::from_secs(1),
            healthy_after: 2,
            unhealthy_after: 2,
            port: None,
        },
        drain_timeout: Duration::from_secs(5),
        model: None,
        first: None,
        tags: [("owner".to_owned(), "test".to_owned())].into(),
        region: None,
        azure: None,
        local: None,
        domains: Vec::new(),
    }
}

fn image(version: &str) -> ImageRef {
    ImageRef {
        name: "web".to_owned(),
        version: version.to_owned(),
        layers: vec!["base".to_owned(), format!("app{version}")],
        base_layers: 1,
        copy: None,
    }
}

fn target(operation: &str, id: &str) -> OperationTarget {
    OperationTarget {
        operation_id: operation.to_owned(),
        caller_token: "7".to_owned(),
        set: "web".to_owned(),
        id: id.to_owned(),
        if_match: None,
        held: false,
        given: None,
        identity: None,
        settings: None,
        release_spec: None,
    }
}

async fn get(address: SocketAddr) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

fn one<'a>(fleet: &'a FleetObservation, id: &str) -> &'a InstanceObservation {
    fleet.instance("web", id).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_local_provider_conforms() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    let setup = ConformanceSetup {
        spec: spec("web"),
        images: [image("1"), image("2")],
        patience: PATIENCE,
    };
    conformance::run(&farm.provider, &setup, &SystemClock)
        .await
        .unwrap();
    farm.end().await;
}

/// The goal: what was accepted survives the process, and what runs afterwards is what was asked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_cloud_brings_its_instances_back() {
    let (_keep, dir) = dir();
    let before = farm(&dir).await;
    before
        .provider
        .ensure_set("set", &spec("web"))
        .await
        .unwrap();
    for id in ["0", "1"] {
        before
            .provider
            .create(&target(&format!("c{id}"), id), &image("1"))
            .await
            .unwrap();
    }
    before.serving(2).await;
    before
        .provider
        .reimage(&target("r1", "1"), &image("2"))
        .await
        .unwrap();
    before.provider.drain(&target("d0", "0")).await.unwrap();
    let old = before
        .wait(|f| one(f, "1").is_serving() && one(f, "0").drained)
        .await;
    before.end().await;

    let after = farm(&dir).await;
    let new = after
        .wait(|f| one(f, "1").is_serving() && one(f, "0").drained)
        .await;
    assert_eq!(
        new.sets[0].address, old.sets[0].address,
        "a picked port is kept"
    );
    for id in ["0", "1"] {
        let (old, new) = (one(&old, id), one(&new, id));
        assert_eq!(
            (&new.etag, &new.image, new.replaced),
            (&old.etag, &old.image, old.replaced)
        );
        assert_eq!(new.direct, old.direct, "a direct address is kept");
    }
    // The repeat of an operation from before the restart is still the same operation.
    let repeat = after
        .provider
        .reimage(&target("r1", "1"), &image("2"))
        .await
        .unwrap();
    assert_eq!(repeat.replaced, 1);
    assert!(get(new.sets[0].address.unwrap()).await.ends_with("1 2"));
    assert!(
        get(one(&new, "0").direct.unwrap()).await.ends_with("0 1"),
        "drained, still reachable"
    );
    after.end().await;
}

/// The creating worker may die before the gates are evaluated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_created_as_held_gets_no_traffic_until_it_is_admitted() {
    let (_keep, dir) = dir();
    let before = farm(&dir).await;
    let set = before.provider.ensure_set("set", &spec("web")).await;
    set.unwrap();
    let held = OperationTarget {
        held: true,
        ..target("c", "0")
    };
    let made = before.provider.create(&held, &image("1")).await.unwrap();
    assert!(made.draining, "from the first moment on");
    before.end().await;
    let after = farm(&dir).await;
    let healthy = |f: &FleetObservation| {
        one(f, "0").health == crate::fleets::provider::ProviderHealth::Healthy
    };
    let seen = after.wait(healthy).await;
    assert!(!one(&seen, "0").is_serving(), "{seen:?}");
    after.provider.undrain(&target("u", "0")).await.unwrap();
    after.serving(1).await;
    after.end().await;
}

/// Found by the simulation: a call that came late met the etag that it was decided on again, at the
/// next instance of that name, and deleted it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_call_about_a_deleted_instance_does_not_reach_its_successor() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    let provider = &farm.provider;
    provider.ensure_set("set", &spec("web")).await.unwrap();
    let created = provider.create(&target("c1", "0"), &image("1")).await;
    provider.delete(&target("d1", "0")).await.unwrap();
    farm.wait(|f| f.instance("web", "0").is_none()).await;
    provider
        .create(&target("c2", "0"), &image("1"))
        .await
        .unwrap();
    let late = OperationTarget {
        if_match: Some(created.unwrap().etag),
        ..target("d2", "0")
    };
    let refused = provider.delete(&late).await;
    let conflict = matches!(&refused, Err(err) if matches!(err.kind, ErrorKind::Conflict { .. }));
    assert!(conflict, "{refused:?}");
    farm.end().await;
}

/// The goal: the gap of a replacement holds only stop and start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_root_is_prepared_before_the_old_boot_stops() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    farm.provider.ensure_set("set", &spec("web")).await.unwrap();
    farm.provider
        .create(&target("c", "0"), &image("1"))
        .await
        .unwrap();
    farm.serving(1).await;
    farm.provider
        .reimage(&target("r", "0"), &image("2"))
        .await
        .unwrap();
    farm.wait(|f| one(f, "0").is_serving() && one(f, "0").image.version == "2")
        .await;
    let journal = farm.fake.journal();
    let tail: Vec<&str> = journal
        .iter()
        .rev()
        .take(3)
        .rev()
        .map(String::as_str)
        .collect();
    assert_eq!(
        tail,
        ["prepare web/0#2 2", "stop web/0#1 1", "start web/0#2 2"]
    );
    farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_instance_stays_stopped_with_its_reason_until_it_is_restarted() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    farm.provider.ensure_set("set", &spec("web")).await.unwrap();
    farm.provider
        .create(&target("c", "0"), &image("1"))
        .await
        .unwrap();
    farm.serving(1).await;
    farm.fake.crash("web", "0");
    let fleet = farm
        .wait(|f| one(f, "0").phase == ProvisioningPhase::Stopped)
        .await;
    assert_eq!(one(&fleet, "0").note, "killed by signal 9");
    farm.provider.restart(&target("s", "0")).await.unwrap();
    let fleet = farm.serving(1).await;
    assert_eq!(one(&fleet, "0").replaced, 0, "a restart is no replacement");
    farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_that_does_not_boot_or_answers_wrongly_says_why() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    farm.provider.ensure_set("set", &spec("web")).await.unwrap();
    farm.provider
        .create(&target("c0", "0"), &image("unbootable"))
        .await
        .unwrap();
    farm.provider
        .create(&target("c1", "1"), &image("sick"))
        .await
        .unwrap();
    let fleet = farm
        .wait(|f| {
            let is = |id, note| f.instance("web", id).is_some_and(|i| i.note == note);
            is("0", "this image does not boot")
                && is("1", "GET /: status 500 instead of 200 (Host: localhost)")
        })
        .await;
    assert_eq!(one(&fleet, "0").phase, ProvisioningPhase::Failed);
    assert_eq!(one(&fleet, "1").phase, ProvisioningPhase::Running);
    // Both leave the broken image by a reimage.
    for id in ["0", "1"] {
        farm.provider
            .reimage(&target(&format!("r{id}"), id), &image("1"))
            .await
            .unwrap();
    }
    farm.serving(2).await;
    farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_sets_of_a_fleet_share_one_address_and_two_fleets_do_not() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    let first = farm.provider.ensure_set("a", &spec("web")).await.unwrap();
    let shared = SetSpec {
        listen: first.address,
        ..spec("web-b")
    };
    let second = farm.provider.ensure_set("b", &shared).await.unwrap();
    assert_eq!(second.address, first.address);
    let other = SetSpec {
        fleet: "test".to_owned(),
        ..SetSpec {
            name: "x".to_owned(),
            ..shared
        }
    };
    let err = farm.provider.ensure_set("x", &other).await.unwrap_err();
    assert_eq!(err.kind, ErrorKind::Permanent);
    assert!(
        err.reason.contains("is already used by another fleet"),
        "{err}"
    );
    farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_domain_has_one_balancer_and_follows_the_fleet_that_got_it_last() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    let ensure = async |fleet: &str, set: &str, domains: &[&str]| {
        let spec = SetSpec {
            fleet: fleet.to_owned(),
            domains: domains.iter().map(|domain| (*domain).to_owned()).collect(),
            ..spec(set)
        };
        let operation = format!("{set}-{}", domains.len());
        let set = farm.provider.ensure_set(&operation, &spec).await;
        set.map(|set| set.address.unwrap())
    };
    let both = ["a.example", "b.example"];
    let shared = ensure("prod", "one", &both).await.unwrap();
    assert_eq!(ensure("prod", "two", &both).await.unwrap(), shared);
    assert_ne!(ensure("test", "x", &both[1..]).await.unwrap(), shared);
    let sets = farm.cloud.handle.sets().await.unwrap().into_iter();
    let domains: Vec<Vec<String>> = sets.map(|set| set.spec.domains).collect();
    assert_eq!(domains, [["a.example"], ["a.example"], ["b.example"]]);
    assert!(ensure("test", "y", &["a.example {"]).await.is_err());
    farm.end().await;

    // Another program has the port after a reboot.
    let _squatter = std::net::TcpListener::bind(shared).unwrap();
    let farm = self::farm(&dir).await;
    let sets = farm.cloud.handle.sets().await.unwrap();
    assert!(sets[0].address.is_some_and(|moved| moved != shared));
    assert_eq!(sets[0].address, sets[1].address);
    farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restart_the_cloud_itself_tries_again_until_the_store_is_back() {
    let (_keep, dir) = dir();
    let before = farm(&dir).await;
    before
        .provider
        .ensure_set("set", &spec("web"))
        .await
        .unwrap();
    before
        .provider
        .create(&target("create", "0"), &image("1"))
        .await
        .unwrap();
    before.serving(1).await;
    before.end().await;
    let after = farm_after_outage(&dir, 2).await;
    let fleet = after.serving(1).await;
    assert!(!fleet.sets[0].instances[0].note.contains("not mounted"));
    after.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_without_the_token_are_denied() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    let wrong = Secret::new("something else entirely".to_owned());
    let stranger = LocalProvider::new(farm.cloud.address, wrong, SystemClock::shared()).unwrap();
    assert_eq!(
        stranger.observe("prod").await.unwrap_err().kind,
        ErrorKind::Denied
    );
    farm.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_whose_port_is_taken_is_refused_with_a_fix() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let spec = SetSpec {
        listen: Some(taken.local_addr().unwrap()),
        ..spec("web")
    };
    let err = farm.provider.ensure_set("set", &spec).await.unwrap_err();
    assert!(
        err.reason.contains("give the set another `listen` address"),
        "{err}"
    );
    assert!(
        farm.provider.observe("prod").await.unwrap().sets.is_empty(),
        "no half-made set"
    );
    farm.end().await;
}

#[test]
fn the_local_cloud_accepts_every_layer_count_that_a_bake_can_publish() {
    let image = |layers| oast_local_cloud::spec::InstanceImage {
        name: "web".to_owned(),
        version: "1".to_owned(),
        layers: vec!["a".repeat(64); layers],
        base_layers: 1,
    };
    let most = oast_model::bake::LAYERS_MAX;
    assert_eq!(image(most).validate(), Ok(()));
    assert!(image(most + 1).validate().is_err());
}

#[tokio::test]
async fn a_watch_does_not_pause_when_a_set_is_deleted() {
    let (_guard, dir) = dir();
    let farm = farm(&dir).await;
    farm.provider.ensure_set("a", &spec("web")).await.unwrap();
    let (token, stopped) = (Secret::new(TOKEN.to_owned()), ManualClock::default());
    let provider = LocalProvider::new(farm.cloud.address, token, Arc::new(stopped)).unwrap();
    let mut seen = provider.watch("prod");
    assert_eq!(seen.next().await.unwrap().unwrap().sets.len(), 1);
    farm.provider.delete_set("b", "web").await.unwrap();
    let gone = async { while !seen.next().await.unwrap().unwrap().sets.is_empty() {} };
    with_timeout(&SystemClock, PATIENCE, gone).await.unwrap();
    farm.end().await;
}

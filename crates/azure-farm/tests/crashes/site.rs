//! A farm in which tests publish images and deploy one instance.

use std::time::Duration;

use http::Method;
use oast_azure::ArmCall;
use oast_azure::compute::{pools, traits};
use oast_azure_farm::AzureComponents;
use oast_daemon::clock::Clock as _;
use oast_model::azure::AzurePublishOptions;
use oast_model::bake::BakedImage;
use oast_model::ids::{RunId, Seq};
use oast_model::pipeline::{BootTest, OsFamily};
use oast_model::resource::OrchestrationMode;
use oast_worker::bake::BakeRequest;
use oast_worker::fleets::provider::{
    ErrorKind, FleetProvider as _, ImageRef, InstanceObservation, OperationTarget, ProviderError,
    ProvisioningPhase, SetSpec,
};
use oast_worker::publish::{ImageCopy, ImageGallery as _};
use oast_worker::runner::AttemptError;
use serde_json::{Value, from_value, json};

use crate::bakes::request;
use crate::bench::{LONG, REGION};
use crate::farm::{Death, Farm, Stage};
use crate::{network, spec, version};

pub const SET: &str = "shop--web";

/// A farm with a network and a worker.
pub struct TestSite<'s> {
    pub farm: Farm<'s>,
    pub worker: AzureComponents,
    pub subnet: String,
    pub boot_tests: Vec<BootTest>,
}

pub fn image(number: u32) -> ImageRef {
    ImageRef {
        name: "shop".to_owned(),
        ..version(number)
    }
}

pub fn target(operation: &str, seen: Option<&InstanceObservation>) -> OperationTarget {
    OperationTarget {
        operation_id: operation.to_owned(),
        caller_token: "7".to_owned(),
        set: SET.to_owned(),
        id: "0".to_owned(),
        if_match: seen.map(|seen| seen.etag.clone()),
        held: false,
        given: None,
        identity: None,
        settings: None,
        release_spec: None,
    }
}

/// Asserts that `found` has everything that `expected` has.
#[track_caller]
pub fn assert_has(found: &Value, expected: &Value) {
    fn has(found: &Value, expected: &Value) -> bool {
        match expected {
            Value::Object(all) => all.iter().all(|(key, one)| has(&found[key], one)),
            Value::Array(all) => {
                found[all.len()].is_null()
                    && all.iter().enumerate().all(|(at, one)| has(&found[at], one))
            }
            _ => found == expected,
        }
    }
    assert!(has(found, expected), "{found}\nlacks\n{expected}");
}

async fn create_resource(farm: &Farm<'_>, id: &str, api: &str) {
    let call = ArmCall::new(Method::PUT, format!("{id}?api-version={api}"));
    let call = call.with_json(&json!({"location": REGION, "properties": {}}));
    farm.bench.azure.run(&call, LONG).await.expect(id);
}

/// Creates a load balancer with one pool, and returns the pool's ID.
pub async fn create_pool(farm: &Farm<'_>, name: &str) -> String {
    let group = farm.bench.scope.path();
    let balancer = format!("{group}/providers/Microsoft.Network/loadBalancers/{name}");
    let pool = format!("{balancer}/backendAddressPools/all");
    create_resource(farm, &balancer, "2023-09-01").await;
    create_resource(farm, &pool, "2023-09-01").await;
    pool
}

impl<'s> TestSite<'s> {
    pub async fn new(stage: &'s Stage, mut settings: Value) -> TestSite<'s> {
        let farm = Farm::new(stage).await;
        let subnet = network(&farm).await;
        settings["subnet"] = json!(subnet);
        let (worker, _) = farm.worker_with(i64::MAX, Death::Before, settings);
        TestSite {
            farm,
            worker,
            subnet,
            boot_tests: Vec::new(),
        }
    }

    pub fn request(&self, os: OsFamily, options: &Value) -> BakeRequest {
        let mut asked = request(self.farm.stage, os, "echo last");
        asked.image = "shop".to_owned();
        asked.bake.azure = from_value(options.clone()).expect("options");
        asked
    }

    pub fn set(&self, mode: OrchestrationMode, size: &str, options: &Value) -> SetSpec {
        let mut set = spec("shop", &self.subnet, mode);
        let azure = set.azure.as_mut().expect("on Azure");
        azure.size = size.to_owned();
        azure.zones = vec![2];
        azure.options = from_value(options.clone()).expect("options");
        set.first = Some(image(1));
        set
    }

    pub async fn publish(
        &self,
        run: u64,
        image: &BakedImage,
        options: &Value,
    ) -> Result<(), AttemptError> {
        let gallery = json!({"replicaCount": 3, "storageAccountType": "Standard_ZRS"});
        let azure: AzurePublishOptions =
            from_value(json!({"bake": options, "gallery": gallery})).expect("options");
        let copy = ImageCopy {
            name: "shop".parse().expect("a name"),
            run: RunId(Seq::from_u64(run)),
            region: None,
            image: image.clone(),
            tests: self.boot_tests.clone(),
            azure: Box::new(azure),
        };
        let attempt = self.farm.attempt(100 + run);
        self.worker
            .copies
            .publish(&attempt, &self.farm.stage.store, &copy)
            .await
    }

    pub async fn create(&self, id: &str, api: &str) {
        create_resource(&self.farm, id, api).await;
    }

    pub async fn pool(&self, name: &str) -> String {
        create_pool(&self.farm, name).await
    }

    /// The ID of the first resource that has this in its ID.
    pub fn id(&self, part: &str) -> String {
        self.farm
            .bench
            .resources()
            .into_iter()
            .find(|id| id.contains(part))
            .expect(part)
    }

    pub async fn body(&self, part: &str) -> Value {
        let id = self.id(part);
        let call = if id.contains("Microsoft.Network") {
            pools::get(&id)
        } else {
            traits::get(&id).expect("a call")
        };
        self.farm.bench.azure.read(&call, LONG).await.expect(part)
    }

    pub async fn wait(&self, seconds: u64) {
        // This clock never suspends, and a crash has to be able to interrupt.
        tokio::task::yield_now().await;
        self.farm
            .bench
            .clock
            .sleep(Duration::from_secs(seconds))
            .await;
    }

    pub async fn retry<T>(&self, call: impl AsyncFn() -> Result<T, ProviderError>) -> T {
        for _ in 0..30 {
            match call().await {
                Ok(done) => return done,
                Err(ProviderError {
                    kind: ErrorKind::Transient | ErrorKind::Throttled { .. },
                    ..
                }) => self.wait(15).await,
                Err(error) => panic!("{error}"),
            }
        }
        call().await.expect("within the retries of a batch")
    }

    pub async fn look(&self, worker: &AzureComponents) -> Option<InstanceObservation> {
        self.wait(20).await;
        let fleet = self
            .retry(async || worker.fleets.observe("shop").await)
            .await;
        fleet.instance(SET, "0").cloned()
    }

    /// Brings the instance to an image as a batch does, until it serves or has failed.
    pub async fn deploy(
        &self,
        worker: &AzureComponents,
        set: &SetSpec,
        image: &ImageRef,
        batch: &str,
    ) -> InstanceObservation {
        let (fleets, set) = (
            &worker.fleets,
            SetSpec {
                first: Some(image.clone()),
                ..set.clone()
            },
        );
        self.retry(async || fleets.ensure_set(batch, &set).await)
            .await;
        for _ in 0..100 {
            let seen = self.look(worker).await;
            let to = |verb: &str| target(&format!("{batch}.{verb}"), seen.as_ref());
            let state = seen
                .as_ref()
                .map(|seen| (seen.phase, seen.image.is_same_version(image), seen.draining));
            match state {
                None => {
                    self.retry(async || fleets.create(&to("create"), image).await)
                        .await
                }
                Some((ProvisioningPhase::Running, false, false)) => {
                    self.retry(async || fleets.drain(&to("drain")).await).await
                }
                Some((_, false, _)) => {
                    self.retry(async || fleets.reimage(&to("reimage"), image).await)
                        .await
                }
                Some((ProvisioningPhase::Running, true, true)) => {
                    self.retry(async || fleets.undrain(&to("undrain")).await)
                        .await
                }
                Some((ProvisioningPhase::Running | ProvisioningPhase::Failed, true, _)) => {
                    return seen.expect("seen");
                }
                Some(_) => continue,
            };
        }
        panic!("{batch} does not end: {:?}", self.look(worker).await);
    }

    #[track_caller]
    pub fn assert_nothing_rejected(&self) {
        assert_eq!(self.farm.bench.look("rejections"), json!([]));
    }
}

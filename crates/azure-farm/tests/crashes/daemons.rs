//! What the guest daemon and Windows instances need from Azure: user data, proofs, new disks for new
//! settings, and temporary sets.

use std::fs;

use oast_azure_farm::AzureComponents;
use oast_azure_sim::metadata::{CALLER, WALL_CLOCK};
use oast_azure_sim::resources::running_machines;
use oast_azure_sim::state::RunningMachine;
use oast_azure_sim::wire::http::{Answer, Method, Request};
use oast_daemon::clock::Clock as _;
use oast_daemon::secret::Secret;
use oast_guest_protocol::{
    DAEMON_PORT, GuestKeyPair, InstanceIdentity, InstanceProof, SessionBinding,
};
use oast_model::resource::OrchestrationMode::{self, Flexible, Uniform};
use oast_worker::fleets::provider::{
    ErrorKind, FleetProvider as _, InstanceObservation, OperationTarget, ProviderError,
    ProvisioningPhase, SetSpec,
};
use serde_json::{Value, json};

use crate::farm::{Death, Stage};
use crate::site::{TestSite, target};
use crate::{spec, version};

const OWN_TEXT: &str = "#cloud-config\npackages: [jq]\n";
/// The bench answers for every address, without a socket.
const ISSUER_HOST: &str = "127.0.0.1:1";
const BINDING: SessionBinding = SessionBinding([7; 32]);

fn identity() -> InstanceIdentity {
    InstanceIdentity {
        authorities: vec![GuestKeyPair::from_seed([1; 32]).public()],
        fleet: "shop".to_owned(),
    }
}

fn with_daemon(batch: &str) -> OperationTarget {
    OperationTarget {
        identity: Some(identity().to_json()),
        ..target(batch, None)
    }
}

fn with_settings(batch: &str) -> OperationTarget {
    OperationTarget {
        settings: Some(json!({"env": {"TITLE": batch}}).to_string()),
        ..target(batch, None)
    }
}

fn set_of(site: &TestSite<'_>, mode: OrchestrationMode, text: Option<&str>) -> SetSpec {
    let mut set = spec("shop", &site.subnet, mode);
    set.listen = None;
    set.azure.as_mut().expect("on Azure").options.vm.user_data = text.map(str::to_owned);
    set
}

/// Gives the instance its `generation`th disk, counted from 0, as a batch does.
async fn renew(
    site: &TestSite<'_>,
    worker: &AzureComponents,
    set: &SetSpec,
    change: &OperationTarget,
    (image, generation): (u32, u32),
) -> InstanceObservation {
    let (fleets, image) = (&worker.fleets, version(image));
    site.retry(async || fleets.ensure_set("ensure", set).await)
        .await;
    for _ in 0..100 {
        let Some(seen) = site.look(worker).await else {
            site.retry(async || fleets.create(change, &image).await)
                .await;
            continue;
        };
        if seen.phase != ProvisioningPhase::Running {
            continue;
        }
        if seen.replaced == generation {
            // The observation that deletes a replaced VM does not wait for it.
            site.wait(600).await;
            return seen;
        }
        let change = OperationTarget {
            if_match: Some(seen.etag),
            ..change.clone()
        };
        site.retry(async || fleets.reimage(&change, &image).await)
            .await;
    }
    panic!("it does not end: {:?}", site.look(worker).await);
}

fn machines(site: &TestSite<'_>) -> Vec<RunningMachine> {
    // A request brings the world to the present.
    site.farm.bench.look("clock");
    running_machines(&site.farm.bench.wire.world())
}

#[track_caller]
fn only_machine(site: &TestSite<'_>) -> RunningMachine {
    let mut all = machines(site);
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

#[track_caller]
fn user_data(site: &TestSite<'_>) -> String {
    let id = only_machine(site).id;
    let world = site.farm.bench.wire.world();
    world
        .guests
        .user_data_of(&id)
        .unwrap_or_default()
        .to_owned()
}

#[track_caller]
fn assert_identified(site: &TestSite<'_>, own: &str) {
    let data = user_data(site);
    assert!(data.starts_with(own), "{data}");
    let found = InstanceIdentity::from_user_data(data.as_bytes());
    assert_eq!(found, Some(identity()), "{data}");
}

#[tokio::test]
async fn only_a_version_with_the_daemon_has_a_line_after_the_owners_user_data() {
    let stage = Stage::new();
    for (mode, text) in [
        (Flexible, Some(OWN_TEXT)),
        (Uniform, Some(OWN_TEXT)),
        (Uniform, None),
    ] {
        let site = TestSite::new(&stage, json!({})).await;
        let (worker, own) = (&site.worker, text.unwrap_or_default());
        let set = set_of(&site, mode, text);
        renew(&site, worker, &set, &target("a", None), (1, 0)).await;
        assert_eq!(user_data(&site), own);
        renew(&site, worker, &set, &with_daemon("b"), (2, 1)).await;
        assert_identified(&site, own);
        renew(&site, worker, &set, &target("c", None), (1, 2)).await;
        assert_eq!(user_data(&site), own, "after a rollback");
        site.assert_nothing_rejected();
    }
}

#[tokio::test]
async fn a_join_token_stays_the_first_line() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let change = OperationTarget {
        given: Some(Secret::new("token".to_owned())),
        ..with_daemon("a")
    };
    let set = set_of(&site, Flexible, None);
    renew(&site, &site.worker, &set, &change, (1, 0)).await;
    assert_identified(&site, "token\n#");
}

#[tokio::test]
async fn a_uniform_model_keeps_its_line_when_the_fleet_changes() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let first = set_of(&site, Uniform, Some(OWN_TEXT));
    renew(&site, &site.worker, &first, &with_daemon("a"), (1, 0)).await;
    let second = set_of(&site, Uniform, Some("#!/bin/sh"));
    site.retry(async || site.worker.fleets.ensure_set("b", &second).await)
        .await;
    let id = site.id("/virtualMachineScaleSets/").to_lowercase();
    let model = site.farm.bench.look("userdata")[id].clone();
    let line = format!("#!/bin/sh\n# oast-instance: {}\n", identity().to_json());
    assert_eq!(model, line);
}

#[tokio::test]
async fn new_settings_get_a_new_disk_at_whatever_call_a_worker_dies() {
    let stage = Stage::new();
    // Other tests let a worker die while it replaces a Flexible instance.
    for (mode, death, first) in [
        (Uniform, Death::Before, 0),
        (Uniform, Death::After, 0),
        (Flexible, Death::After, 1_000_000),
    ] {
        for calls in first.. {
            let site = TestSite::new(&stage, json!({})).await;
            let set = set_of(&site, mode, Some(OWN_TEXT));
            renew(&site, &site.worker, &set, &with_settings("old"), (1, 0)).await;
            let before = only_machine(&site);
            let change = with_settings("new");
            let (worker, wire) = site.farm.worker(calls, death);
            tokio::select! {
                biased;
                () = wire.dead.notified() => {}
                _ = renew(&site, &worker, &set, &change, (1, 1)) => {}
            }
            let died = wire.is_dead();
            drop(worker);
            let (next, _) = site.farm.worker(i64::MAX, death);
            renew(&site, &next, &set, &change, (1, 1)).await;

            let (after, at) = (only_machine(&site), format!("{mode:?} {death:?} {calls}"));
            let is_fresh = after.vm_id != before.vm_id || after.reimages > before.reimages;
            assert!(is_fresh, "{at}");
            let line = r#"# oast-settings: {"env":{"TITLE":"new"}}"#;
            assert_eq!(user_data(&site), format!("{OWN_TEXT}\n{line}\n"), "{at}");
            if !died {
                assert!(after.reimages <= 1 && calls > 10, "{at}");
                break;
            }
        }
    }
}

/// Creates the set of a command with its instance, waits until that runs, and deletes the set.
async fn run_command(site: &TestSite<'_>, worker: &AzureComponents, set: &SetSpec) {
    let (fleets, image) = (&worker.fleets, version(1));
    site.retry(async || fleets.ensure_set("run", set).await)
        .await;
    let change = OperationTarget {
        set: set.name.clone(),
        ..with_daemon("run")
    };
    site.retry(async || fleets.create(&change, &image).await)
        .await;
    site.wait(600).await;
    site.retry(async || fleets.delete_set("run", &set.name).await)
        .await;
}

#[tokio::test]
async fn the_set_of_a_command_is_removed_whole_at_whatever_call_its_worker_died() {
    let stage = Stage::new();
    for calls in 0.. {
        let site = TestSite::new(&stage, json!({})).await;
        let before = site.farm.bench.resources();
        let set = SetSpec {
            name: "cmd-0a1b".to_owned(),
            ..set_of(&site, Flexible, None)
        };
        let (worker, wire) = site.farm.worker(calls, Death::After);
        tokio::select! {
            biased;
            () = wire.dead.notified() => {}
            () = run_command(&site, &worker, &set) => {}
        }
        let died = wire.is_dead();
        drop(worker);
        let fleets = &site.worker.fleets;
        site.retry(async || fleets.delete_set("remove", &set.name).await)
            .await;
        site.wait(3600).await;
        assert_eq!(site.farm.bench.resources(), before, "call {calls}");
        if !died {
            assert!(calls > 5, "{calls}");
            break;
        }
    }
}

/// An instance, and the authority that vouches for it.
struct AttestedSite<'s> {
    site: TestSite<'s>,
    instance: InstanceObservation,
    folder: tempfile::TempDir,
}

impl<'s> AttestedSite<'s> {
    async fn new(stage: &'s Stage, mode: OrchestrationMode) -> AttestedSite<'s> {
        let site = TestSite::new(stage, json!({})).await;
        let set = set_of(&site, mode, None);
        let instance = renew(&site, &site.worker, &set, &with_daemon("a"), (1, 0)).await;
        let attested = AttestedSite {
            site,
            instance,
            folder: tempfile::tempdir().expect("a folder"),
        };
        attested.trust_new_authority("westeurope.metadata.azure.com");
        attested
    }

    fn new_authority(&self, signer: &str) -> Value {
        let order = json!({"base": format!("http://{ISSUER_HOST}"), "signer": signer});
        self.site.farm.bench.tell("attestation", &order)
    }

    fn trust_new_authority(&self, signer: &str) {
        for (name, pem) in self.new_authority(signer).as_object().expect("files") {
            let pem = pem.as_str().expect("PEM");
            fs::write(self.folder.path().join(name), pem).expect("written");
        }
    }

    /// A worker that trusts the test's root, with further keys of `azure.attestation`.
    fn worker(&self, mut keys: Value) -> AzureComponents {
        keys["roots"] = json!(self.folder.path().join("root"));
        let settings = json!({"attestation": keys});
        self.site
            .farm
            .worker_with(i64::MAX, Death::Before, settings)
            .0
    }

    fn downloading_worker(&self) -> AzureComponents {
        self.worker(json!({"issuer_hosts": [ISSUER_HOST]}))
    }

    /// The document that the instance would get, if Azure's clock were ahead by so many hours.
    fn proof(&self, binding: &SessionBinding, hours: i64) -> InstanceProof {
        let (bench, nonce) = (&self.site.farm.bench, binding.azure_nonce());
        let path = format!("/metadata/attested/document?api-version=2020-09-01&nonce={nonce}");
        let time = bench.clock.wall().as_millis();
        let headers = [
            ("metadata", "true".to_owned()),
            (CALLER, only_machine(&self.site).id),
            (
                WALL_CLOCK,
                time.saturating_add_signed(hours * 3_600_000).to_string(),
            ),
        ];
        let mut request = Request::at(Method::Get, &path);
        request.headers = headers.map(|(name, value)| (name.to_owned(), value)).into();
        let answer = bench.wire.world().handle(bench.clock.monotonic(), &request);
        let Answer::Reply(reply) = answer else {
            panic!("cut")
        };
        let signature = reply.body()["signature"].as_str().expect("a document");
        InstanceProof::Azure {
            signature: signature.to_owned(),
        }
    }

    async fn check(
        &self,
        worker: &AzureComponents,
        proof: &InstanceProof,
    ) -> Result<(), ProviderError> {
        worker
            .fleets
            .check_proof(&self.instance, &BINDING, proof)
            .await
    }

    fn downloads(&self) -> usize {
        let calls = self.site.farm.bench.look("calls");
        calls["log"].to_string().matches("/pki/").count()
    }
}

#[track_caller]
fn assert_refused(result: Result<(), ProviderError>, kind: &ErrorKind, part: &str) {
    let error = result.expect_err(part);
    assert!(
        error.kind == *kind && error.reason.contains(part),
        "{error:?}"
    );
}

#[tokio::test]
async fn an_instance_proves_itself_without_an_azure_call_and_with_one_download_per_issuer() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let attested = AttestedSite::new(&stage, mode).await;
        let machine = only_machine(&attested.site);
        let endpoint = attested.instance.daemon.as_ref().expect("an endpoint");
        let address = machine.address.expect("an address");
        assert_eq!(endpoint.address, (address, DAEMON_PORT).into());

        let (worker, calls) = (
            attested.downloading_worker(),
            attested.site.farm.bench.attempts(),
        );
        for _ in 0..3 {
            let checked = attested.check(&worker, &attested.proof(&BINDING, 0)).await;
            checked.expect("proved");
        }
        assert_eq!(attested.downloads(), 2);
        assert_eq!(attested.site.farm.bench.attempts(), calls);
    }
}

#[tokio::test]
async fn a_document_of_another_session_time_machine_or_signer_is_refused() {
    use ErrorKind::{Denied, Transient};
    let stage = Stage::new();
    let attested = AttestedSite::new(&stage, Flexible).await;
    let worker = attested.downloading_worker();
    let garbage = InstanceProof::Azure {
        signature: "AAAA".to_owned(),
    };
    for (proof, kind, part) in [
        (
            attested.proof(&SessionBinding([8; 32]), 0),
            Transient,
            "another connection",
        ),
        (attested.proof(&BINDING, -7), Denied, "clock"),
        (attested.proof(&BINDING, 1), Denied, "clock"),
        (
            BINDING.local_proof(b"secret"),
            Denied,
            "no attested document",
        ),
        (garbage, Denied, "PKCS #7"),
    ] {
        assert_refused(attested.check(&worker, &proof).await, &kind, part);
    }
    assert_eq!(attested.downloads(), 0);

    let proof = attested.proof(&BINDING, 0);
    let roots = json!({"roots": attested.folder.path().join("root")});
    let elsewhere = json!({"subscription": "other", "attestation": roots});
    let (other, _) = attested
        .site
        .farm
        .worker_with(i64::MAX, Death::Before, elsewhere);
    assert_refused(
        attested.check(&other, &proof).await,
        &Denied,
        "subscription",
    );

    // The instance's next VM has its place, but not its identity.
    let site = &attested.site;
    let set = set_of(site, Flexible, None);
    renew(site, &site.worker, &set, &with_daemon("b"), (1, 1)).await;
    let proof = attested.proof(&BINDING, 0);
    assert_refused(attested.check(&worker, &proof).await, &Denied, "vmId");
}

#[tokio::test]
async fn the_signer_needs_the_clouds_name_and_a_trusted_root() {
    use ErrorKind::Denied;
    let stage = Stage::new();
    let attested = AttestedSite::new(&stage, Uniform).await;
    attested.new_authority("metadata.azure.com");
    let proof = attested.proof(&BINDING, 0);
    let refused = attested.check(&attested.downloading_worker(), &proof).await;
    assert_refused(refused, &Denied, "certificate");
    // The default trusts public roots only, and downloads nothing from an unlisted host.
    let downloads = attested.downloads();
    let refused = attested.check(&attested.site.worker, &proof).await;
    assert_refused(refused, &Denied, "trusted root");
    assert_eq!(attested.downloads(), downloads);

    attested.trust_new_authority("metadata.stack.example");
    let proof = attested.proof(&BINDING, 0);
    let refused = attested.check(&attested.downloading_worker(), &proof).await;
    assert_refused(refused, &Denied, "not signed by metadata.azure.com");
    let offline = attested.worker(json!({
        "signer": "metadata.stack.example",
        "intermediates": attested.folder.path().join("intermediates"),
    }));
    attested.check(&offline, &proof).await.expect("proved");
    assert_eq!(attested.downloads(), downloads);
}

#[tokio::test]
async fn a_failed_download_is_repeated_later_and_does_not_lose_an_earlier_one() {
    let stage = Stage::new();
    let attested = AttestedSite::new(&stage, Flexible).await;
    let (site, worker) = (&attested.site, attested.downloading_worker());
    let fail = || {
        let answer = json!({"status": 503, "code": "Down", "message": "down"});
        let effect = json!({"times": 100, "answer": answer});
        site.farm.bench.fault("GET", "/pki/", effect);
    };
    fail();
    for _ in 0..2 {
        let refused = attested.check(&worker, &attested.proof(&BINDING, 0)).await;
        assert_refused(refused, &ErrorKind::Transient, "attestation.intermediates");
    }
    assert_eq!(attested.downloads(), 1);
    site.farm.bench.forget_faults();
    for pause in [60, 48 * 3600] {
        site.wait(pause).await;
        let checked = attested.check(&worker, &attested.proof(&BINDING, 0)).await;
        checked.expect("proved");
        fail();
    }
}

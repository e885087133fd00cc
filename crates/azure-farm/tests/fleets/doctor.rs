//! The doctor's end-to-end check.

use std::cell::RefCell;
use std::collections::BTreeMap;

use oast_azure_farm::doctor::{CreateCheck, DELETE_DEFINITION};
use oast_azure_sim::kind::Kind;
use oast_azure_sim::serve::metadata_of;
use oast_azure_sim::wire::http::{Answer, Method, Request};
use oast_daemon::clock::Clock as _;
use oast_model::resource::{self, FleetSpec, Resource};

use crate::*;

impl Bench {
    /// All resources, by ID.
    pub fn inventory(&self) -> BTreeMap<String, Value> {
        let all = oast_azure_sim::resources::inventory(&self.sim.world());
        let all = all.as_array().expect("a list").iter();
        all.map(|one| (one["id"].as_str().expect("an ID").to_owned(), one.clone()))
            .collect()
    }

    fn deny(&self, action: &str) {
        self.sim.world().identity.deny(Denial {
            principal: "*".to_owned(),
            action: action.to_owned(),
        });
    }

    fn create_check(&self) -> CreateCheck {
        let mut table = self.table.clone();
        table["subnet"] = json!(format!("{}/subnets/default", self.network()));
        table["tags"] = json!({"cost-center": "42"});
        CreateCheck::plan(&table, None, &[]).expect("a plan")
    }

    /// Runs a check and returns the findings that did not pass.
    async fn failures(
        &self,
        check: &CreateCheck,
        interrupted: impl Future,
    ) -> Vec<PreflightFinding> {
        let findings = check
            .run(&self.store, &process(), &|_| (), interrupted)
            .await;
        let mut findings = findings.expect("valid settings");
        findings.retain(|finding| finding.outcome != PreflightOutcome::Passed);
        findings
    }

    fn assert_role_suffices(&self) {
        let allowed = template::worker_actions();
        for action in self.sim.world().actions.borrow().iter() {
            let optional = doctor::OF_SUBSCRIPTION.contains(&action.as_str());
            assert!(
                optional || allowed.contains(&action.to_lowercase()),
                "{action}"
            );
        }
    }
}

#[tokio::test]
async fn the_workers_role_allows_every_call_of_the_doctor() {
    let bench = Bench::new().await;
    doctor::check_azure_settings(&bench.table, SystemClock::shared()).await;
    let actions = bench.sim.world().actions.borrow().clone();
    assert!(actions.contains("Microsoft.Authorization/permissions/read"));
    assert!(
        actions.iter().all(|action| action.ends_with("/read")),
        "{actions:?}"
    );
    bench.assert_role_suffices();
}

#[tokio::test]
async fn the_doctor_names_the_family_of_each_size_without_quota() {
    let bench = Bench::new().await;
    let families = ["standardDSv5Family", "standardDASv5Family"];
    for (count, outcome) in [
        (1, PreflightOutcome::Limited),
        (2, PreflightOutcome::Failed),
    ] {
        let quota = (REGION.to_owned(), families[count - 1].to_owned());
        bench.sim.world().capacity.limits.insert(quota, 0);
        let findings = doctor::check_azure_settings(&bench.table, SystemClock::shared()).await;
        let found = findings
            .iter()
            .find(|one| one.name == "quota")
            .expect("a finding");
        assert_eq!(found.outcome, outcome, "{found:?}");
        assert!(
            families[..count]
                .iter()
                .all(|family| found.call.contains(family)),
            "{found:?}"
        );
    }
}

#[tokio::test]
async fn the_doctor_warns_of_actions_for_features_and_checks_other_groups() {
    let bench = Bench::new().await;
    let assign = |scope: String, actions: &[&str]| {
        let role = json!({"scope": scope, "actions": actions});
        let role = oast_azure_sim::services::identity::Assignment::read(&role).expect("a role");
        bench.sim.world().identity.assign(role);
    };
    assign(bench.scope.path(), doctor::ACTIONS);
    let findings = doctor::check_azure_settings(&bench.table, SystemClock::shared()).await;
    assert!(
        oast_sandbox::preflight::can_run_farm(&findings),
        "{findings:?}"
    );
    for (action, _) in doctor::FEATURE_ACTIONS {
        assert!(
            findings.iter().any(|one| one.call.contains(action)),
            "{action}"
        );
    }

    let network =
        "/subscriptions/s/resourceGroups/hub/providers/Microsoft.Network/virtualNetworks/a";
    assign(network.to_owned(), &["*/read"]);
    let mut table = bench.table.clone();
    table["subnet"] = json!(format!("{network}/subnets/bakes"));
    let findings = doctor::check_azure_settings(&table, SystemClock::shared()).await;
    let failed = findings
        .iter()
        .find(|one| one.outcome == PreflightOutcome::Failed);
    assert!(
        failed
            .expect("a failure")
            .call
            .contains("subnets/join/action"),
        "{failed:?}"
    );
}

#[tokio::test]
async fn the_check_creates_each_kind_of_resource_with_tags_and_deletes_only_its_own() {
    let bench = Bench::new().await;
    bench.publish(7, "web", bench.baked(1)).await;
    bench
        .worker
        .provider
        .ensure_set("make", &bench.spec("oast-doctor"))
        .await
        .expect("a set");
    let before = bench.inventory();
    let check = bench.create_check();
    let summary = check.summary();
    assert!(
        summary.contains("Resource group: farm") && summary.contains("USD 0.90"),
        "{summary}"
    );
    let seen = RefCell::new(BTreeMap::new());
    let record = async {
        loop {
            seen.borrow_mut().extend(bench.inventory());
            SystemClock.sleep(Duration::from_millis(5)).await;
        }
    };
    assert_eq!(bench.failures(&check, record).await, []);
    assert_eq!(bench.inventory(), before);
    let mut created = seen.into_inner();
    created.retain(|id, _| !before.contains_key(id));
    let kinds = "Compute/disks snapshots images versions Compute/virtualMachines runCommands ScaleSets networkInterfaces";
    for kind in kinds.split(' ') {
        let of_kind: Vec<&Value> = created
            .values()
            .filter(|one| {
                one["type"]
                    .as_str()
                    .is_some_and(|name| name.ends_with(kind))
            })
            .collect();
        assert!(!of_kind.is_empty(), "{kind}");
        for one in of_kind {
            assert_eq!(one["tags"]["cost-center"], "42", "{one}");
        }
    }
    let runs = bench.sim.world().guests.runs_json().to_string();
    assert!(runs.contains("echo booted"), "{runs}");
    bench.assert_role_suffices();
    bench.end();
}

#[tokio::test]
async fn the_check_tests_what_oast_assumes_and_notices_an_etag_that_stays_valid() {
    let bench = Bench::new().await;
    // The first PATCH of the Uniform set adds its instance. The next two are answered without effect.
    let accepted = json!({"status": 200, "body": {}});
    let rule = json!({"method": "PATCH", "path": "/virtualMachineScaleSets/oast-doctor",
        "skip": 1, "times": 2, "answer": accepted});
    bench.sim.world().faults.add(&rule).expect("a rule");
    let (check, process) = (bench.create_check(), process());
    let never = std::future::pending::<()>();
    let findings = check.run(&bench.store, &process, &|_| (), never).await;
    let findings = findings.expect("valid settings");
    let outcome = |name: &str| Some(findings.iter().find(|one| one.name == name)?.outcome);
    assert_eq!(
        ["interface edits", "scale set ETags"].map(outcome),
        [PreflightOutcome::Passed, PreflightOutcome::Failed].map(Some),
        "{findings:?}"
    );
}

fn fleet(bench: &Bench, name: &str, options: &str) -> FleetSpec {
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: {name}, spec: {{ team: shop, provider: azure,
          azure: {{ size: Standard_D2s_v5, subnet: {}/subnets/default, {options} }},
          sets: [{{ name: eu, region: {REGION}, count: 2 }}], listen: '10.0.0.1:80',
          serve: {{ port: 80 }}, health: {{ http: {{ port: 80 }} }},
          channel: {{ image: web, channel: stable }} }} }}",
        bench.network()
    );
    let parsed = resource::parse_resources("fleet.yaml", &text).into_result();
    match parsed.expect("valid").remove(0) {
        Resource::Fleet(fleet) => fleet,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn the_check_follows_a_fleets_security_type_and_reads_its_pools() {
    let bench = Bench::new().await;
    let network = format!("{}/providers/Microsoft.Network", bench.scope.path());
    let [serving, missing, gateway] = [
        "loadBalancers/a/backendAddressPools/all",
        "loadBalancers/a/backendAddressPools/typo",
        "applicationGateways/g/backendAddressPools/all",
    ]
    .map(|path| format!("{network}/{path}"));
    for (id, properties) in [
        (format!("{network}/loadBalancers/a"), json!({})),
        (serving.clone(), json!({})),
        (
            format!("{network}/applicationGateways/g"),
            json!({"backendAddressPools": [{"id": gateway}]}),
        ),
    ] {
        let call = ArmCall::new(http::Method::PUT, format!("{id}?api-version=2023-09-01"));
        let body = json!({"location": REGION, "properties": properties});
        bench.done(call.with_json(&body)).await;
    }
    let options = format!(
        "securityType: TrustedLaunch, pool: {serving}, loadBalancerBackendAddressPools: [{missing}],
         applicationGatewayBackendAddressPools: [{gateway}]"
    );
    let fleets = [
        fleet(&bench, "web", &options),
        fleet(&bench, "old", "securityType: Standard"),
    ];
    let check = CreateCheck::plan(&bench.table, None, &fleets).expect("a plan");
    let is_pooled = |one: &oast_azure_sim::store::Resource| {
        one.kind == Kind::Interface && one.body.to_string().contains("Pools/")
    };
    let watch = async {
        loop {
            assert!(!bench.sim.world().store.all().any(is_pooled));
            SystemClock.sleep(Duration::from_millis(5)).await;
        }
    };
    let failures = bench.failures(&check, watch).await;
    let [skipped, pool] = &failures[..] else {
        panic!("{failures:?}")
    };
    assert!(skipped.call.starts_with("fleet old"), "{skipped:?}");
    assert_eq!(pool.call, format!("{missing} does not exist"));
    bench.end();
}

#[tokio::test]
async fn the_check_downloads_the_azure_base_of_a_disk_bake() {
    let bench = Bench::new().await;
    let text = "{ apiVersion: oast/v1, name: web, team: shop, bake: { engine: disk,
        from: { azure: { publisher: p, offer: o, sku: gen2, version: 1.0.0 } } },
        publish: { image: web, channel: stable } }";
    let pipeline = oast_model::pipeline::parse_pipeline("oast.yaml", text).into_result();
    let pipeline = pipeline.expect("valid");
    let check = CreateCheck::plan(&bench.table, Some(&pipeline), &[]).expect("a plan");
    assert!(check.summary().contains("downloaded"));
    let before = bench.inventory();
    let findings = check
        .run(
            &bench.store,
            &process(),
            &|_| (),
            std::future::pending::<()>(),
        )
        .await;
    let findings = findings.expect("valid settings");
    let base = findings.iter().find(|one| one.name == "base image");
    let outcome = base.map(|base| base.outcome);
    assert_eq!(outcome, Some(PreflightOutcome::Passed), "{findings:?}");
    assert_eq!(bench.inventory(), before);
}

#[tokio::test]
async fn an_interrupted_check_leaves_nothing() {
    for kind in ["galleries/images/versions", "snapshots"] {
        let bench = Bench::new().await;
        let before = bench.inventory();
        let exists = async {
            while bench.there(&format!("Microsoft.Compute/{kind}")).is_empty() {
                SystemClock.sleep(Duration::from_millis(5)).await;
            }
        };
        let failures = bench.failures(&bench.create_check(), exists).await;
        assert!(
            matches!(&failures[..], [one] if one.call == "interrupted"),
            "{failures:?}"
        );
        assert_eq!(bench.inventory(), before);
    }
}

#[tokio::test]
async fn a_failed_check_names_the_cause_and_what_it_could_not_delete() {
    let bench = Bench::new().await;
    bench.deny("Microsoft.Compute/virtualMachines/write");
    bench.deny("Microsoft.Compute/disks/delete");
    let failures = bench
        .failures(&bench.create_check(), std::future::pending::<()>())
        .await;
    let [_upload, bake, cleanup] = &failures[..] else {
        panic!("{failures:?}")
    };
    assert!(bake.call.contains("virtualMachines/write"), "{bake:?}");
    let disks = bench.there("Microsoft.Compute/disks");
    let fix = cleanup.fix.as_deref().expect("a fix");
    assert!(
        !disks.is_empty() && disks.iter().all(|id| fix.contains(id)),
        "{fix}"
    );

    let before = bench.inventory();
    bench.deny(DELETE_DEFINITION);
    let failures = bench
        .failures(&bench.create_check(), std::future::pending::<()>())
        .await;
    assert!(
        failures[0].call.contains("nothing was created"),
        "{failures:?}"
    );
    assert_eq!(bench.inventory(), before);
}

#[tokio::test]
async fn the_check_boots_a_published_image_and_reports_one_that_does_not_provision() {
    let bench = Bench::new().await;
    let zeros = bench.store.put_bytes(&vec![0; 20 << 20]).expect("stored");
    let silent = BakedImage {
        disk: zeros.blob,
        ..bench.baked(1)
    };
    bench.publish(7, "web", silent).await;
    let before = bench.inventory();
    let version = before.keys().find(|id| id.contains("/versions/"));
    let check = bench.create_check().with_image(version.cloned());
    let failures = bench.failures(&check, std::future::pending::<()>()).await;
    assert_eq!(failures.len(), 1, "{failures:?}");
    let failure = format!("{:?}", failures[0]);
    assert!(
        failure.contains("published image") && failure.contains("OSProvisioningTimedOut"),
        "{failure}"
    );
    assert_eq!(bench.inventory(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_checks_the_attested_documents_of_its_own_vm() {
    let bench = Bench::new().await;
    let provider = &bench.worker.provider;
    let (image, spec) = (
        bench.publish(1, "web", bench.baked(1)).await,
        bench.spec("web"),
    );
    provider.ensure_set("create", &spec).await.expect("a set");
    let target = super::adoption::target_of("0", "create");
    provider.create(&target, &image).await.expect("an instance");
    let machine = loop {
        if let Some(machine) = bench.sim.running_machines().pop() {
            break machine;
        }
        SystemClock.sleep(Duration::from_millis(10)).await;
    };
    let listener = tokio::net::TcpListener::bind(SocketAddr::from(ANYWHERE)).await;
    let listener = listener.expect("a port");
    let host = listener.local_addr().expect("an address").to_string();
    let base = format!("http://{host}");
    let mut request = Request::at(Method::Post, "/__sim/attestation");
    request.body = json!({"base": base}).to_string().into();
    let Answer::Reply(authority) = bench.sim.world().handle(bench.sim.now(), &request) else {
        panic!("cut")
    };
    let root = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&root, authority.body()["root"].as_str().expect("PEM")).expect("written");

    let examined = async {
        let missing = root.path().with_extension("missing");
        for (keys, outcome) in [
            (
                json!({"roots": root.path(), "issuer_hosts": [host]}),
                PreflightOutcome::Passed,
            ),
            (json!({"roots": root.path()}), PreflightOutcome::Limited),
            (json!({"roots": missing}), PreflightOutcome::Failed),
        ] {
            let mut table = bench.table.clone();
            (table["cloud"]["metadata"], table["attestation"]) = (json!(base), keys);
            let findings = doctor::check_azure_settings(&table, SystemClock::shared()).await;
            let found = findings.iter().find(|one| one.name == "attestation");
            assert_eq!(found.map(|one| one.outcome), Some(outcome), "{findings:?}");
        }
    };
    tokio::select! {
        () = metadata_of(bench.sim.clone(), machine.id, listener) => {}
        () = examined => {}
    }
}

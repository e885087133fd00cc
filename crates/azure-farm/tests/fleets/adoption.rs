//! Scale sets that another tool created, in another resource group.

use futures_util::StreamExt as _;
use oast_azure::compute::{instances, machines, sets};
use oast_azure_farm::{AdoptionPlan, SetAdopter};
use oast_daemon::clock::{Clock as _, with_timeout};
use oast_worker::fleets::provider::{InstanceObservation, ProviderError};

use crate::*;

const SET: &str = "shop/Legacy-VMSS";
const GROUP: &str = "/subscriptions/s/resourceGroups/shop/providers";

struct LegacySet {
    bench: Bench,
    scope: GroupScope,
    name: ArmName,
    spec: SetSpec,
    adopter: SetAdopter,
}

/// Repeats a provider call while the cloud is busy, as a batch does.
async fn retry<T>(call: impl AsyncFn() -> Result<T, ProviderError>) -> T {
    loop {
        match call().await {
            Err(ProviderError {
                kind:
                    ErrorKind::Transient | ErrorKind::Throttled { .. } | ErrorKind::Conflict { .. },
                ..
            }) => {
                SystemClock.sleep(Duration::from_millis(50)).await;
            }
            result => return result.expect("accepted"),
        }
    }
}

pub(super) fn target_of(id: &str, verb: &str) -> OperationTarget {
    OperationTarget {
        operation_id: verb.to_owned(),
        caller_token: "1".to_owned(),
        set: "web--web".to_owned(),
        id: id.to_owned(),
        if_match: None,
        held: false,
        given: None,
        identity: None,
        settings: None,
        release_spec: None,
    }
}

impl LegacySet {
    /// Two instances behind a load balancer.
    async fn new(orchestration: OrchestrationMode) -> LegacySet {
        LegacySet::with(orchestration, &json!({})).await
    }

    /// The same, with more in the profile of its VMs.
    async fn with(orchestration: OrchestrationMode, more: &Value) -> LegacySet {
        LegacySet::secured(orchestration, more, None).await
    }

    /// The same, with a security group on each interface.
    async fn secured(
        orchestration: OrchestrationMode,
        more: &Value,
        group: Option<&str>,
    ) -> LegacySet {
        let bench = Bench::with(&json!({"adopt_groups": ["deleted", "shop"]})).await;
        let scope = GroupScope::new("s", "shop").expect("a scope");
        bench
            .done(groups::put(&scope, REGION, &Default::default()))
            .await;
        if let Some(id) = group {
            let call = ArmCall::new(http::Method::PUT, format!("{id}?api-version=2023-09-01"));
            bench
                .done(call.with_json(&json!({"location": REGION})))
                .await;
        }
        bench.publish(1, "old", bench.baked(1)).await;
        let image = bench
            .there("Microsoft.Compute/galleries/images/versions")
            .remove(0);
        if more["securityProfile"].is_object() {
            let definition = image.split("/versions/").next().expect("an ID");
            let features = json!([{"name": "SecurityType", "value": "TrustedLaunchSupported"}]);
            let mut world = bench.sim.world();
            let stored = world.store.get_mut(&definition.to_lowercase());
            stored.expect("a definition").body["properties"]["features"] = features;
        }
        let mut spec = bench.spec("web");
        let azure = spec.azure.as_mut().expect("settings");
        azure.pool = Some(format!(
            "{GROUP}/Microsoft.Network/loadBalancers/web/backendAddressPools/all"
        ));
        (azure.orchestration, azure.adopt, azure.zones) = (orchestration, true, Vec::new());
        let address = json!({"subnet": {"id": azure.subnet}, "loadBalancerBackendAddressPools": [{"id": azure.pool}]});
        let profile = |nic: &str| {
            let mut profile = json!({
                "osProfile": {"adminUsername": "shop", "adminPassword": "Secret-1-Secret"},
                "storageProfile": {"imageReference": {"id": image}, "osDisk": {"createOption": "FromImage"}},
                "networkProfile": {"networkInterfaceConfigurations": [{"name": nic, "properties": {
                    "deleteOption": "Delete", "ipConfigurations": [{"name": "ip", "properties": address}],
                }}]},
            });
            if let Some(id) = group {
                let interface = &mut profile["networkProfile"]["networkInterfaceConfigurations"][0];
                interface["properties"]["networkSecurityGroup"] = json!({"id": id});
            }
            oast_azure_sim::wire::json::merge(&mut profile, more);
            profile
        };
        let put = async |path: &str, mut body: Value| {
            (body["location"], body["tags"]) = (json!(REGION), json!({"team": "theirs"}));
            let target = format!("{GROUP}/Microsoft.Compute/{path}?api-version=2024-07-01");
            bench
                .done(ArmCall::new(http::Method::PUT, target).with_json(&body))
                .await;
        };
        let path = "virtualMachineScaleSets/Legacy-VMSS";
        if orchestration == OrchestrationMode::Uniform {
            let properties = json!({"overprovision": false, "upgradePolicy": {"mode": "Manual"}, "virtualMachineProfile": profile("nic")});
            put(
                path,
                json!({"sku": {"name": azure.size, "capacity": 2}, "properties": properties}),
            )
            .await;
        } else {
            let properties = json!({"orchestrationMode": "Flexible", "platformFaultDomainCount": 1, "virtualMachineProfile": profile("nic")});
            put(path, json!({"properties": properties})).await;
            for vm in ["a", "b"] {
                let mut properties = profile(vm);
                properties["osProfile"]["computerName"] = json!(vm);
                properties["hardwareProfile"] = json!({"vmSize": azure.size});
                properties["virtualMachineScaleSet"] =
                    json!({"id": format!("{GROUP}/Microsoft.Compute/{path}")});
                put(
                    &format!("virtualMachines/{vm}"),
                    json!({"properties": properties}),
                )
                .await;
            }
        }
        let adopter = SetAdopter::new(&bench.table, &SystemClock::shared()).expect("settings");
        LegacySet {
            bench,
            scope,
            name: ArmName::new("Legacy-VMSS").expect("a name"),
            spec,
            adopter,
        }
    }

    async fn plan(&self) -> AdoptionPlan {
        self.adopter
            .plan_adoption(SET, &self.spec, 2)
            .await
            .expect("a plan")
    }

    /// The properties of the set, then those of its instances.
    async fn properties(&self) -> Vec<Value> {
        let (azure, scope, name) = (&self.bench.azure, &self.scope, &self.name);
        let mut all = vec![
            azure
                .read(&sets::get(scope, name).expect("a call"), WITHIN)
                .await
                .expect("the set"),
        ];
        for list in [machines::list(scope), instances::list(scope, name)] {
            all.extend(
                azure
                    .list(&list.expect("a call"), WITHIN)
                    .await
                    .expect("a list"),
            );
        }
        all.into_iter()
            .map(|mut one| one["properties"].take())
            .collect()
    }

    async fn until(&self, wanted: impl Fn(&[InstanceObservation]) -> bool) {
        let mut watch = self.bench.worker.provider.watch("web");
        let mut last = None;
        while let Ok(Some(seen)) = with_timeout(&SystemClock, WITHIN, watch.next()).await {
            let mut sets = seen.iter().flat_map(|fleet| &fleet.sets);
            if sets.any(|set| set.name == self.spec.name && wanted(&set.instances)) {
                return;
            }
            last = Some(seen);
        }
        panic!("{last:?}");
    }

    async fn refusal(&self, spec: &SetSpec) -> String {
        let result = self.bench.worker.provider.ensure_set("ensure", spec).await;
        result.expect_err("refused").reason
    }
}

async fn adopt_roll_out_and_release(orchestration: OrchestrationMode) {
    let mut set = LegacySet::new(orchestration).await;
    let (before, inventory) = (set.properties().await, set.bench.inventory());
    assert!(set.refusal(&set.spec).await.contains("oast fleet adopt"));
    let plan = set.plan().await;
    assert_eq!(set.bench.inventory(), inventory);
    set.adopter.apply(&plan).await.expect("adopted");
    assert!(set.plan().await.changes.is_empty());
    set.until(|all| all.len() == 2 && all.iter().all(InstanceObservation::is_serving))
        .await;
    assert_eq!(set.properties().await, before);

    let mut other = set.spec.clone();
    other.tags.insert("team".to_owned(), "other".to_owned());
    assert!(set.refusal(&other).await.contains("another team"));
    assert!(
        set.refusal(&set.bench.spec("web"))
            .await
            .contains("azure.adopt")
    );
    let taken = set
        .adopter
        .plan_adoption(SET, &other, 2)
        .await
        .expect("a plan");
    assert!(taken.blockers[0].contains("release it first"));
    let provider = &set.bench.worker.provider;
    provider
        .delete_set("delete", &set.spec.name)
        .await
        .expect_err("refused");

    let image = set.bench.publish(2, "web", set.bench.baked(2)).await;
    set.spec.drain_timeout *= 2;
    retry(async || provider.ensure_set("ensure", &set.spec).await).await;
    retry(async || provider.drain(&target_of("0", "drain")).await).await;
    set.until(|all| all[0].drained).await;
    let warnings = set
        .adopter
        .plan_release(SET)
        .await
        .expect("a plan")
        .warnings;
    assert!(warnings[1].contains("is drained"), "{warnings:?}");
    retry(async || provider.reimage(&target_of("0", "reimage"), &image).await).await;
    set.until(|all| {
        all[0].image.is_same_version(&image)
            && all[0].drained
            && all[0].health == oast_worker::fleets::provider::ProviderHealth::Healthy
    })
    .await;
    retry(async || provider.undrain(&target_of("0", "undrain")).await).await;
    set.until(|all| all[0].is_serving() && all[1].is_serving() && all[1].image.version.is_empty())
        .await;
    retry(async || provider.delete(&target_of("1", "delete")).await).await;
    set.until(|all| all.len() == 1).await;
    while set.bench.sim.world().operations.running().next().is_some() {
        set.properties().await;
        SystemClock.sleep(Duration::from_millis(50)).await;
    }

    let running = set.properties().await;
    assert_eq!(running.len(), 2);
    let mut model = before[0].clone();
    if orchestration == OrchestrationMode::Uniform {
        model["virtualMachineProfile"]["storageProfile"]["imageReference"] =
            running[1]["storageProfile"]["imageReference"].clone();
    }
    assert_eq!(running[0], model);
    let plan = set.adopter.plan_release(SET).await.expect("a plan");
    set.adopter.apply(&plan).await.expect("released");
    assert_eq!(set.properties().await, running);
    let inventory = set.bench.inventory();
    assert_eq!(
        inventory[&plan.scale_set]["tags"],
        json!({"team": "theirs"})
    );
    for (id, one) in inventory.iter().filter(|(id, _)| id.starts_with(GROUP)) {
        assert!(!one["tags"].to_string().contains("oast-"), "{id}: {one}");
    }
    assert!(set.refusal(&set.spec).await.contains("oast fleet adopt"));
    set.bench.end();
}

#[tokio::test]
async fn a_uniform_set_is_adopted_rolled_out_and_released() {
    adopt_roll_out_and_release(OrchestrationMode::Uniform).await;
}

#[tokio::test]
async fn a_flexible_set_is_adopted_rolled_out_and_released() {
    adopt_roll_out_and_release(OrchestrationMode::Flexible).await;
}

#[tokio::test]
async fn an_adoption_or_release_that_fails_at_any_resource_can_be_repeated() {
    let set = LegacySet::new(OrchestrationMode::Flexible).await;
    let before = set.bench.inventory();
    for path in ["/virtualMachines/a", "/virtualMachines/b", "/Legacy-VMSS"] {
        for adopts in [true, false] {
            let fault =
                json!({"method": "PATCH", "path": path, "times": 1, "answer": {"status": 403}});
            set.bench.sim.world().faults.add(&fault).expect("a rule");
            for succeeds in [false, true] {
                let plan = match adopts {
                    true => set.plan().await,
                    false => set.adopter.plan_release(SET).await.expect("a plan"),
                };
                let result = set.adopter.apply(&plan).await;
                assert_eq!(result.is_ok(), succeeds, "{path}: {result:?}");
                let all = set.bench.inventory();
                let tagged = |tag: &str| {
                    all.values()
                        .filter(|one| one["tags"][tag].is_string())
                        .count()
                };
                assert!(
                    tagged("oast-fleet") == 0 || tagged("oast-instance") == 2,
                    "workers see half a set"
                );
            }
        }
        assert_eq!(set.bench.inventory(), before);
    }
}

#[tokio::test]
async fn a_plan_names_each_setting_that_prevents_the_adoption() {
    let mut set = LegacySet::new(OrchestrationMode::Uniform).await;
    let outdated = set.plan().await;
    let target = sets::get(&set.scope, &set.name).expect("a call").target;
    let change =
        json!({"properties": {"overprovision": true, "upgradePolicy": {"mode": "Automatic"}}});
    set.bench
        .done(ArmCall::new(http::Method::PATCH, target).with_json(&change))
        .await;
    let before = set.bench.inventory();
    set.adopter
        .apply(&outdated)
        .await
        .expect_err("the set has changed");

    let azure = set.spec.azure.as_mut().expect("settings");
    (azure.pool, azure.size) = (None, "Standard_D4s_v5".to_owned());
    let plan = set
        .adopter
        .plan_adoption(SET, &set.spec, 1)
        .await
        .expect("a plan");
    let keys = [
        "count: 1",
        "upgrade_mode",
        "overprovision",
        "azure.pool",
        "azure.size",
    ];
    assert_eq!(plan.blockers.len(), keys.len(), "{plan:?}");
    for (blocker, key) in plan.blockers.iter().zip(keys) {
        assert!(blocker.contains(key), "{blocker}");
    }
    set.adopter.apply(&plan).await.expect_err("blocked");
    assert_eq!(set.bench.inventory(), before);
    for (name, hint) in [
        ("other/web", "azure.adopt_groups"),
        ("web", "RESOURCE_GROUP/NAME"),
    ] {
        let error = set.adopter.plan_release(name).await.expect_err("refused");
        assert!(error.to_string().contains(hint), "{error}");
    }
}

#[tokio::test]
async fn a_set_that_was_switched_to_automatic_upgrades_gets_no_image() {
    let set = LegacySet::new(OrchestrationMode::Uniform).await;
    set.adopter.apply(&set.plan().await).await.expect("adopted");
    let target = sets::get(&set.scope, &set.name).expect("a call").target;
    let change = json!({"properties": {"upgradePolicy": {"mode": "Automatic"}}});
    set.bench
        .done(ArmCall::new(http::Method::PATCH, target).with_json(&change))
        .await;
    let image = set.bench.publish(2, "web", set.bench.baked(2)).await;
    let result = set
        .bench
        .worker
        .provider
        .reimage(&target_of("0", "reimage"), &image)
        .await;
    assert!(result.expect_err("refused").reason.contains("Manual"));
}

#[tokio::test]
async fn an_adoption_keeps_trusted_launch_and_encryption() {
    let keys = format!("{GROUP}/Microsoft.Compute/diskEncryptionSets/k");
    let protected = json!({
        "securityProfile": {"securityType": "TrustedLaunch", "encryptionAtHost": true,
            "uefiSettings": {"secureBootEnabled": false, "vTpmEnabled": true}},
        "storageProfile": {"osDisk": {"managedDisk": {"diskEncryptionSet": {"id": keys}}}},
    });
    let all = [
        "azure.securityType",
        "azure.secureBootEnabled",
        "azure.encryptionAtHost",
        "azure.diskEncryptionSet",
    ];
    // A Uniform set keeps its own model, apart from the image.
    for (mode, expected) in [
        (OrchestrationMode::Uniform, &all[..1]),
        (OrchestrationMode::Flexible, &all[..]),
    ] {
        let mut set = LegacySet::with(mode, &protected).await;
        let blockers = set.plan().await.blockers;
        assert_eq!(blockers.len(), expected.len(), "{blockers:?}");
        for (blocker, key) in blockers.iter().zip(expected) {
            assert!(blocker.contains(key), "{blocker}");
        }

        let options = json!({"securityType": "TrustedLaunch", "secureBootEnabled": false,
            "encryptionAtHost": true, "diskEncryptionSet": keys});
        let azure = set.spec.azure.as_mut().expect("settings");
        azure.options = serde_json::from_value(options).expect("options");
        set.adopter.apply(&set.plan().await).await.expect("adopted");
        set.spec.first = Some(set.bench.publish(2, "web", set.bench.baked(2)).await);
        let refusal = set.refusal(&set.spec).await;
        assert!(refusal.contains("azure.securityType`"), "{refusal}");
    }
}

#[tokio::test]
async fn adopted_instances_keep_their_security_group() {
    let group = format!("{GROUP}/Microsoft.Network/networkSecurityGroups/web");
    // A Uniform set has the group in its model, so its fleet need not name it.
    for (mode, unnamed) in [
        (OrchestrationMode::Uniform, 0),
        (OrchestrationMode::Flexible, 1),
    ] {
        let mut set = LegacySet::secured(mode, &json!({}), Some(&group)).await;
        let without_key = set.spec.clone();
        for (declared, count) in [
            (None, unnamed),
            (Some(format!("{group}2")), 1),
            (Some(group.clone()), 0),
        ] {
            set.spec
                .azure
                .as_mut()
                .expect("settings")
                .options
                .network_security_group = declared;
            let blockers = set.plan().await.blockers;
            assert_eq!(blockers.len(), count, "{blockers:?}");
            assert!(
                blockers
                    .iter()
                    .all(|one| one.contains("azure.networkSecurityGroup"))
            );
        }
        set.adopter.apply(&set.plan().await).await.expect("adopted");

        // Released versions adopted Flexible sets without the key.
        let image = set.bench.publish(2, "web", set.bench.baked(2)).await;
        let provider = &set.bench.worker.provider;
        retry(async || provider.ensure_set("ensure", &without_key).await).await;
        set.until(|all| all.len() == 2 && all.iter().all(InstanceObservation::is_serving))
            .await;
        retry(async || provider.reimage(&target_of("0", "reimage"), &image).await).await;
        set.until(|all| all[0].image.is_same_version(&image) && all[0].is_serving())
            .await;
        let world = set.bench.sim.world();
        let mut all = world.store.all().map(|one| one.body.to_string());
        assert!(all.all(|body| !body.contains("ipConfigurations") || body.contains(&group)));
    }
}

#[tokio::test]
async fn an_adopted_set_keeps_its_user_data_and_is_seen_while_a_command_runs() {
    // `own`, in base64.
    let set = LegacySet::with(OrchestrationMode::Uniform, &json!({"userData": "b3du"})).await;
    set.adopter.apply(&set.plan().await).await.expect("adopted");
    let provider = &set.bench.worker.provider;
    let image = set.bench.publish(2, "web", set.bench.baked(2)).await;
    let command = SetSpec {
        name: "cmd-0a1b".to_owned(),
        ..set.bench.spec("web")
    };
    retry(async || provider.ensure_set("ensure", &command).await).await;
    let change = OperationTarget {
        identity: Some("{}".to_owned()),
        ..target_of("0", "reimage")
    };
    retry(async || provider.reimage(&change, &image).await).await;
    set.until(|all| all[0].image.is_same_version(&image) && all[0].daemon.is_some())
        .await;
    let world = set.bench.sim.world();
    let of_instance = |number: u32| {
        let set = "Microsoft.Compute/virtualMachineScaleSets/Legacy-VMSS";
        let id = format!("{GROUP}/{set}/virtualMachines/{number}");
        world.guests.user_data_of(&id)
    };
    assert_eq!(of_instance(0), Some("own\n# oast-instance: {}\n"));
    assert_eq!(of_instance(1), Some("own"));
}

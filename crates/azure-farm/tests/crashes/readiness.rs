//! What is found before a rollout or an upload, compared with what the simulator then does.

use http::Method;
use oast_azure::ArmCall;
use oast_azure_farm::doctor;
use oast_model::fleet::FleetFinding;
use oast_model::pipeline::{BootIn, BootTest};
use oast_model::resource::OrchestrationMode::{self, Flexible, Uniform};
use oast_model::resource::{self, FleetSpec, Resource};
use oast_worker::fleets::provider::{ErrorKind, FleetProvider as _, SetSpec};
use serde_json::{Value, json};

use crate::bench::{LONG, REGION};
use crate::farm::Stage;
use crate::site::{TestSite, target};
use crate::version;

const SIZE: &str = "Standard_D2s_v5";
const JOIN_GROUP: &str = "Microsoft.Network/networkSecurityGroups/join/action";

fn id(site: &TestSite<'_>, path: &str) -> String {
    format!(
        "{}/providers/Microsoft.Network/{path}",
        site.farm.bench.scope.path()
    )
}

async fn put(site: &TestSite<'_>, path: &str, properties: Value) {
    let mut body = json!({"location": REGION, "sku": {"name": "Standard"}});
    body["properties"] = properties;
    let call = ArmCall::new(
        Method::PUT,
        format!("{}?api-version=2023-09-01", id(site, path)),
    );
    site.farm
        .bench
        .azure
        .run(&call.with_json(&body), LONG)
        .await
        .expect(path);
}

/// Writes a security group from its rules: access, source and port, by priority.
async fn put_group(site: &TestSite<'_>, name: &str, rules: &[(&str, &str, &str)]) -> String {
    let rules = rules
        .iter()
        .zip(100..)
        .map(|((access, source, port), priority)| {
            json!({"name": format!("rule-{priority}"), "properties": {
                "priority": priority, "access": access, "direction": "Inbound", "protocol": "*",
                "sourceAddressPrefix": source, "sourcePortRange": "*",
                "destinationAddressPrefix": "*", "destinationPortRange": port,
            }})
        });
    let path = format!("networkSecurityGroups/{name}");
    put(
        site,
        &path,
        json!({"securityRules": rules.collect::<Value>()}),
    )
    .await;
    id(site, &path)
}

/// Writes a public load balancer that forwards port 80 to `port`.
async fn put_balancer(site: &TestSite<'_>, port: u16) {
    put(site, "publicIPAddresses/web", json!({})).await;
    let part = |path: &str| json!({"id": id(site, &format!("loadBalancers/web/{path}"))});
    let balancer = json!({
        "frontendIPConfigurations": [{"name": "public", "properties": {
            "publicIPAddress": {"id": id(site, "publicIPAddresses/web")},
        }}],
        "backendAddressPools": [{"name": "all"}],
        "probes": [{"name": "http", "properties": {"protocol": "Http", "port": port}}],
        "loadBalancingRules": [{"name": "http", "properties": {
            "protocol": "Tcp", "frontendPort": 80, "backendPort": port, "probe": part("probes/http"),
            "frontendIPConfiguration": part("frontendIPConfigurations/public"),
            "backendAddressPool": part("backendAddressPools/all"),
        }}],
    });
    put(site, "loadBalancers/web", balancer).await;
}

/// A set behind a public load balancer that forwards port 80 to 8080.
async fn public_set(site: &TestSite<'_>, mode: OrchestrationMode, options: &Value) -> SetSpec {
    put_balancer(site, 8080).await;
    let mut set = site.set(mode, SIZE, options);
    set.azure.as_mut().expect("on Azure").pool =
        Some(id(site, "loadBalancers/web/backendAddressPools/all"));
    set
}

/// The findings of a fleet with one such instance.
async fn examine(site: &TestSite<'_>, set: &SetSpec) -> Vec<FleetFinding> {
    examine_with(site, set, "").await
}

/// `keys` are further keys of the fleet, each followed by a comma.
async fn examine_with(site: &TestSite<'_>, set: &SetSpec, keys: &str) -> Vec<FleetFinding> {
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: shop, spec: {{ team: shop, provider: azure,
          azure: {{ size: {SIZE}, subnet: {} }}, sets: [{{ name: web, region: {REGION}, count: 1 }}],
          listen: '203.0.113.1:80', serve: {{ port: 8080 }}, health: {{ http: {{ port: 8080 }} }},
          {keys} channel: {{ image: web, channel: stable }} }} }}",
        site.subnet
    );
    let parsed = resource::parse_resources("fleet.yaml", &text).into_result();
    let Resource::Fleet(fleet) = parsed.expect("valid").remove(0) else {
        panic!("not a fleet")
    };
    let fleet = FleetSpec {
        azure: set.azure.clone().map(Box::new),
        ..fleet
    };
    site.wait(60).await;
    site.worker
        .fleets
        .examine(&fleet)
        .await
        .expect("examined")
        .findings
}

#[track_caller]
fn assert_blocked(findings: &[FleetFinding], parts: &[&str]) {
    let [finding] = findings else {
        panic!("{findings:?}")
    };
    assert!(finding.blocks, "{finding}");
    for part in parts {
        assert!(finding.to_string().contains(part), "{part}: {finding}");
    }
}

fn request(site: &TestSite<'_>) -> Value {
    site.farm
        .bench
        .tell("request", &json!({"address": "203.0.113.1", "port": 80}))
}

/// Limits the worker to the template's role without one action, and Reader on the subscription.
fn assign_role_without(site: &TestSite<'_>, action: &str) {
    let bench = &site.farm.bench;
    let role = json!({"scope": bench.scope.path(), "actions": doctor::role_actions(), "notActions": [action]});
    bench.tell("roles", &role);
    let subscription = format!("/subscriptions/{}", bench.scope.subscription);
    bench.tell(
        "roles",
        &json!({"scope": subscription, "actions": doctor::OF_SUBSCRIPTION}),
    );
}

#[tokio::test]
async fn a_public_fleet_is_reported_until_its_instances_have_a_security_group() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let group = put_group(&site, "web", &[("Allow", "Internet", "8080")]).await;
        let mut set = public_set(&site, mode, &json!({})).await;
        assign_role_without(&site, "none");
        let expected = [
            "port 80 of load balancer web",
            "`azure.networkSecurityGroup`",
            "port 8080",
        ];
        assert_blocked(&examine(&site, &set).await, &expected);
        // Repairs and rollbacks do not depend on the findings.
        site.deploy(&site.worker, &set, &version(1), "first").await;
        assert_eq!(request(&site)["reached"], false);

        set.azure
            .as_mut()
            .expect("on Azure")
            .options
            .network_security_group = Some(group);
        assert_eq!(examine(&site, &set).await, []);
        site.deploy(&site.worker, &set, &version(2), "second").await;
        site.wait(600).await;
        let answer = request(&site);
        assert!(answer["image"].to_string().contains("0.0.2"), "{answer}");
    }
}

#[tokio::test]
async fn a_finding_blocks_exactly_when_no_request_arrives() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let (inner, outer) = (
        put_group(&site, "inner", &[]).await,
        put_group(&site, "outer", &[]).await,
    );
    let subnet = json!({"addressPrefix": "127.32.0.0/16", "networkSecurityGroup": {"id": outer}});
    put(&site, "virtualNetworks/net/subnets/default", subnet).await;
    let set = public_set(&site, Flexible, &json!({"networkSecurityGroup": inner})).await;
    site.deploy(&site.worker, &set, &version(1), "first").await;
    let (open, shut) = (("Allow", "Internet", "8080"), ("Deny", "*", "*"));
    let (probes, workers) = (
        ("Allow", "AzureLoadBalancer", "*"),
        ("Allow", "10.0.0.0/8", "*"),
    );
    for (outer, inner, expected) in [
        (vec![open], vec![open], None),
        (
            vec![],
            vec![open],
            Some("outer denies Tcp port 8080 from Internet"),
        ),
        (
            vec![open],
            vec![("Allow", "*", "80")],
            Some("inner denies Tcp port 8080 from Internet"),
        ),
        (vec![workers, shut, open], vec![open], Some("rule-101")),
        (
            vec![open, workers, shut],
            vec![open],
            Some("from AzureLoadBalancer"),
        ),
        (vec![open, probes, workers, shut], vec![open], None),
    ] {
        put_group(&site, "outer", &outer).await;
        put_group(&site, "inner", &inner).await;
        let findings = examine(&site, &set).await;
        assert_eq!(
            request(&site)["reached"],
            expected.is_none(),
            "{outer:?} {inner:?}"
        );
        match expected {
            Some(part) => assert_blocked(&findings, &[part]),
            None => assert_eq!(findings, []),
        }
    }
}

#[tokio::test]
async fn a_closed_load_balancer_is_a_warning_if_a_gateway_serves_the_fleet() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    put(
        &site,
        "applicationGateways/web",
        json!({"backendAddressPools": [{"name": "all"}]}),
    )
    .await;
    let pool = id(&site, "applicationGateways/web/backendAddressPools/all");
    let set = public_set(
        &site,
        Flexible,
        &json!({"applicationGatewayBackendAddressPools": [pool]}),
    )
    .await;
    let findings = examine(&site, &set).await;
    assert!(
        matches!(&findings[..], [one] if !one.blocks && one.problem.starts_with("port 80")),
        "{findings:?}"
    );
}

#[tokio::test]
async fn a_resource_that_does_not_exist_is_reported_with_its_key() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let plain = site.set(Flexible, SIZE, &json!({}));
    site.pool("web").await;
    for (key, path) in [
        ("subnet", "virtualNetworks/net/subnets/typo"),
        ("networkSecurityGroup", "networkSecurityGroups/typo"),
        ("pool", "loadBalancers/web/backendAddressPools/typo"),
    ] {
        let mut azure = json!(plain.azure);
        match key {
            "networkSecurityGroup" => azure["options"][key] = json!(id(&site, path)),
            _ => azure[key] = json!(id(&site, path)),
        }
        let set = SetSpec {
            azure: serde_json::from_value(azure).expect("settings"),
            ..plain.clone()
        };
        let expected = format!("{path} does not exist: correct `azure.{key}`");
        assert_blocked(&examine(&site, &set).await, &[&expected]);
    }
}

#[tokio::test]
async fn an_identity_or_a_log_rule_is_reported_until_it_exists() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let bench = &site.farm.bench;
    let providers = format!("{}/providers", bench.scope.path());
    let identity = format!("{providers}/Microsoft.ManagedIdentity/userAssignedIdentities/web");
    let rule = format!("{providers}/Microsoft.Insights/dataCollectionRules/web");
    let mut set = site.set(Flexible, SIZE, &json!({"logs": {"rule": rule}}));
    set.azure.as_mut().expect("on Azure").identity = Some(identity.clone());
    let body = json!({"location": REGION, "properties": {"destinations": {}, "dataFlows": []}});
    for (id, key, version) in [
        (identity, "azure.identity", "2023-01-31"),
        (rule.clone(), "azure.logs.rule", "2023-03-11"),
    ] {
        let expected = format!("{id} does not exist: correct `{key}`");
        assert_blocked(&examine(&site, &set).await[..1], &[&expected]);
        let put = ArmCall::new(Method::PUT, format!("{id}?api-version={version}"));
        bench
            .azure
            .run(&put.with_json(&body), LONG)
            .await
            .expect(key);
    }
    assert_eq!(examine(&site, &set).await, []);

    let mut direct = body;
    direct["kind"] = json!("Direct");
    let put = ArmCall::new(Method::PUT, format!("{rule}?api-version=2023-03-11"));
    let written = bench.azure.run(&put.with_json(&direct), LONG).await;
    written.expect("a rule");
    assert_blocked(&examine(&site, &set).await, &["not for agents"]);
}

#[tokio::test]
async fn a_load_balancer_that_forwards_to_another_port_is_reported() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let group = put_group(&site, "web", &[("Allow", "Internet", "*")]).await;
    let set = public_set(&site, Flexible, &json!({"networkSecurityGroup": group})).await;
    put_balancer(&site, 3000).await;
    let findings = examine(&site, &set).await;
    let expected = "sends traffic to port 3000, but the fleet serves port 8080";
    assert!(
        matches!(&findings[..], [one] if !one.blocks && one.problem.ends_with(expected)),
        "{findings:?}"
    );
}

#[tokio::test]
async fn a_new_port_is_refused_until_the_load_balancer_has_it() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let group = put_group(&site, "web", &[("Allow", "Internet", "*")]).await;
    let mut set = public_set(&site, Flexible, &json!({"networkSecurityGroup": group})).await;
    set.service_port = 3000;
    put_balancer(&site, 3000).await;
    site.deploy(&site.worker, &set, &version(1), "first").await;
    assert_blocked(
        &examine(&site, &set).await[..1],
        &["still uses port 3000", "answers in both ways"],
    );
    put_balancer(&site, 8080).await;
    assert_eq!(examine(&site, &set).await, []);
}

#[tokio::test]
async fn a_missing_join_action_is_reported_before_azure_rejects_the_instance() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let group = put_group(&site, "web", &[]).await;
    let mut set = site.set(Flexible, SIZE, &json!({"networkSecurityGroup": group}));
    set.first = Some(version(1));
    assign_role_without(&site, JOIN_GROUP);
    assert_blocked(
        &examine(&site, &set).await,
        &[JOIN_GROUP, &group, "`azure.networkSecurityGroup`"],
    );
    let fleets = &site.worker.fleets;
    site.retry(async || fleets.ensure_set("ensure", &set).await)
        .await;
    let error = fleets
        .create(&target("create", None), &version(1))
        .await
        .expect_err("rejected");
    assert_eq!(error.kind, ErrorKind::Denied);
    assert!(error.reason.contains(JOIN_GROUP), "{error}");

    // A role on the resource alone is enough.
    site.farm
        .bench
        .tell("roles", &json!({"scope": group, "actions": [JOIN_GROUP]}));
    assert_eq!(examine(&site, &set).await, []);
    site.deploy(&site.worker, &set, &version(1), "first").await;
}

#[tokio::test]
async fn what_a_worker_may_not_read_gives_warnings_only() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let set = public_set(&site, Flexible, &json!({})).await;
    let released: Vec<&str> = doctor::ACTIONS
        .iter()
        .copied()
        .chain(doctor::OF_POOLS)
        .collect();
    let bench = &site.farm.bench;
    bench.tell(
        "roles",
        &json!({"scope": bench.scope.path(), "actions": released}),
    );
    let findings = examine(&site, &set).await;
    let [subnet, quota] = &findings[..] else {
        panic!("{findings:?}")
    };
    assert!(
        !subnet.blocks && subnet.problem.contains("subnets/default was not checked"),
        "{subnet}"
    );
    assert!(!quota.blocks && quota.fix.contains("Reader"), "{quota}");
    site.deploy(&site.worker, &set, &version(1), "first").await;
}

#[tokio::test]
async fn an_exhausted_family_quota_blocks_a_new_fleet_but_not_the_fleet_that_uses_it() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let set = site.set(Flexible, SIZE, &json!({}));
    let limit = |limit: u64| {
        let quota = json!({"region": REGION, "name": "standardDSv5Family", "limit": limit});
        site.farm.bench.tell("quota", &quota);
    };
    limit(0);
    assert_blocked(
        &examine(&site, &set).await,
        &["standardDSv5Family", "`azure.size`"],
    );
    limit(2);
    site.deploy(&site.worker, &set, &version(1), "first").await;
    assert_eq!(examine(&site, &set).await, []);
}

#[tokio::test]
async fn nothing_is_uploaded_without_the_role_or_the_quota_for_a_boot_test() {
    let stage = Stage::new();
    let mut site = TestSite::new(&stage, json!({"sizes": [SIZE]})).await;
    let before = site.farm.bench.resources();
    site.boot_tests.push(BootTest {
        place: BootIn::Azure,
        secure_boot: false,
        timeout: "10m".parse().expect("a duration"),
        checks: Vec::new(),
        allow_failed_units: Vec::new(),
        setup: Default::default(),
    });
    let quota = json!({"region": REGION, "name": "standardDSv5Family", "limit": 1});
    site.farm.bench.tell("quota", &quota);
    let refused = format!("{:?}", site.publish(1, &stage.image, &json!({})).await);
    assert!(
        refused.contains("standardDSv5Family") && refused.contains("`sizes`"),
        "{refused}"
    );

    site.boot_tests.clear();
    let action = "Microsoft.Compute/galleries/images/versions/write";
    assign_role_without(&site, action);
    site.wait(60).await;
    let refused = format!("{:?}", site.publish(2, &stage.image, &json!({})).await);
    assert!(
        refused.contains(action) && refused.contains("`azure.gallery`"),
        "{refused}"
    );
    assert_eq!(site.farm.bench.resources(), before);
    assert_eq!(site.farm.bench.look("calls")["bytesUploaded"], 0);
}

#[tokio::test]
async fn a_closed_daemon_port_and_a_full_quota_matter_only_to_fleets_that_need_them() {
    const HOOKS: &str = "hooks: { before: [migrate] },";
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let mut rules = vec![("Allow", "VirtualNetwork", "8080"), ("Deny", "*", "*")];
    let group = put_group(&site, "closed", &rules).await;
    let set = site.set(Flexible, SIZE, &json!({"networkSecurityGroup": group}));
    assert_eq!(examine(&site, &set).await, []);
    let findings = examine_with(&site, &set, HOOKS).await;
    assert_blocked(&findings, &["guest daemon", "rule-101", "port 917"]);
    // A Windows fleet has settings without the daemon.
    let findings = examine_with(&site, &set, "settings: { env: { A: b } },").await;
    assert!(
        matches!(&findings[..], [one] if !one.blocks),
        "{findings:?}"
    );

    rules.insert(0, ("Allow", "10.20.1.0/24", "917-918"));
    put_group(&site, "closed", &rules).await;
    assert_eq!(examine_with(&site, &set, HOOKS).await, []);
    let quota = json!({"region": REGION, "name": "cores", "limit": 2});
    site.farm.bench.tell("quota", &quota);
    assert_eq!(examine(&site, &set).await, []);
    let findings = examine_with(&site, &set, HOOKS).await;
    let is_warning = |one: &FleetFinding| !one.blocks && one.problem.contains("hook or job");
    assert!(
        matches!(&findings[..], [one] if is_warning(one)),
        "{findings:?}"
    );
}

//! Deploys the template to the simulator: new, again, over the released one and into other networks.

use oast_azure_sim::services::identity::Principal;
use oast_azure_sim::time::Pace;
use oast_azure_sim::wire::http::Method;
use oast_azure_sim::world::{Settings, World};
use oast_guest_protocol::{DAEMON_PORT, HEALTH_PORT};
use serde_json::{Value, json};

use super::template::template;

const GROUPS: &str = "/subscriptions/s/resourceGroups";
const NETWORK: &str = "acme/providers/Microsoft.Network/virtualNetworks/acme-net";
const FIREWALLS: &str = "acme/providers/Microsoft.Network/networkSecurityGroups";
const RUN_COMMAND: &str = "Microsoft.Compute/virtualMachines/runCommands/write";
const JOIN_SUBNET: &str = "Microsoft.Network/virtualNetworks/subnets/join/action";
const ASSIGN: &str = "Microsoft.ManagedIdentity/userAssignedIdentities/assign/action";

pub(super) fn released_template() -> Value {
    let text = include_str!("../../../../tests/testdata/azure/template-4a00c18.json");
    // Azure takes these two lines for expressions, so a deployment had to escape them.
    let text = text.replace("\"[tls]\"", "\"[[tls]\"");
    let text = text.replace("\"[azure]\"", "\"[[azure]\"");
    serde_json::from_str(&text).expect("JSON")
}

/// A subscription with the empty groups `acme`, `apps` and `shared`. Paths start with a group.
pub(super) struct Subscription {
    world: World,
}

impl Subscription {
    pub(super) fn new() -> Subscription {
        let mut world = World::new(Settings {
            pace: Pace::Stepped,
            anonymous: true,
            ..Settings::default()
        });
        for name in ["acme", "apps", "shared"] {
            let path = format!("{GROUPS}/{name}?api-version=2021-04-01");
            let body = json!({"location": "westeurope"});
            world.ask(Method::Put, &path, &body).expect("a group");
        }
        Subscription { world }
    }

    /// Deploys a farm with one worker to `acme`, and returns the outputs.
    pub(super) fn deploy(&mut self, template: &Value, more: &Value) -> Result<Value, String> {
        let common = json!({
            "farm": "acme", "package": "https://packages.invalid/oast.deb",
            "packageSha256": "0".repeat(64), "sshKey": "ssh-ed25519 AAAA",
            "memberCertificates": {"members": ["b25l", "dHdv", "dGhyZWU="]},
            "workerTokens": {"tokens": ["join-token"]}, "authorityPin": "sha256:00",
        });
        let mut parameters = json!({});
        for values in [&common, more] {
            for (name, value) in values.as_object().expect("parameters") {
                parameters[name] = json!({"value": value});
            }
        }
        let group = format!("{GROUPS}/acme");
        let body = json!({"group": group, "template": template, "parameters": parameters});
        let done = self.world.ask(Method::Post, "/__sim/deployments", &body)?;
        Ok(done["properties"]["outputs"].clone())
    }

    pub(super) fn script(&self, machine: &str) -> String {
        let script = self.world.deployments.script(machine);
        script.expect("a script").to_owned()
    }

    fn get(&mut self, path: &str) -> Value {
        let path = format!("{GROUPS}/{path}?api-version=2023-09-01");
        let found = self.world.ask(Method::Get, &path, &Value::Null);
        found.expect("a network resource")
    }

    fn put(&mut self, path: &str, properties: Value) {
        let path = format!("{GROUPS}/{path}?api-version=2023-09-01");
        let body = json!({"location": "westeurope", "properties": properties});
        self.world.ask(Method::Put, &path, &body).expect("a write");
        let wait = json!({"stepMs": 600_000});
        let waited = self.world.ask(Method::Post, "/__sim/clock", &wait);
        waited.expect("a step");
    }

    fn ids(&self) -> Vec<String> {
        self.world.store.all().map(|one| one.id.clone()).collect()
    }

    /// The recorded resources of a type.
    pub(super) fn records(&mut self, kind: &str) -> Vec<Value> {
        let records = self
            .world
            .ask(Method::Get, "/__sim/deployments", &Value::Null);
        let records = records.expect("records");
        let records = records["value"].as_array().expect("a list").iter();
        records.filter(|one| one["type"] == kind).cloned().collect()
    }

    fn worker_may(&mut self, action: &str, path: &str) -> bool {
        self.may("acme-worker", action, &format!("{GROUPS}/{path}"))
    }

    pub(super) fn may(&mut self, identity: &str, action: &str, scope: &str) -> bool {
        let records = self.records("Microsoft.ManagedIdentity/userAssignedIdentities");
        let identity = records.iter().find(|one| one["name"] == identity);
        let id = identity.expect("an identity")["properties"]["principalId"].as_str();
        let principal = Principal {
            client_id: String::new(),
            object_id: id.expect("a principal").to_owned(),
            secret: None,
        };
        let verdict = self.world.identity.authorize(&principal, action, scope);
        verdict.is_ok()
    }

    /// What an operator adds by hand: a subnet, a rule, and their own group on the fleets' subnet.
    fn customize_network(&mut self) {
        let gateway = json!({"addressPrefix": "10.20.255.0/27"});
        self.put(&format!("{NETWORK}/subnets/GatewaySubnet"), gateway);
        let rule = json!({
            "priority": 200, "direction": "Inbound", "access": "Allow", "protocol": "Tcp",
            "sourceAddressPrefix": "192.0.2.0/24", "sourcePortRange": "*",
            "destinationAddressPrefix": "*", "destinationPortRange": "22",
        });
        self.put(&format!("{FIREWALLS}/acme-members/securityRules/ssh"), rule);
        self.put(&format!("{FIREWALLS}/mine"), json!({}));
        let mine = json!({"id": format!("{GROUPS}/{FIREWALLS}/mine")});
        let fleets = json!({"addressPrefix": "10.20.16.0/20", "networkSecurityGroup": mine});
        self.put(&format!("{NETWORK}/subnets/fleets"), fleets);
    }

    fn keeps_custom_network(&mut self) -> bool {
        let network = self.get(NETWORK).to_string();
        let members = self.get(&format!("{FIREWALLS}/acme-members")).to_string();
        network.contains("GatewaySubnet")
            && network.contains("networkSecurityGroups/mine")
            && members.contains("192.0.2.0/24")
    }
}

#[test]
fn workers_manage_the_fleets_and_cannot_reach_the_members() {
    let mut azure = Subscription::new();
    let given = json!({"fleetGroup": "apps", "adoptGroups": ["shared"], "store": "account"});
    let outputs = azure.deploy(&template(), &given).expect("a farm");
    assert_eq!(outputs["warnings"]["value"], json!([]));
    let gallery = format!("{GROUPS}/apps/providers/Microsoft.Compute/galleries/acme");
    assert!(azure.ids().contains(&gallery));

    let machine = "providers/Microsoft.Compute/virtualMachines";
    let identity = "acme/providers/Microsoft.ManagedIdentity/userAssignedIdentities";
    let export = "Microsoft.Compute/disks/beginGetAccess/action";
    for (action, path, expected) in [
        (RUN_COMMAND, format!("apps/{machine}/bake"), true),
        (RUN_COMMAND, format!("shared/{machine}/adopted"), true),
        (RUN_COMMAND, format!("acme/{machine}/acme-member-1"), false),
        (export, "acme".to_owned(), false),
        (JOIN_SUBNET, format!("{NETWORK}/subnets/fleets"), true),
        (JOIN_SUBNET, format!("{NETWORK}/subnets/members"), false),
        (ASSIGN, format!("{identity}/acme-fleet"), true),
        (ASSIGN, format!("{identity}/acme-member"), false),
    ] {
        let may = azure.worker_may(action, &path);
        assert_eq!(may, expected, "{action} on {path}");
    }
}

#[test]
fn a_second_deployment_keeps_the_operators_network_and_applies_changed_parameters() {
    let mut azure = Subscription::new();
    let first = json!({"fleetGroup": "apps"});
    azure.deploy(&template(), &first).expect("a farm");
    let fleets = azure.get(&format!("{NETWORK}/subnets/fleets"));
    let attached = &fleets["properties"]["networkSecurityGroup"]["id"];
    assert_eq!(*attached, format!("{GROUPS}/{FIREWALLS}/acme-fleets"));
    azure.customize_network();
    let before = azure.ids();

    let second = json!({
        "fleetGroup": "apps", "peopleFrom": "172.16.8.0/24", "publicPorts": "443, 8000-8010",
        "tags": {"owner": "web"},
    });
    azure.deploy(&template(), &second).expect("an update");
    assert_eq!(azure.ids(), before);
    assert!(azure.keeps_custom_network());
    assert_eq!(azure.get(NETWORK)["tags"], second["tags"]);
    let people = azure.get(&format!("{FIREWALLS}/acme-members/securityRules/people"));
    assert_eq!(people["properties"]["sourceAddressPrefix"], "172.16.8.0/24");
    let daemon = azure.get(&format!(
        "{FIREWALLS}/acme-fleets/securityRules/guest-daemon"
    ));
    let ports = format!("{DAEMON_PORT}-{HEALTH_PORT}");
    assert_eq!(daemon["properties"]["destinationPortRange"], ports);
    let public = azure.get(&format!("{FIREWALLS}/acme-fleets/securityRules/public"));
    let ports = &public["properties"]["destinationPortRanges"];
    assert_eq!(*ports, json!(["443", "8000-8010"]));
}

#[test]
fn a_farm_of_the_released_template_keeps_its_resources_outputs_and_rights() {
    let mut azure = Subscription::new();
    let none = json!({});
    let old = azure.deploy(&released_template(), &none).expect("a farm");
    azure.customize_network();
    let before = azure.ids();

    let new = azure.deploy(&template(), &none).expect("an upgrade");
    for (name, output) in old.as_object().expect("outputs") {
        assert_eq!(new[name], *output, "{name}");
    }
    assert!(new["warnings"].to_string().contains("fleetGroup"));
    let (after, is_compute) = (azure.ids(), |id: &String| id.contains("Microsoft.Compute"));
    assert!(before.iter().all(|id| after.contains(id)));
    assert!(
        after
            .iter()
            .all(|id| before.contains(id) || !is_compute(id))
    );
    assert!(azure.keeps_custom_network());
    assert!(azure.worker_may(RUN_COMMAND, "acme"));

    // The simulator does notice the loss.
    azure.deploy(&released_template(), &none).expect("a farm");
    assert!(!azure.keeps_custom_network());
}

fn subnet(name: &str) -> String {
    format!("{GROUPS}/shared/providers/Microsoft.Network/virtualNetworks/hub/subnets/{name}")
}

#[test]
fn a_farm_uses_existing_subnets_in_a_region_without_zones() {
    let mut azure = Subscription::new();
    let hub = "shared/providers/Microsoft.Network/virtualNetworks/hub";
    let space = json!({"addressSpace": {"addressPrefixes": ["10.1.0.0/16"]}});
    azure.put(hub, space);
    for (index, name) in ["a", "b", "c"].into_iter().enumerate() {
        let prefix = json!({"addressPrefix": format!("10.1.{index}.0/24")});
        azure.put(&format!("{hub}/subnets/{name}"), prefix);
    }
    let before = azure.get(hub);
    let given = json!({
        "fleetGroup": "apps", "zones": [],
        "memberSubnet": subnet("a"), "workerSubnet": subnet("b"), "fleetSubnet": subnet("c"),
        "memberAddresses": ["10.1.0.4", "10.1.0.5", "10.1.0.60"],
    });
    let outputs = azure.deploy(&template(), &given).expect("a farm");
    assert_eq!(outputs["members"]["value"][2], "10.1.0.60:7443");
    assert_eq!(outputs["fleetSubnet"]["value"], subnet("c"));
    assert_eq!(azure.get(hub)["etag"], before["etag"]);
    let is_own = |id: &String| id.contains("acme-net") || id.contains("acme-nat");
    assert!(!azure.ids().iter().any(is_own));
    assert!(azure.worker_may(JOIN_SUBNET, &format!("{hub}/subnets/c")));
    assert!(!azure.worker_may(JOIN_SUBNET, &format!("{hub}/subnets/a")));
    for machine in ["acme-member-3", "acme-worker-1"] {
        let script = azure.script(machine);
        assert!(script.contains("10.1.0.60") && !script.contains("10.20."));
    }
}

#[test]
fn unsafe_or_incomplete_parameters_fail_before_anything_is_created() {
    let (a, b) = (subnet("a"), subnet("b"));
    for (given, expected) in [
        (
            json!({"memberSubnet": a, "fleetSubnet": b}),
            "set workerSubnet too",
        ),
        (
            json!({"memberSubnet": a, "workerSubnet": b, "fleetSubnet": a.to_uppercase()}),
            "fleetSubnet is the subnet of the members",
        ),
        (json!({"store": "blob"}), "allowedValues"),
        (
            json!({"fleetGroup": "apps", "adoptGroups": ["shared", "ACME"]}),
            "adoptGroups names the group of the members",
        ),
    ] {
        let mut azure = Subscription::new();
        let before = azure.ids();
        let why = azure.deploy(&template(), &given).expect_err(expected);
        assert!(why.contains(expected), "{why}");
        assert_eq!(azure.ids(), before);
    }
}

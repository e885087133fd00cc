use serde_json::json;

use super::*;
use crate::codec;
use crate::document::CheckedDocument;
use crate::pipeline::{self, Pipeline};
use crate::resource::{self, Resource};

const REFERENCE: &str = include_str!("../../../../docs/reference/azure-settings.md");

fn expand(text: &str) -> String {
    let group = "/subscriptions/s/resourceGroups/g/providers/Microsoft";
    text.replace(
        "BALANCER",
        &format!("{group}.Network/loadBalancers/a/backendAddressPools/b"),
    )
    .replace(
        "GATEWAY",
        &format!("{group}.Network/applicationGateways/a/backendAddressPools/b"),
    )
    .replace("GROUP", &format!("{group}.Network/networkSecurityGroups/a"))
    .replace("KEYS", &format!("{group}.Compute/diskEncryptionSets/a"))
}

fn fleet(options: &str) -> CheckedDocument<Vec<Resource>> {
    let text = format!(
        "{{ apiVersion: oast/v1, kind: Fleet, name: web, spec: {{ team: shop, provider: azure,
          azure: {{ size: Standard_D2s_v5, subnet: /subscriptions/s/subnets/a, {options} }},
          sets: [{{ name: eu, region: westeurope, count: 600 }}], listen: '10.0.0.1:80',
          serve: {{ port: 80 }}, health: {{ http: {{ port: 80 }} }},
          channel: {{ image: web, channel: stable }} }} }}"
    );
    resource::parse_resources("fleet.yaml", &expand(&text))
}

fn pipeline(bake: &str, publish: &str) -> CheckedDocument<Pipeline> {
    let text = format!(
        "{{ apiVersion: oast/v1, name: web, team: shop,
          bake: {{ from: debian-12, disk: {{ boot: unified }}, azure: {{ {bake} }} }},
          publish: {{ image: web, channel: stable, regions: [eastus], azure: {{ {publish} }} }} }}"
    );
    pipeline::parse_pipeline("oast.yaml", &expand(&text))
}

fn assert_reported<T>(checked: CheckedDocument<T>, expected: &str) {
    let problems = format!("{:?}", checked.problems);
    assert!(checked.value.is_none(), "{expected}");
    assert!(problems.contains(expected), "{expected}: {problems}");
}

#[test]
fn fleet_options_survive_printing_and_storing() {
    let read = fleet(
        "tags: { cost: 007 }, securityType: TrustedLaunch, secureBootEnabled: false, adopt: true,
         osDisk: { diskSizeGB: 64, placement: CacheDisk }, encryptionAtHost: true, userData: a,
         diskEncryptionSet: KEYS, bootDiagnostics: true, drainByAdminState: true,
         loadBalancerBackendAddressPools: [BALANCER], networkSecurityGroup: GROUP,
         applicationGatewayBackendAddressPools: [GATEWAY],
         dataDisks: [{ lun: 0, diskSizeGB: 8, deleteOption: Detach, caching: None }],
         extensions: [{ name: a, publisher: p, type: t, typeHandlerVersion: 1.10,
           settings: { all: [1, '1', 1.5, 1.10, true, null, { a: b }] } }]",
    );
    let read = read.into_result().expect("valid");
    let extension = &resource::file::to_value(&read[0])["spec"]["azure"]["extensions"][0];
    assert_eq!(extension["typeHandlerVersion"], "1.10");
    assert_eq!(
        extension["settings"]["all"],
        json!([1, "1", 1.5, "1.10", true, null, {"a": "b"}])
    );
    let stored: Resource = codec::decode(&codec::encode(&read[0])).expect("readable");
    let printed = resource::file::to_yaml(&stored);
    assert_eq!(
        resource::parse_resources("", &printed).into_result(),
        Ok(read)
    );
}

#[test]
fn logs_need_an_identity_a_set_of_the_farm_and_no_second_agent() {
    let group = "/subscriptions/s/resourceGroups/g/providers/Microsoft";
    let logs = format!("logs: {{ rule: {group}.Insights/dataCollectionRules/r }}");
    let both = format!("{logs}, identity: {group}.ManagedIdentity/userAssignedIdentities/i");
    for more in ["adopt: true", "orchestration: uniform"] {
        let read = fleet(&format!("{both}, {more}"));
        let read = read.into_result().expect("valid");
        let stored: Resource = codec::decode(&codec::encode(&read[0])).expect("readable");
        let printed = resource::file::to_yaml(&stored);
        assert!(printed.contains("dataCollectionRules/r"), "{printed}");
        assert_eq!(
            resource::parse_resources("", &printed).into_result(),
            Ok(read)
        );
    }
    assert_reported(fleet(&logs), "azure.identity");
    assert_reported(fleet("logs: { rule: dcr-0123 }"), "dataCollectionRules");
    let agent = "{ name: a, publisher: p, type: azuremonitorlinuxagent, typeHandlerVersion: 1.0 }";
    for (more, expected) in [
        ("adopt: true, orchestration: uniform", "adopted Uniform set"),
        (&format!("extensions: [{agent}]"), "remove it from"),
        ("osDisk: { diskSizeGB: 3 }", "at least 4 GiB"),
    ] {
        assert_reported(fleet(&format!("{both}, {more}")), expected);
    }
}

#[test]
fn pipeline_options_survive_printing_and_storing_and_need_version_3() {
    assert_eq!(pipeline("", "").into_result().expect("valid").since(), 1);
    for (bake, publish) in [
        (
            "tags: { a: b }, plan: { publisher: p, product: o, name: n }",
            "",
        ),
        ("", "replicaCount: 2, diskEncryptionSets: { eastus: KEYS }"),
    ] {
        let read = pipeline(bake, publish).into_result().expect("valid");
        assert_eq!(read.since(), 3);
        let stored: Pipeline = codec::decode(&codec::encode(&read)).expect("readable");
        let printed = pipeline::file::to_yaml(&stored);
        assert_eq!(
            pipeline::parse_pipeline("", &printed).into_result(),
            Ok(read)
        );
    }
}

#[test]
fn user_data_has_at_most_48_kib_counted_in_bytes() {
    let longest = "x".repeat(48 << 10);
    let option = |text: &str| format!("userData: {text}");
    assert!(fleet(&option(&longest)).into_result().is_ok());
    assert!(pipeline(&option(&longest), "").into_result().is_ok());
    for text in [format!("{longest}x"), "é".repeat((24 << 10) + 1)] {
        assert_reported(fleet(&option(&text)), "at most 48 KiB");
        assert_reported(pipeline(&option(&text), ""), "at most 48 KiB");
    }
}

#[test]
fn a_fleet_is_flexible_and_has_neither_zones_nor_spot_vms_by_default() {
    let read = fleet("tags: {}").into_result().expect("valid");
    let Resource::Fleet(spec) = &read[0] else {
        panic!("no fleet")
    };
    let azure = spec.azure.as_ref().expect("on Azure");
    assert_eq!(azure.orchestration, resource::OrchestrationMode::Flexible);
    assert!(azure.zones.is_empty() && !azure.spot && !azure.adopt);
    assert!(is_unset(&azure.options));
}

#[test]
fn validation_names_the_key_that_azure_would_reject() {
    let disk = "{ lun: 0, diskSizeGB: 8, deleteOption: Detach }";
    let tags: Vec<String> = (0..31).map(|number| format!("t{number}: a")).collect();
    for (options, expected) in [
        (
            "pool: GATEWAY",
            "azure.applicationGatewayBackendAddressPools",
        ),
        (
            "loadBalancerBackendAddressPools: [GATEWAY]",
            "/loadBalancers/",
        ),
        (
            "applicationGatewayBackendAddressPools: [BALANCER]",
            "/applicationGateways/",
        ),
        (
            "pool: BALANCER, loadBalancerBackendAddressPools: [BALANCER]",
            "twice",
        ),
        ("networkSecurityGroup: web", "/networkSecurityGroups/"),
        ("networkSecurityGroup: BALANCER", "/networkSecurityGroups/"),
        ("tags: { a/b: c }", "a tag name"),
        ("tags: { Oast-run: c }", "reserved"),
        ("tags: { a: b, A: b }", "ignores case"),
        (&format!("tags: {{ a: {} }}", "x".repeat(257)), "256"),
        (
            "orchestration: uniform, tags: { a: 1, b: 1, c: 1, d: 1 }",
            "needs 51 tags",
        ),
        (
            &format!("tags: {{ {} }}", tags.join(", ")),
            "at most 30 tags",
        ),
        ("secureBootEnabled: true", "securityType"),
        (
            "osDisk: { placement: CacheDisk, storageAccountType: Premium_LRS }",
            "ephemeral",
        ),
        (&format!("dataDisks: [{disk}, {disk}]"), "LUN `0` twice"),
        (
            &format!("dataDisks: [{disk}], orchestration: uniform"),
            "deleteOption",
        ),
    ] {
        assert_reported(fleet(options), expected);
    }
    for (bake, publish, expected) in [
        ("securityType: TrustedLaunch", "", "bake.disk.boot"),
        (
            "osDisk: { placement: CacheDisk }",
            "",
            "does not support snapshots",
        ),
        ("osDisk: { diskSizeGB: 64 }", "", "bake.disk.size"),
        ("diskEncryptionSet: KEYS", "", "eastus has no"),
        (
            "",
            "diskEncryptionSets: { westus: KEYS }",
            "publish.regions",
        ),
        ("", "replicaCount: 101", "replicaCount"),
    ] {
        assert_reported(pipeline(bake, publish), expected);
    }
}

#[test]
fn a_long_definition_name_is_refused_in_every_pipeline_that_uses_azure() {
    let parse = |bake: &str| {
        let image = "a".repeat(63);
        let text = format!(
            "{{ apiVersion: oast/v1, name: web, team: shop, bake: {{ {bake} }},
              publish: {{ image: {image}, channel: stable, regions: [australiasoutheast] }} }}"
        );
        pipeline::parse_pipeline("oast.yaml", &text)
    };
    let base = "from: { azure: { publisher: p, offer: o, sku: s, version: 1.0.0 } }";
    for bake in [
        &format!("{base}, engine: azure-vm"),
        &format!("{base}, engine: disk"),
        "from: debian-12, azure: { tags: { a: b } }",
    ] {
        assert_reported(parse(bake), "longer than 80 characters");
    }
    parse("from: debian-12").into_result().expect("valid");
}

#[test]
fn the_reference_has_a_row_for_every_key_and_a_valid_example() {
    fn keys<T: FileKeys>(prefix: &str) -> Vec<String> {
        let mut definitions = SchemaDefinitions::default();
        let mut map = MapSchema::new(&mut definitions);
        T::describe_keys(&mut map);
        let keys = map.properties.keys();
        keys.map(|key| format!("{prefix}{key}")).collect()
    }
    let shared = keys::<VmOptions>("bake.azure.");
    let mut expected = [
        keys::<AzureFleetOptions>(""),
        keys::<OsDiskOptions>("osDisk."),
        keys::<AzureBakeOptions>("bake.azure."),
        keys::<GalleryOptions>("publish.azure."),
    ]
    .concat();
    expected.retain(|key| key != "osDisk" && !shared.contains(key));
    expected.sort();
    let tables = REFERENCE
        .split("\n\n")
        .filter(|part| part.starts_with("| Key | Terraform |"));
    let rows = tables.flat_map(str::lines);
    let mut documented: Vec<_> = rows.filter_map(|row| row.split('`').nth(1)).collect();
    documented.sort_unstable();
    assert_eq!(documented, expected);
    for key in [
        keys::<DataDiskOptions>(""),
        keys::<VmExtension>(""),
        keys::<PurchasePlan>(""),
    ]
    .concat()
    {
        assert!(REFERENCE.contains(&format!("`{key}`")), "{key}");
    }
    let example = REFERENCE
        .split("```")
        .find_map(|part| part.strip_prefix("yaml"));
    pipeline::parse_pipeline("", example.expect("an example"))
        .into_result()
        .expect("valid");
}

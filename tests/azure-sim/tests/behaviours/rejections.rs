//! Each row of the table of rejections, caused by one change to a request that is accepted.

use oast_azure_sim::rejections::AzureRejection::{self, *};
use oast_azure_sim::wire::json::set;

use super::*;

const SUBNET: &str =
    "/subscriptions/s/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/a";
const IMAGE: &str = "properties.storageProfile.imageReference";
const OS_DISK: &str = "properties.storageProfile.osDisk";
const SIZE: &str = "properties.hardwareProfile.vmSize";
const PROFILE: &str = "properties.virtualMachineProfile";
const SECURITY: &str = "properties.securityProfile.securityType";

type BodyChanges<'a> = &'a [(&'a str, Value)];

fn send(bench: &mut Bench, target: &str, mut body: Value, changes: BodyChanges<'_>) -> Reply {
    body["location"] = json!("westeurope");
    for (path, value) in changes {
        set(&mut body, path, value.clone());
    }
    let reply = bench.put(target, &body);
    bench.step(LONG);
    bench.sign_in();
    reply
}

fn network(mut address: Value) -> Value {
    address["subnet"] = json!({"id": SUBNET});
    let properties = json!({"ipConfigurations": [{"name": "ip", "properties": address}]});
    json!({"networkInterfaceConfigurations": [{"name": "nic", "properties": properties}]})
}

fn windows(sku: &str) -> Value {
    json!({"publisher": "MicrosoftWindowsServer", "offer": "o", "sku": sku, "version": "latest"})
}

fn vm_body() -> Value {
    json!({"properties": {
        "hardwareProfile": {"vmSize": "Standard_D2s_v5"},
        "storageProfile": {"imageReference": windows("g2"), "osDisk": {"createOption": "FromImage"}},
        "osProfile": {"computerName": "a", "adminUsername": "a", "adminPassword": "p"},
        "networkProfile": network(json!({})),
    }})
}

fn vm(bench: &mut Bench, name: &str, changes: BodyChanges<'_>) -> Reply {
    send(
        bench,
        &format!("{COMPUTE}/virtualMachines/{name}?{VERSION}"),
        vm_body(),
        changes,
    )
}

fn disk(bench: &mut Bench, compute: &str, changes: BodyChanges<'_>) -> String {
    let body = json!({"properties": {"osType": "Windows", "hyperVGeneration": "V2",
        "creationData": {"createOption": "Empty"}, "diskSizeGB": 30}});
    let id = format!("{compute}/disks/d");
    assert_eq!(
        send(bench, &format!("{id}?{DISKS}"), body, changes).status,
        202
    );
    id
}

fn attached(bench: &mut Bench, changes: BodyChanges<'_>) -> (&'static str, Value) {
    let id = disk(bench, COMPUTE, changes);
    (
        OS_DISK,
        json!({"createOption": "Attach", "managedDisk": {"id": id}}),
    )
}

fn version(bench: &mut Bench, source: &str, changes: BodyChanges<'_>) -> Reply {
    let body =
        json!({"properties": {"storageProfile": {"osDiskImage": {"source": {"id": source}}}}});
    let target = format!("{COMPUTE}/galleries/g/images/win/versions/1.0.0?api-version=2023-07-03");
    send(bench, &target, body, changes)
}

fn version_with(bench: &mut Bench, path: &str, value: &str) -> Reply {
    let source = disk(bench, COMPUTE, &[(path, json!(value))]);
    version(bench, &source, &[])
}

fn provoke(b: &mut Bench, rejection: AzureRejection) -> Reply {
    let (v6, gen1) = ((SIZE, json!("Standard_D2s_v6")), (IMAGE, windows("2019")));
    let trusted = (SECURITY, json!("TrustedLaunch"));
    if matches!(rejection, PlanMissing | PlanNotAccepted) {
        b.tell(
            "subscription",
            &json!({"planPublishers": ["MicrosoftWindowsServer"]}),
        );
    }
    let changes = match rejection {
        DiskController => vec![attached(b, &[]), v6],
        SizeGeneration => vec![gen1, v6],
        SizeArchitecture => vec![(SIZE, json!("Standard_D2ps_v5"))],
        StandardSecurityType => vec![(SECURITY, json!("Standard"))],
        ComputerName => vec![("properties.osProfile.computerName", json!("a".repeat(16)))],
        LinuxHostName => vec![
            (
                IMAGE,
                json!({"publisher": "Debian", "offer": "o", "sku": "g2", "version": "latest"}),
            ),
            ("properties.osProfile.computerName", json!("a_b")),
        ],
        ManagedImageDisk => {
            let image = json!({"id": format!("{COMPUTE}/images/packed")});
            let source = json!({"createOption": "FromImage", "imageReference": image});
            let body = json!({"properties": {"creationData": source}});
            return send(b, &format!("{COMPUTE}/disks/d?{DISKS}"), body, &[]);
        }
        LinuxLogin => vec![("properties.osProfile.linuxConfiguration", json!({}))],
        TrustedLaunchRequired => vec![attached(b, &[trusted])],
        TrustedLaunchUnsupported => vec![gen1, trusted],
        PlanMissing => Vec::new(),
        PlanNotAccepted => vec![(
            "plan",
            json!({"publisher": "MicrosoftWindowsServer", "product": "o", "name": "g2"}),
        )],
        EphemeralSize => vec![(
            "properties.storageProfile.osDisk.diffDiskSettings.option",
            json!("Local"),
        )],
        AttachedDiskSize => vec![
            attached(b, &[]),
            ("properties.storageProfile.osDisk.diskSizeGB", json!(64)),
        ],
        CustomData => {
            let data = |text: &str| [("properties.osProfile.customData", json!(text))];
            assert_eq!(vm(b, "vm", &data("b25l")).status, 201);
            assert_eq!(vm(b, "vm", &[]).status, 200);
            assert_eq!(vm(b, "vm", &data("b25l")).status, 200);
            return vm(b, "vm", &data("dHdv"));
        }
        DiskInUse => {
            let changes = vec![attached(b, &[])];
            vm(b, "owner", &changes);
            changes
        }
        PoolKind => {
            let pools =
                json!({"loadBalancerBackendAddressPools": [{"id": "/applicationGateways/a"}]});
            vec![("properties.networkProfile", network(pools))]
        }
        TagPolicy => {
            b.tell("subscription", &json!({"requiredTags": ["owner"]}));
            vec![("tags.owner", json!("on the VM, not on its interface"))]
        }
        RunCommandCount => return commands(b),
        UniformDeleteOption => {
            let disk = json!({"lun": 0, "createOption": "Empty", "deleteOption": "Detach"});
            let path = format!("{PROFILE}.storageProfile.dataDisks");
            return uniform_set(b, &[(&path, json!([disk]))]);
        }
        SetDiskType => {
            let path = format!("{PROFILE}.storageProfile.osDisk.managedDisk.storageAccountType");
            return changed_set(b, &path, json!("Premium_LRS"));
        }
        SetPriority => return changed_set(b, &format!("{PROFILE}.priority"), json!("Spot")),
        SetZones => return changed_set(b, "zones", json!(["2"])),
        SetNetwork => {
            let other = network(json!({})).to_string().replace("/n/", "/other/");
            let other = serde_json::from_str(&other).expect("JSON");
            return changed_set(b, &format!("{PROFILE}.networkProfile"), other);
        }
        SetCreationProperty => return changed_set(b, "plan.name", json!("other")),
        SourceGeneration => return version_with(b, "properties.hyperVGeneration", "V1"),
        SourceSystem => return version_with(b, "properties.osType", "Linux"),
        SourceArchitecture => {
            return version_with(b, "properties.supportedCapabilities.architecture", "Arm64");
        }
        SourceSecurity => return version_with(b, SECURITY, "TrustedLaunch"),
        IncrementalSource => return incremental_source(b),
        UploadSecurity => {
            let upload = json!({"createOption": "Upload", "uploadSizeBytes": 20_972_032});
            let body = json!({"properties": {"creationData": upload}});
            return send(b, &format!("{COMPUTE}/disks/d?{DISKS}"), body, &[trusted]);
        }
        ManagedImageSource => return managed_image(b, &[trusted]),
        SourceImageBusy => {
            managed_image(b, &[]);
            let source = json!({"source": {"id": format!("{COMPUTE}/images/i")}});
            let body = json!({"location": "westeurope", "properties": {"storageProfile": source}});
            let target = |number: u32| {
                format!(
                    "{COMPUTE}/galleries/g/images/win/versions/1.0.{number}?api-version=2023-07-03"
                )
            };
            b.put(&target(1), &body);
            return b.put(&target(2), &body);
        }
        ShallowReplicas => {
            let regions = json!([{"name": "westeurope", "regionalReplicaCount": 2}]);
            let profile = json!({"replicationMode": "Shallow", "targetRegions": regions});
            let source = disk(b, COMPUTE, &[]);
            return version(b, &source, &[("properties.publishingProfile", profile)]);
        }
        ShallowSourceInUse => {
            let source = disk(b, COMPUTE, &[]);
            let mode = "properties.publishingProfile.replicationMode";
            version(b, &source, &[(mode, json!("Shallow"))]);
            return reply(b.ask(Method::Delete, &format!("{source}?{DISKS}"), None));
        }
        ImageInUse => {
            managed_image(b, &[]);
            let (mut body, image) = (vm_body(), format!("{COMPUTE}/images/i"));
            body["location"] = json!("westeurope");
            set(&mut body, IMAGE, json!({"id": image}));
            b.put(&format!("{COMPUTE}/virtualMachines/vm?{VERSION}"), &body);
            return reply(b.ask(Method::Delete, &format!("{image}?{VERSION}"), None));
        }
        EncryptedSource => return encrypted_source(b),
        ReplicaEncryption => return one_encrypted_replica(b),
    };
    vm(b, "vm", &changes)
}

fn commands(bench: &mut Bench) -> Reply {
    let mut reply = vm(bench, "vm", &[]);
    for number in 1..=26 {
        let target = format!("{COMPUTE}/virtualMachines/vm/runCommands/c{number}?{VERSION}");
        reply = send(
            bench,
            &target,
            json!({}),
            &[("properties.source.script", json!("true"))],
        );
    }
    reply
}

fn uniform_set(bench: &mut Bench, changes: BodyChanges<'_>) -> Reply {
    let storage = json!({"imageReference": windows("g2"), "osDisk": {"createOption": "FromImage"}});
    let profile = json!({"storageProfile": storage, "networkProfile": network(json!({}))});
    let body = json!({"sku": {"name": "Standard_D2s_v5", "capacity": 0}, "zones": ["1"],
        "properties": {"upgradePolicy": {"mode": "Manual"}, "virtualMachineProfile": profile}});
    send(
        bench,
        &format!("{COMPUTE}/virtualMachineScaleSets/s?{VERSION}"),
        body,
        changes,
    )
}

fn changed_set(bench: &mut Bench, path: &str, value: Value) -> Reply {
    assert_eq!(uniform_set(bench, &[]).status, 201);
    assert_eq!(uniform_set(bench, &[]).status, 200);
    uniform_set(bench, &[(path, value)])
}

fn managed_image(bench: &mut Bench, changes_of_disk: BodyChanges<'_>) -> Reply {
    let source = json!({"id": disk(bench, COMPUTE, changes_of_disk)});
    let os_disk = json!({"osType": "Windows", "osState": "Generalized", "managedDisk": source});
    let body =
        json!({"properties": {"hyperVGeneration": "V2", "storageProfile": {"osDisk": os_disk}}});
    send(bench, &format!("{COMPUTE}/images/i?{VERSION}"), body, &[])
}

fn incremental_source(bench: &mut Bench) -> Reply {
    let from = json!({"createOption": "Copy", "sourceResourceId": disk(bench, COMPUTE, &[])});
    let body = json!({"properties": {"creationData": from, "incremental": true}});
    send(bench, &format!("{COMPUTE}/snapshots/s?{DISKS}"), body, &[]);
    version(bench, &format!("{COMPUTE}/snapshots/s"), &[])
}

fn encrypted_source(bench: &mut Bench) -> Reply {
    let group = "/subscriptions/other/resourceGroups/g";
    send(
        bench,
        &format!("{group}?api-version=2021-04-01"),
        json!({}),
        &[],
    );
    let keys = ("properties.encryption.diskEncryptionSetId", json!("keys"));
    let source = disk(bench, &COMPUTE.replace(GROUP, group), &[keys]);
    version(bench, &source, &[])
}

fn one_encrypted_replica(bench: &mut Bench) -> Reply {
    let keys = json!({"osDiskImage": {"diskEncryptionSetId": "keys"}});
    let regions = json!([{"name": "westeurope", "encryption": keys}, {"name": "eastus"}]);
    let source = disk(bench, COMPUTE, &[]);
    version(
        bench,
        &source,
        &[("properties.publishingProfile.targetRegions", regions)],
    )
}

#[test]
fn the_simulator_rejects_every_row_of_the_table() {
    let mut bench = with_gallery();
    assert_eq!(vm(&mut bench, "vm", &[]).status, 201);
    assert_eq!(version_with(&mut bench, "tags.a", "b").status, 201);
    for rejection in AzureRejection::ALL {
        let (mut bench, row) = (with_gallery(), rejection.row());
        let reply = provoke(&mut bench, *rejection);
        assert_eq!(
            code(&reply),
            (row.status, row.code),
            "{rejection:?}: {reply:?}"
        );
        assert_eq!(*bench.world.subscription.rejected.borrow(), [*rejection]);
        let message = reply.body()["error"]["message"].to_string();
        assert!(!message.contains("{}"), "{message}");
        println!(
            "{} | {} {} | {} | {}",
            row.condition, row.status, row.code, row.message, row.source
        );
    }
}

#[test]
fn interface_tags_need_a_newer_version_and_must_be_strings() {
    for (version, value, status) in [
        ("2024-07-01", json!("a"), 400),
        ("2025-04-01", json!(["a"]), 400),
        ("2025-04-01", json!("a"), 201),
    ] {
        let mut interfaces = network(json!({}));
        interfaces["networkInterfaceConfigurations"][0]["tags"] = json!({"owner": value});
        let changes = [("properties.networkProfile", interfaces)];
        let target = format!("{COMPUTE}/virtualMachines/vm?api-version={version}");
        let reply = send(&mut with_gallery(), &target, vm_body(), &changes);
        assert_eq!(reply.status, status, "{version} {value}: {reply:?}");
    }
}

#[test]
fn every_conformance_row_names_its_evidence_and_source() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for row in include_str!("../../contract/conformance.tsv")
        .lines()
        .skip(1)
    {
        let [id, rule, file, evidence, source] = row.split('\t').collect::<Vec<_>>()[..] else {
            panic!("expected five columns: {row}");
        };
        let text = std::fs::read_to_string(root.join(file)).expect(file);
        assert!(text.contains(evidence), "{id}: {file} lacks {evidence}");
        println!("{id} | {rule} | {evidence} | {source}");
    }
}

//! A rollout's way through a scale set, call by call.

use std::time::Duration;

use oast_azure::compute::instances::{InstanceProtection, ListedInstance, ReportedHealth};
use oast_azure::compute::sets::UniformPatch;
use oast_azure::compute::{PowerState, disks, images, instances, parse_model, sets};
use oast_azure::{ArmCall, ArmName, GroupScope};
use oast_azure_sim::world::Settings;
use oast_daemon::clock::Clock;
use serde_json::{Value, json};

use super::bench::{Bench, LONG, REGION, class};
use super::compute::{done, name, seen};

/// An image to run.
async fn image(bench: &Bench, called: &str) -> String {
    let disk = parse_model(json!({"location": REGION, "properties": {
        "creationData": {"createOption": "Empty"}, "diskSizeGB": 4}}));
    let disk = done(
        bench,
        disks::put(&bench.scope, &name(called), disk.expect("a model")),
    )
    .await;
    let image = parse_model(
        json!({"location": REGION, "properties": {"storageProfile": {"osDisk": {
        "osType": "Linux", "osState": "Generalized", "managedDisk": {"id": disk.expect("a disk")["id"]}}}}}),
    );
    let made = done(
        bench,
        images::put(&bench.scope, &name(called), image.expect("a model")),
    )
    .await;
    made.expect("an image")["id"]
        .as_str()
        .expect("an id")
        .to_owned()
}

fn model(image_id: &str, capacity: u32) -> Value {
    json!({
        "location": REGION,
        "sku": {"name": "Standard_D2s_v5", "capacity": capacity},
        "properties": {
            "orchestrationMode": "Uniform",
            "overprovision": false,
            "upgradePolicy": {"mode": "Manual"},
            "virtualMachineProfile": {
                "storageProfile": {"imageReference": {"id": image_id}},
                "osProfile": {"computerNamePrefix": "web", "adminUsername": "oast", "adminPassword": "Secret-1-Secret"},
                "extensionProfile": {"extensions": [{"name": "health", "properties": {
                    "publisher": "Microsoft.ManagedServices", "type": "ApplicationHealthLinux",
                    "typeHandlerVersion": "1.0", "settings": {"protocol": "http", "port": 80, "requestPath": "/"},
                }}]},
            },
        },
    })
}

fn to_image(scope: &GroupScope, set: &ArmName, image: &str) -> ArmCall {
    let change = UniformPatch {
        image: Some(image.to_owned()),
        ..UniformPatch::default()
    };
    change.patch(scope, set)
}

fn put(bench: &Bench, set: &ArmName, body: Value) -> ArmCall {
    sets::put(&bench.scope, set, parse_model(body).expect("a model")).expect("a call")
}

async fn look(bench: &Bench, set: &ArmName) -> Vec<ListedInstance> {
    let call = instances::list(&bench.scope, set).expect("a call");
    let listed = bench.azure.list(&call, LONG).await.expect("a list");
    let found: Vec<ListedInstance> = listed.iter().filter_map(ListedInstance::of).collect();
    assert_eq!(found.len(), listed.len());
    found
}

#[tokio::test]
async fn a_new_image_reaches_instances_one_after_another_and_goes_back() {
    let bench = Bench::new(Settings {
        page: 3,
        ..Settings::default()
    })
    .await;
    let (scope, web) = (&bench.scope, name("web"));
    let (one, two) = (image(&bench, "one").await, image(&bench, "two").await);
    done(&bench, Ok(put(&bench, &web, model(&one, 5)).if_absent())).await;
    let twice = put(&bench, &web, model(&one, 5)).if_absent();
    let twice = bench
        .azure
        .run(&twice, LONG)
        .await
        .expect_err("it is there");
    assert_eq!(
        (class(twice.problem()), twice.problem().status),
        ("conflict", Some(412))
    );
    bench.clock.sleep(Duration::from_secs(60)).await;
    let all = look(&bench, &web).await;
    assert_eq!(all.len(), 5);
    for one_of in &all {
        assert!(
            one_of.runs(&one.to_ascii_uppercase()) && one_of.latest_model,
            "{one_of:?}"
        );
        assert_eq!(
            (one_of.power, one_of.health),
            (PowerState::Running, ReportedHealth::Healthy)
        );
        assert_eq!(
            (&*one_of.provisioning, one_of.protection),
            ("Succeeded", InstanceProtection::default())
        );
    }

    // The model changes only if nobody else changed it.
    let set = seen(&bench, sets::get(scope, &web)).await;
    let etag = set["etag"].as_str().expect("an etag").to_owned();
    done(&bench, Ok(to_image(scope, &web, &two).if_match(&etag))).await;
    let stale = to_image(scope, &web, &one).if_match(&etag);
    let stale = bench
        .azure
        .run(&stale, LONG)
        .await
        .expect_err("changed since");
    assert_eq!(class(stale.problem()), "conflict");
    let set = seen(&bench, sets::get(scope, &web)).await;
    assert_eq!(sets::image_of(&set), Some(&*two));
    let extensions = set.pointer("/properties/virtualMachineProfile/extensionProfile/extensions");
    assert_eq!(
        extensions.and_then(Value::as_array).map(Vec::len),
        Some(1),
        "a PATCH takes nothing away"
    );
    assert!(
        look(&bench, &web)
            .await
            .iter()
            .all(|one_of| one_of.runs(&one) && !one_of.latest_model)
    );

    bench.tell(
        "health",
        &json!({"contains": format!("/virtualMachines/{}", all[1].id), "state": "unhealthy"}),
    );
    for canary in &all[..2] {
        done(&bench, instances::upgrade(scope, &web, &[name(&canary.id)])).await;
    }
    let upgraded = look(&bench, &web).await;
    let there = |id: &str| {
        upgraded
            .iter()
            .find(|one_of| one_of.id == id)
            .expect("it is there")
    };
    assert!(
        there(&all[0].id).runs(&two)
            && there(&all[1].id).runs(&two)
            && there(&all[2].id).runs(&one)
    );
    assert_eq!(there(&all[1].id).health, ReportedHealth::Initializing);
    bench.clock.sleep(Duration::from_secs(60)).await;
    let view = seen(
        &bench,
        instances::get_instance_view(scope, &web, &name(&all[1].id)),
    )
    .await;
    assert_eq!(ReportedHealth::of_view(&view), ReportedHealth::Unhealthy);
    // Back.
    done(&bench, Ok(to_image(scope, &web, &one))).await;
    let ids: Vec<ArmName> = all[..2].iter().map(|one_of| name(&one_of.id)).collect();
    done(&bench, instances::upgrade(scope, &web, &ids)).await;
    assert!(
        look(&bench, &web)
            .await
            .iter()
            .all(|one_of| one_of.runs(&one))
    );
    done(&bench, sets::delete(scope, &web)).await;
}

#[tokio::test]
async fn single_instances_are_protected_reimaged_and_deleted() {
    let bench = Bench::new(Settings::default()).await;
    let (scope, web) = (&bench.scope, name("web"));
    let one = image(&bench, "one").await;
    done(&bench, Ok(put(&bench, &web, model(&one, 4)))).await;
    let all = look(&bench, &web).await;
    let last = name(&all[3].id);
    let keep = InstanceProtection {
        from_scale_in: true,
        from_set_actions: false,
    };
    done(
        &bench,
        Ok(instances::set_protection(scope, &web, &last, REGION, keep)),
    )
    .await;
    let smaller = UniformPatch {
        capacity: Some(("Standard_D2s_v5".to_owned(), 2)),
        ..UniformPatch::default()
    };
    done(&bench, Ok(smaller.patch(scope, &web))).await;
    let left = look(&bench, &web).await;
    let kept = left
        .iter()
        .find(|one_of| one_of.id == last.as_str())
        .expect("protected");
    assert_eq!((left.len(), kept.protection), (2, keep));
    let body = seen(&bench, instances::get(scope, &web, &last)).await;
    assert_eq!(body["instanceId"], last.as_str());
    done(&bench, instances::reimage(scope, &web, &last)).await;
    done(&bench, instances::restart(scope, &web, &last)).await;
    let other = left
        .iter()
        .find(|one_of| one_of.id != last.as_str())
        .expect("another");
    done(
        &bench,
        instances::delete_several(scope, &web, &[name(&other.id)]),
    )
    .await;
    // Gone is gone: Azure calls its number wrong.
    let again = instances::delete_several(scope, &web, &[name(&other.id)]).expect("a call");
    let again = bench
        .azure
        .run(&again, LONG)
        .await
        .expect_err("no such number");
    assert_eq!(class(again.problem()), "permanent");
    done(&bench, instances::delete(scope, &web, &last)).await;
    done(&bench, instances::delete(scope, &web, &last)).await;
    assert_eq!(look(&bench, &web).await, []);
    let view = seen(&bench, sets::get_instance_view(scope, &web)).await;
    assert!(view["statuses"].is_array());
    let listed = sets::list(scope).expect("a call");
    assert_eq!(
        bench.azure.list(&listed, LONG).await.expect("a list").len(),
        1
    );
}

#[tokio::test]
async fn instances_that_could_not_be_made_are_named() {
    let bench = Bench::new(Settings::default()).await;
    let one = image(&bench, "one").await;
    let partly = json!({"instances": {"count": 2, "code": "AllocationFailed", "message": "Full."}});
    bench.fault("PUT", "/virtualMachineScaleSets/web", partly);
    let call = put(&bench, &name("web"), model(&one, 5));
    let partly = bench
        .azure
        .run(&call, LONG)
        .await
        .expect_err("not all of them");
    let problem = partly.problem();
    assert_eq!(
        (class(problem), &*problem.code),
        ("capacity", "ResourceOperationFailure")
    );
    let named: Vec<&str> = problem
        .details
        .iter()
        .filter_map(|one| one.target.as_deref())
        .collect();
    let all = look(&bench, &name("web")).await;
    let failed = all.iter().filter(|one_of| one_of.provisioning == "Failed");
    let failed: Vec<&str> = failed.map(|one_of| one_of.id.as_str()).collect();
    assert_eq!((all.len(), failed), (5, named));
}

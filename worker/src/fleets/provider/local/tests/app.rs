//! What instances with the guest daemon and `local` settings get from the cloud.

use oast_guest_protocol::SessionBinding;
use oast_local_cloud::guest::GuestCredentials;
use oast_model::resource::{self, FleetSpec, Resource};

use super::*;
use crate::fleets::fleet::set_spec;

fn with_identity(operation: &str, id: &str) -> OperationTarget {
    OperationTarget {
        identity: Some("the farm's document".to_owned()),
        ..target(operation, id)
    }
}

/// What the newest boot of an instance was given.
fn given(farm: &Farm, id: &str) -> (GuestCredentials, Utf8PathBuf) {
    let boots = farm.fake.boots.lock().unwrap();
    let boot = boots.iter().rev().find(|boot| boot.id == id).unwrap();
    boot.options.guest.clone().unwrap()
}

fn fleet(keys: &str) -> FleetSpec {
    let text = format!(
        "apiVersion: oast/v1\nkind: Fleet\nname: prod\nspec: {{ team: shop, provider: local, \
         sets: [{{ name: a, count: 1 }}], channel: {{ image: web, channel: stable }}, {keys} }}\n"
    );
    match resource::parse_resources("farm.yaml", &text)
        .into_result()
        .unwrap()
        .pop()
    {
        Some(Resource::Fleet(fleet)) => fleet,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_and_its_state_last_for_one_machine_and_prove_only_that_one() {
    let (_keep, dir) = dir();
    let first = farm(&dir).await;
    let provider = &first.provider;
    provider.ensure_set("set", &spec("web")).await.unwrap();
    for id in ["0", "1"] {
        let target = with_identity(&format!("c{id}"), id);
        provider.create(&target, &image("1")).await.unwrap();
    }
    let seen = first.serving(2).await;
    let (credentials, state) = given(&first, "0");
    assert_eq!(credentials.identity, "the farm's document");
    std::fs::create_dir_all(&state).unwrap();
    let (zero, binding) = (one(&seen, "0"), SessionBinding([7; 32]));
    let daemon = zero.daemon.clone().unwrap();
    assert!(get(daemon.address).await.ends_with("0 1"));
    let proof = binding.local_proof(credentials.secret());
    provider.check_proof(zero, &binding, &proof).await.unwrap();
    for (instance, binding) in [(one(&seen, "1"), binding), (zero, SessionBinding([8; 32]))] {
        let refused = provider.check_proof(instance, &binding, &proof).await;
        assert_eq!(refused.unwrap_err().kind, ErrorKind::Denied);
    }
    provider.restart(&target("s", "0")).await.unwrap();
    first.end().await;

    let second = farm(&dir).await;
    let provider = &second.provider;
    let seen = second.serving(2).await;
    let (kept, same) = given(&second, "0");
    assert_eq!((kept.secret(), &same), (credentials.secret(), &state));
    assert_eq!(
        one(&seen, "0").daemon.as_ref().unwrap().machine,
        daemon.machine
    );
    assert!(state.exists());

    let again = with_identity("r", "0");
    provider.reimage(&again, &image("1")).await.unwrap();
    let seen = second.serving(2).await;
    let zero = one(&seen, "0");
    assert_ne!(zero.daemon.as_ref().unwrap().machine, daemon.machine);
    assert!(provider.check_proof(zero, &binding, &proof).await.is_err());
    assert!(!state.exists());
    let (_, state) = given(&second, "0");
    std::fs::create_dir_all(&state).unwrap();
    provider.delete(&target("d", "0")).await.unwrap();
    second.wait(|f| f.instance("web", "0").is_none()).await;
    assert!(!state.exists());
    second.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_set_can_lose_its_listener_and_its_instances_still_drain() {
    let (_keep, dir) = dir();
    let first = farm(&dir).await;
    let provider = &first.provider;
    provider.ensure_set("a", &spec("web")).await.unwrap();
    provider
        .create(&target("c", "0"), &image("1"))
        .await
        .unwrap();
    let unlisted = SetSpec {
        listen: None,
        ..spec("web")
    };
    let set = provider.ensure_set("b", &unlisted).await.unwrap();
    assert_eq!((set.address, set.problem), (None, None));
    first.end().await;
    let second = farm(&dir).await;
    let seen = second.serving(1).await;
    assert_eq!((seen.sets[0].address, &seen.sets[0].problem), (None, &None));
    assert_eq!(one(&seen, "0").daemon, None);
    second.provider.drain(&target("d", "0")).await.unwrap();
    second.wait(|f| one(f, "0").drained).await;
    let set = second.provider.ensure_set("c", &spec("web")).await;
    assert!(set.unwrap().address.is_some());
    second.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_addresses_are_found_beforehand_and_stay_closed() {
    let (_keep, dir) = dir();
    let farm = farm(&dir).await;
    let provider = &farm.provider;
    let plain = provider.examine(&fleet("serve: { port: 80 }")).await;
    assert_eq!(plain.unwrap().findings, []);
    let exposed = fleet("listen: '192.0.2.9:80', serve: { port: 80 }");
    let findings = provider.examine(&exposed).await.unwrap().findings;
    assert!(findings[0].blocks && findings[0].fix.contains("`permit.listen`"));
    let set = set_spec(&exposed, &exposed.sets[0], None);
    let refused = provider.ensure_set("a", &set).await.unwrap_err();
    assert!(refused.reason.contains("`permit.listen`"), "{refused}");

    let both =
        fleet("local: { memory: 1GiB, connect: { 1: 'localhost:6432', 2: 'localhost:6433' } }");
    let findings = provider.examine(&both).await.unwrap().findings;
    assert_eq!(findings.len(), 1);
    assert!(findings[0].blocks && findings[0].problem.contains("127.0.0.1:6433"));
    let set = SetSpec {
        name: "web".to_owned(),
        ..set_spec(&both, &both.sets[0], None)
    };
    provider.ensure_set("b", &set).await.unwrap();
    provider
        .create(&target("c", "0"), &image("1"))
        .await
        .unwrap();
    farm.wait(|f| one(f, "0").phase == ProvisioningPhase::Running)
        .await;
    let options = farm.fake.boots.lock().unwrap()[0].options.clone();
    assert_eq!(options.connect, [(1, "127.0.0.1:6432".to_owned())].into());
    assert_eq!(options.memory, Some(1 << 30));
    let moved = SetSpec {
        listen: exposed.listen,
        ..set
    };
    let kept = provider.ensure_set("d", &moved).await.unwrap();
    assert_eq!(kept.address, None, "an existing set stays where it was");
    farm.end().await;
}

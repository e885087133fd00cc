//! Members accept the configurations that `oast operator pki` writes.

use std::fs;
use std::path::Path;

use oast_client::command::farm::pki::members::{CONFIG, MembersArgs, SECRET};
use oast_coordinator::config::CoordinatorConfig;
use oast_daemon::config::load;

#[test]
fn each_member_has_a_configuration_that_names_all_and_a_later_one_joins() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = folder.path();
    MembersArgs::initialize(dir, "acme", None).expect("begun");
    let at = Path::new("/etc/oast/member");
    let add = |name: &str, host: &str| {
        let out = dir.join("members").join(name);
        fs::create_dir_all(&out).expect("made");
        let members = MembersArgs::read(dir).expect("readable");
        assert!(members.add(dir, name, host, &out, at).expect("added"));
    };
    let read = |name: &str| {
        let file = dir.join("members").join(name).join(CONFIG);
        load::<CoordinatorConfig>(Some(&file), &[], &|_| None).expect("good")
    };
    add("m1", "10.0.0.1");
    add("m2", "m2.example");
    for (name, number) in [("m1", 1), ("m2", 2)] {
        let config = read(name);
        assert_eq!(config.member, number);
        let peers: Vec<String> = config.peers_by_id().into_values().collect();
        assert_eq!(peers, ["10.0.0.1:7444", "m2.example:7444"]);
        assert!(config.advice().is_empty());
    }
    let mut members = MembersArgs::read(dir).expect("readable");
    let (farm, addresses) = members.farm().expect("known");
    assert_eq!(
        (farm, addresses[1].as_str()),
        ("acme", "https://m2.example:7443")
    );
    members.mark_bootstrapped(dir).expect("kept");
    add("m3", "10.0.0.3");
    let third = read("m3");
    assert_eq!(third.join, ["10.0.0.1:7444", "m2.example:7444"]);
    assert_eq!(third.advertise.as_deref(), Some("10.0.0.3:7444"));
    assert_eq!(read("m1").peers.len(), 2, "it stays as it was handed out");
    let secret = fs::read(dir.join("members/m3/peer.token")).expect("there");
    assert_eq!(secret, fs::read(dir.join(SECRET)).expect("there"));
}

#[test]
fn members_get_the_container_of_a_new_or_a_migrated_farm() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = folder.path();
    let read = || MembersArgs::read(dir).expect("readable");
    let issue = |name: &str| {
        let out = dir.join(name);
        fs::create_dir_all(&out).expect("made");
        let at = Path::new("/etc/oast/member");
        assert!(read().add(dir, name, name, &out, at).expect("added"));
        let config = load::<CoordinatorConfig>(Some(&out.join(CONFIG)), &[], &|_| None);
        config.expect("good")
    };
    let url = "https://acme.blob.storage.invalid/store";
    assert!(read().set_store(dir, url).is_err(), "there is no farm");
    MembersArgs::initialize(dir, "acme", Some(url)).expect("begun");
    let config = issue("m1");
    assert_eq!(config.store.as_deref(), Some(url));
    assert!(config.private_dir.is_none() && config.advice().is_empty());

    MembersArgs::initialize(dir, "acme", None).expect("begun");
    assert_eq!(issue("m1").store, None);
    read().mark_bootstrapped(dir).expect("kept");
    read().set_store(dir, url).expect("kept");
    for name in ["m2", "m3"] {
        assert_eq!(issue(name).store.as_deref(), Some(url));
    }
}

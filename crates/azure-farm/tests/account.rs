//! The store's backend for storage accounts, against Azurite and against the simulator's faults.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use camino::Utf8Path;
use oast_artifacts::conformance::check_backend;
use oast_artifacts::{BackendErrorKind, StoreBackend, WriteCondition};
use oast_azure_farm::account::{check_settings, open_store_backend};
use oast_azure_sim::account::SimulatedAccount;
use oast_azure_sim::azurite::AzuriteProcess;
use oast_daemon::config::process_env;
use oast_daemon::metrics::MetricsRegistry;
use oast_daemon::telemetry::error_chain;
use oast_daemon::testing::have;
use serde_json::json;

const CHUNK: &str = "chunks/a/abc";
const LOG: &str = "logs/run/task/1.log";

fn simulated() -> (SimulatedAccount, Arc<dyn StoreBackend>, MetricsRegistry) {
    let account = SimulatedAccount::start().expect("a port");
    let (url, metrics) = (account.create_container("oast"), MetricsRegistry::new());
    let backend = open_store_backend(&url, &account.settings(), &metrics).expect("valid settings");
    (account, backend, metrics)
}

fn azurite(test: &str) -> Option<AzuriteProcess> {
    let programs = process_env("OAST_AZURITE");
    have(programs.is_some(), "Azurite (OAST_AZURITE)", test).then_some(())?;
    Some(AzuriteProcess::start(Path::new(&programs?)).expect("Azurite starts"))
}

fn conforms(backend: &Arc<dyn StoreBackend>) {
    let scratch = tempfile::tempdir().expect("a folder");
    let folder = Utf8Path::from_path(scratch.path()).expect("text");
    check_backend(Arc::clone(backend), folder);

    // More than one response holds.
    let large: Bytes = (0..9_u32 << 20).map(|at| at.to_le_bytes()[2]).collect();
    let put = backend.put("backups/large", large.clone(), WriteCondition::Absent);
    put.expect("written");
    let read = backend.get("backups/large").expect("read").expect("there");
    assert!(read.1 == large && read.0.size == 9 << 20);
    let rest = backend.get_range("backups/large", 5..u64::MAX);
    assert!(rest.expect("read") == Some(large.slice(5..)));
}

#[test]
fn the_backend_conforms_on_azurite_and_keeps_its_signature_secret() {
    let Some(azurite) = azurite("the store's conformance") else {
        return;
    };
    let url = azurite.create_container("oast").unwrap();
    let signature = std::fs::read_to_string(azurite.sas_file()).unwrap();
    let stale = signature.replace("sig=", "sig=STALE");
    std::fs::write(azurite.sas_file(), stale).unwrap();
    let backend = open_store_backend(&url, &azurite.settings(), &MetricsRegistry::new()).unwrap();
    let denied = backend.get(CHUNK).unwrap_err();
    assert_eq!(denied.kind, BackendErrorKind::Denied);
    let shown = format!("{} {denied:?} {backend:?}", error_chain(&denied));
    assert!(!shown.contains("STALE"), "{shown}");

    // The renewed file is read without a restart.
    std::fs::write(azurite.sas_file(), signature).unwrap();
    conforms(&backend);

    let absent = url.replace("/oast", "/absent");
    let absent = open_store_backend(&absent, &azurite.settings(), &MetricsRegistry::new()).unwrap();
    assert_eq!(
        absent.stat(CHUNK).unwrap_err().kind,
        BackendErrorKind::Other
    );
    let said = error_chain(&absent.get(CHUNK).unwrap_err()).to_string();
    assert!(said.contains("create the container"), "{said}");

    let account = url.replace("/oast", "");
    let account =
        open_store_backend(&account, &azurite.settings(), &MetricsRegistry::new()).unwrap();
    let said = error_chain(&account.get("store-id").unwrap_err()).to_string();
    assert!(said.contains("ACCOUNT/CONTAINER"), "{said}");
}

#[test]
fn the_documented_signature_is_the_one_that_azurite_accepts() {
    let (page, signature) = (
        include_str!("../../../docs/operations/storage.md"),
        AzuriteProcess::signature(),
    );
    let (rights, signed) = signature.split_once("&sig=").unwrap();
    assert!(page.contains(&format!("rights='{rights}'\necho \"$rights&sig={signed}\"")));
}

#[test]
fn the_backend_conforms_on_the_simulator() {
    let (account, backend, _) = simulated();
    conforms(&backend);
    for number in 0..2500 {
        account.overwrite("oast", &format!("many/{number}/a"), b"");
    }
    let mut listed = 0;
    let listing = backend.list("many/", &mut |page| {
        listed += page.len();
        ControlFlow::Continue(())
    });
    listing.unwrap();
    assert_eq!(listed, 2500);
    assert_eq!(backend.folders("many/").unwrap().len(), 2500);
}

#[test]
fn a_change_whose_response_is_lost_succeeds_and_happens_once() {
    let (account, backend, _) = simulated();
    let version = || backend.stat(CHUNK).unwrap().unwrap().version;
    let put = |text: &'static str, condition: WriteCondition| {
        account.lose_responses(1);
        backend.put(CHUNK, text.into(), condition)
    };
    put("one", WriteCondition::Absent).unwrap();
    let first = version();
    put("two", WriteCondition::Unchanged(first.clone())).unwrap();
    for condition in [WriteCondition::Absent, WriteCondition::Unchanged(first)] {
        let refused = put("two", condition).unwrap_err();
        assert_eq!(refused.kind, BackendErrorKind::ConditionFailed);
    }
    account.lose_responses(1);
    let at = UNIX_EPOCH + Duration::from_secs(7);
    backend.trash(CHUNK, &version(), at).unwrap();
    assert_eq!(backend.stat(CHUNK).unwrap().unwrap().trashed, Some(at));
    account.lose_responses(1);
    let deleted = backend.delete(&[(CHUNK.to_owned(), Some(version()))]);
    assert_eq!(deleted.unwrap(), [true]);

    account.lose_responses(2);
    assert_eq!(backend.append(LOG, 0, "ab".into()).unwrap(), 2);
    account.lose_responses(1);
    assert_eq!(backend.append(LOG, 2, "cd".into()).unwrap(), 4);
    assert_eq!(backend.get(LOG).unwrap().unwrap().1, "abcd");
}

#[test]
fn passing_faults_are_retried_and_lasting_ones_are_classified_and_counted() {
    let (account, backend, metrics) = simulated();
    let put = || backend.put(CHUNK, "a".into(), WriteCondition::Always);
    account.throttle(3);
    put().unwrap();
    account.expire_tokens();
    put().unwrap();
    account.set_full(true);
    assert_eq!(put().unwrap_err().kind, BackendErrorKind::Full);
    assert!(backend.get(CHUNK).unwrap().is_some());
    account.set_unreachable(true);
    let unreachable = backend.stat(CHUNK).unwrap_err();
    assert_eq!(unreachable.kind, BackendErrorKind::Unreachable);
    let counted = metrics.render();
    for (operation, outcome, count) in [
        ("put", "ok", 2),
        ("put", "throttled", 3),
        ("put", "denied", 1),
        ("put", "full", 1),
        ("stat", "unreachable", 7),
    ] {
        let labels = format!("operation=\"{operation}\",outcome=\"{outcome}\"");
        let line = format!("oast_store_requests_total{{{labels}}} {count}\n");
        assert!(counted.contains(&line), "{line} in {counted}");
    }
}

#[test]
fn wrong_settings_are_named_without_their_secrets() {
    let url = "https://acme.blob.core.windows.net/oast";
    assert!(check_settings(Some(url), &json!(null)).is_ok());
    let both = json!({ "sas_file": "a", "credential": { "kind": "managed-identity" } });
    for (url, table, part) in [
        (
            format!("{url}?sig=SECRET"),
            json!(null),
            "`store_azure.sas_file`",
        ),
        (url.to_owned(), json!({ "sas": "SECRET" }), "unknown field"),
        (url.to_owned(), both, "either"),
    ] {
        let said = error_chain(&check_settings(Some(&url), &table).unwrap_err()).to_string();
        assert!(said.contains(part) && !said.contains("SECRET"), "{said}");
    }
}

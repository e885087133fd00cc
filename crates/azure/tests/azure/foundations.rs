//! Calls, repetitions, operations, lists, tokens.

use std::time::Duration;

use oast_azure::compute::{ListResult, disks, groups, models, parse_model};
use oast_azure::problem::ours;
use oast_azure::{ArmCall, ArmName, LongRunningOperation, OperationError, OperationStart};
use oast_azure_sim::world::Settings;
use serde_json::{Value, json};

use super::bench::{Bench, LONG, REGION, class};

fn name(text: &str) -> ArmName {
    ArmName::new(text).expect("a name")
}

fn empty_disk() -> models::Disk {
    let creation = models::CreationData::new(models::creation_data::CreateOption::Empty);
    let mut disk = models::Disk::new(models::Resource::new(REGION.to_owned()));
    let mut properties = models::DiskProperties::new(creation);
    properties.disk_size_gb = Some(4);
    disk.properties = Some(properties);
    disk
}

fn put(bench: &Bench, disk: &str) -> ArmCall {
    disks::put(&bench.scope, &name(disk), empty_disk()).expect("a call")
}

async fn made(bench: &Bench, disk: &str) -> Result<Option<Value>, OperationError> {
    bench.azure.run(&put(bench, disk), LONG).await
}

fn running(begun: OperationStart) -> LongRunningOperation {
    match begun {
        OperationStart::Running(operation) => operation,
        OperationStart::Done(body) => panic!("done at once: {body:?}"),
    }
}

#[tokio::test]
async fn a_disk_is_made_read_listed_and_deleted() {
    let bench = Bench::new(Settings::default()).await;
    let body = made(&bench, "d").await.expect("made").expect("a body");
    let disk: models::Disk = parse_model(body).expect("a disk");
    assert_eq!(disk.properties.expect("properties").disk_size_gb, Some(4));
    let get = disks::get(&bench.scope, &name("D")).expect("a call");
    let body = bench
        .azure
        .read(&get, LONG)
        .await
        .expect("there, whatever the case");
    assert_eq!(body["properties"]["diskState"], "Unattached");
    let delete = disks::delete(&bench.scope, &name("d")).expect("a call");
    assert_eq!(bench.resources().len(), 2, "the group and the disk");
    bench.azure.run(&delete, LONG).await.expect("deleted");
    assert_eq!(bench.resources().len(), 1);
    let gone = bench.azure.read(&get, LONG).await.expect_err("gone");
    assert_eq!(
        (class(&gone), &*gone.code),
        ("not-found", "ResourceNotFound")
    );
    // Deleting what is absent is done.
    assert_eq!(bench.azure.run(&delete, LONG).await.expect("deleted"), None);
    assert!(bench.attempts() > 6);
}

#[tokio::test]
async fn an_operation_that_one_process_began_is_followed_by_another() {
    let bench = Bench::new(Settings {
        url_padding: 6000,
        ..Settings::default()
    })
    .await;
    bench.fault("PUT", "/disks/", json!({"slowMs": 744_000}));
    let begun = bench
        .azure
        .begin(&put(&bench, "d"), LONG)
        .await
        .expect("begun");
    // The ledger has it before the first poll.
    let stored = serde_json::to_string(&running(begun)).expect("JSON");
    assert!(stored.len() > 12_000, "both links, with their padding");
    let mut operation: LongRunningOperation = serde_json::from_str(&stored).expect("an operation");
    let began = bench.attempts();
    let early = bench
        .another()
        .follow(&mut operation, Duration::from_secs(60))
        .await;
    let Err(OperationError::Running { problem }) = early else {
        panic!("{early:?}");
    };
    assert_eq!(problem.code, ours::OUT_OF_TIME);
    let disk = bench
        .another()
        .follow(&mut operation, LONG)
        .await
        .expect("made");
    assert_eq!(
        disk.expect("a body")["properties"]["provisioningState"],
        "Succeeded"
    );
    // Every ten seconds after the first few; a bucket of 45 that refills 15 a minute is never
    // empty.
    let polls = bench.attempts() - began;
    assert!((70..=80).contains(&polls), "{polls} polls in 744 seconds");
}

#[tokio::test]
async fn without_a_retry_after_polls_are_as_rare_as_with_one() {
    let bench = Bench::new(Settings {
        no_retry_after_per_million: 1_000_000,
        ..Settings::default()
    })
    .await;
    bench.fault("PUT", "/disks/", json!({"slowMs": 3_600_000}));
    made(&bench, "d").await.expect("made in an hour");
    assert!(bench.attempts() < 400, "{}", bench.attempts());
}

#[tokio::test]
async fn creation_succeeds_despite_eventually_consistent_reads() {
    for seed in 1..20 {
        let bench = Bench::new(Settings {
            seed,
            appear_ms: 20_000,
            stale_ms: 20_000,
            vanish_ms: 20_000,
            ..Settings::default()
        })
        .await;
        let disk = made(&bench, "d").await.expect("made").expect("a body");
        assert_eq!(
            disk["properties"]["provisioningState"], "Succeeded",
            "seed {seed}"
        );
    }
}

#[tokio::test]
async fn a_lost_response_is_retried_for_a_put_but_not_for_a_post() {
    let bench = Bench::new(Settings::default()).await;
    for connection in ["cut", "cutAfter"] {
        bench.fault("PUT", "/disks/", json!({"connection": connection}));
        made(&bench, "d").await.expect("made at the second attempt");
    }
    bench.fault("GET", "/operations/", json!({"connection": "cut"}));
    made(&bench, "d").await.expect("polls are repeated");
    // An action of which nobody knows whether twice is as once.
    let target = disks::revoke_access(&bench.scope, &name("d"))
        .expect("a call")
        .target;
    let act = ArmCall::new(http::Method::POST, target);
    for connection in ["cut", "cutAfter"] {
        bench.fault("POST", "/disks/", json!({"connection": connection}));
        let before = bench.attempts();
        let open = bench.azure.send(&act, LONG).await.expect_err("no answer");
        assert_eq!((class(&open), &*open.code), ("transient", ours::NO_ANSWER));
        assert!(open.may_be_done);
        assert_eq!(bench.attempts() - before, 1);
    }
    // What was certainly not done is repeated.
    bench.fault(
        "POST",
        "/disks/",
        json!({"answer": {"status": 429, "code": "TooManyRequests", "retryAfter": 2}}),
    );
    bench
        .azure
        .send(&act, LONG)
        .await
        .expect("at the second attempt");
}

#[tokio::test]
async fn a_retry_after_beyond_the_deadline_is_returned_without_waiting() {
    let bench = Bench::new(Settings::default()).await;
    let refuse = |seconds: u64| {
        let answer = json!({"status": 429, "code": "OperationNotAllowed", "retryAfter": seconds});
        bench.fault("PUT", "/disks/", json!({"answer": answer}));
    };
    refuse(5);
    made(&bench, "d").await.expect("after five seconds");
    refuse(1200);
    let before = oast_daemon::clock::Clock::monotonic(&bench.clock);
    let minute = Duration::from_secs(60);
    let refused = bench
        .azure
        .send(&put(&bench, "d"), minute)
        .await
        .expect_err("not in time");
    assert_eq!(refused.retry_after(), Some(Duration::from_secs(1200)));
    assert_eq!(
        oast_daemon::clock::Clock::monotonic(&bench.clock),
        before,
        "nobody waited"
    );
}

#[tokio::test]
async fn a_throttled_call_is_retried_and_counted() {
    let mut bench = Bench::new(Settings::default()).await;
    made(&bench, "d").await.expect("made");
    bench.tell(
        "foreign",
        &json!({"policy": "CreateUpdateDisks3Min", "drain": true}),
    );
    made(&bench, "d").await.expect("made, later");
    bench.expected_refusals = 1;
    let attempts = bench.counts.attempts.lock().expect("counts").clone();
    assert_eq!(attempts.get(&("PUT".to_owned(), Some(429))), Some(&1));
}

#[tokio::test]
async fn a_token_that_expired_unseen_is_renewed_once() {
    let bench = Bench::new(Settings::default()).await;
    made(&bench, "d").await.expect("made");
    bench.tell("tokens", &json!({"expire": true}));
    made(&bench, "d").await.expect("with a new token");
    // A permanent rejection is not retried forever.
    bench.fault(
        "PUT",
        "/disks/",
        json!({"times": 9, "answer": {"status": 401, "code": "InvalidAuthenticationToken"}}),
    );
    let before = bench.attempts();
    let refused = bench
        .azure
        .send(&put(&bench, "d"), LONG)
        .await
        .expect_err("denied");
    assert_eq!(class(&refused), "denied");
    assert_eq!(bench.attempts() - before, 2);
}

#[tokio::test]
async fn errors_are_classified_and_keep_azures_message() {
    let bench = Bench::new(Settings::default()).await;
    bench.tell(
        "denials",
        &json!({"action": "Microsoft.Compute/disks/write"}),
    );
    let denied = made(&bench, "d").await.expect_err("denied");
    assert_eq!(
        (class(denied.problem()), &*denied.problem().code),
        ("denied", "AuthorizationFailed")
    );
    assert!(
        denied.to_string().contains("Microsoft.Compute/disks/write"),
        "{denied}"
    );
    assert!(denied.problem().request_id.is_some());
    bench.tell("denials", &json!({"action": "none"}));
    let nowhere = groups::get(&oast_azure::GroupScope::new("s", "nowhere").expect("a scope"));
    let absent = bench
        .azure
        .read(&nowhere, LONG)
        .await
        .expect_err("no group");
    assert_eq!(
        (class(&absent), &*absent.code),
        ("not-found", "ResourceGroupNotFound")
    );
}

#[tokio::test]
async fn a_failed_operation_reports_its_cause_and_succeeds_on_retry() {
    let bench = Bench::new(Settings::default()).await;
    for (code, wanted) in [
        ("ZonalAllocationFailed", "capacity"),
        ("OperationPreempted", "conflict"),
        ("InternalServerError", "transient"),
    ] {
        bench.fault(
            "PUT",
            "/disks/",
            json!({"fail": {"code": code, "message": "Words."}}),
        );
        let failed = made(&bench, "d").await.expect_err("failed");
        assert!(
            matches!(failed, OperationError::Failed { .. }),
            "{failed:?}"
        );
        assert_eq!(
            (class(failed.problem()), &*failed.problem().message),
            (wanted, "Words.")
        );
        made(&bench, "d").await.expect("made");
    }
}

#[tokio::test]
async fn a_list_is_read_over_its_pages_and_not_beyond_our_host() {
    let bench = Bench::new(Settings {
        page: 2,
        ..Settings::default()
    })
    .await;
    for disk in ["a", "b", "c", "d", "e"] {
        made(&bench, disk).await.expect("made");
    }
    let list = disks::list(&bench.scope).expect("a call");
    let all = bench.azure.list(&list, LONG).await.expect("a list");
    let listed: ListResult<models::Disk> = ListResult::of(all);
    let mut names: Vec<String> = listed
        .found
        .into_iter()
        .filter_map(|d| d.resource.name)
        .collect();
    names.sort();
    assert_eq!(names, ["a", "b", "c", "d", "e"]);
    let resources = groups::list_resources(&bench.scope);
    assert_eq!(
        bench
            .azure
            .list(&resources, LONG)
            .await
            .expect("a list")
            .len(),
        5
    );
    for (link, code) in [
        ("https://evil.example/next", ours::FOREIGN_LINK),
        (
            &*format!("https://management.azure.com{}", list.target),
            ours::UNREADABLE,
        ),
    ] {
        let body = json!({"value": [], "nextLink": link});
        bench.fault(
            "GET",
            "/disks",
            json!({"times": 2, "answer": {"status": 200, "body": body}}),
        );
        let refused = bench.azure.list(&list, LONG).await.expect_err(link);
        assert_eq!(refused.code, code);
        bench.forget_faults();
    }
}

#[tokio::test]
async fn no_call_leaves_our_host_whatever_its_target() {
    let bench = Bench::new(Settings::default()).await;
    for target in [
        "https://evil.example/x",
        "//evil.example/x",
        "http://management.azure.com/x",
    ] {
        let call = ArmCall::new(http::Method::GET, target);
        let refused = bench.azure.send(&call, LONG).await.expect_err(target);
        assert_eq!(refused.code, ours::FOREIGN_LINK);
    }
}

#[test]
fn no_log_line_of_any_level_shows_a_token() {
    let lines = Lines::default();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
        .with_writer(lines.clone())
        .finish();
    tracing::subscriber::with_default(subscriber, || {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(async {
            let bench = Bench::new(Settings::default()).await;
            bench.fault("PUT", "/disks/", json!({"connection": "cut"}));
            made(&bench, "d").await.expect("made");
        });
    });
    let text = String::from_utf8(lines.0.lock().expect("lines").clone()).expect("text");
    // The generated client's own debug line is there, and repetitions are told.
    assert!(text.contains("passed to the transport policy"), "{text}");
    assert!(text.contains("Retrying a call"), "{text}");
    // The simulator's tokens are JWTs.
    assert!(!text.contains("eyJ"), "{text}");
}

/// What was logged.
#[derive(Clone, Default)]
struct Lines(std::sync::Arc<std::sync::Mutex<Vec<u8>>>);

impl std::io::Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("lines").extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl tracing_subscriber::fmt::MakeWriter<'_> for Lines {
    type Writer = Lines;

    fn make_writer(&self) -> Lines {
        self.clone()
    }
}

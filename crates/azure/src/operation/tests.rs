//! Each way in which Azure begins and ends an operation, asked of the value alone.

use http::{HeaderMap, HeaderValue, Method};
use serde_json::json;

use super::*;
use crate::cloud::CloudSettings;

const HOST: &str = "https://management.azure.com";

fn cloud() -> CloudEndpoints {
    CloudSettings::default()
        .resolve()
        .expect("the public cloud")
}

fn reply(status: u16, body: Option<Value>, headers: &[(&'static str, &str)]) -> HttpReply {
    let mut reply = HttpReply {
        status,
        headers: HeaderMap::new(),
        body: body.map(|body| body.to_string()).unwrap_or_default().into(),
    };
    for (name, value) in headers {
        let value = HeaderValue::from_str(value).expect("a header");
        reply.headers.insert(*name, value);
    }
    reply
}

fn call(method: Method) -> ArmCall {
    let target = match method {
        Method::POST => "/subscriptions/s/a/deallocate?api-version=1",
        _ => "/subscriptions/s/a?api-version=1",
    };
    ArmCall::new(method, target)
}

fn operation(method: Method, answer: &HttpReply) -> LongRunningOperation {
    match parse_operation_start(&call(method), answer, &cloud()).expect("begun") {
        OperationStart::Running(operation) => operation,
        OperationStart::Done(body) => panic!("done with {body:?}"),
    }
}

const STATUS: (&str, &str) = (
    "azure-asyncoperation",
    "https://management.azure.com/op?t=1",
);
const RESULT: (&str, &str) = (
    "location",
    "https://management.azure.com/op?t=1&monitor=true",
);

fn says(status: &str) -> HttpReply {
    reply(200, Some(json!({"status": status})), &[])
}

fn absent() -> AzureError {
    AzureError::ours(ErrorClass::NotFound, "NotFound", "not here")
}

/// Takes one answer, which must not be an end.
fn step(operation: &mut LongRunningOperation, answer: &HttpReply) -> PollProgress {
    operation
        .apply_response(Ok(answer), &cloud())
        .expect("progress")
}

#[test]
fn a_write_finishes_when_its_status_succeeds_and_returns_the_resource() {
    let creating = json!({"properties": {"provisioningState": "Creating"}});
    let answer = reply(201, Some(creating), &[STATUS, ("retry-after", "7")]);
    let mut operation = operation(Method::PUT, &answer);
    assert_eq!(operation.wait, Some(Duration::from_secs(7)));
    assert_eq!(operation.next_url(), format!("{HOST}/op?t=1"));
    let running = reply(
        200,
        Some(json!({"status": "InProgress"})),
        &[("retry-after", "3")],
    );
    assert_eq!(
        step(&mut operation, &running),
        PollProgress::Wait(Some(Duration::from_secs(3)))
    );
    assert_eq!(step(&mut operation, &says("Succeeded")), PollProgress::Ask);
    assert_eq!(operation.next_url(), "/subscriptions/s/a?api-version=1");
    // The resource may show what was before, or nothing yet.
    let stale = json!({"properties": {"provisioningState": "Creating"}});
    assert!(matches!(
        step(&mut operation, &reply(200, Some(stale), &[])),
        PollProgress::Wait(None)
    ));
    let unseen = operation
        .apply_response(Err(absent()), &cloud())
        .expect("progress");
    assert_eq!(unseen, PollProgress::Wait(None));
    let made = json!({"properties": {"provisioningState": "Succeeded"}});
    let end = step(&mut operation, &reply(200, Some(made.clone()), &[]));
    assert_eq!(end, PollProgress::Done(Some(made)));
}

#[test]
fn a_failure_reported_with_status_200_keeps_azures_code_and_message() {
    let answer = reply(202, None, &[STATUS, RESULT]);
    for (code, class) in [
        ("ZonalAllocationFailed", ErrorClass::Capacity),
        ("OperationPreempted", ErrorClass::Conflict),
    ] {
        let mut operation = operation(Method::PUT, &answer);
        let body = json!({"status": "Failed", "error": {"code": code, "message": "Words."}});
        let failed = operation.apply_response(Ok(&reply(200, Some(body), &[])), &cloud());
        let Err(OperationError::Failed { problem }) = failed else {
            panic!("{failed:?}");
        };
        assert_eq!((problem.class, &*problem.code), (class, code));
        assert_eq!((problem.status, &*problem.message), (None, "Words."));
    }
}

#[test]
fn an_action_returns_the_body_of_its_location_or_its_output_or_nothing() {
    let mut both = operation(Method::POST, &reply(202, None, &[STATUS, RESULT]));
    assert_eq!(step(&mut both, &says("Succeeded")), PollProgress::Ask);
    assert!(both.next_url().ends_with("monitor=true"));
    let output = json!({"accessSAS": "https://x"});
    let end = step(&mut both, &reply(200, Some(output.clone()), &[]));
    assert_eq!(end, PollProgress::Done(Some(output.clone())));

    let mut status = operation(Method::POST, &reply(202, None, &[STATUS]));
    let body = json!({"status": "Succeeded", "properties": {"output": output.clone()}});
    let end = step(&mut status, &reply(200, Some(body), &[]));
    assert_eq!(end, PollProgress::Done(Some(output)));

    let mut location = operation(Method::POST, &reply(202, None, &[RESULT]));
    let moved = ("location", "https://management.azure.com/op?t=2");
    let wait = step(&mut location, &reply(202, None, &[moved]));
    assert_eq!(
        (wait, location.next_url()),
        (PollProgress::Wait(None), moved.1)
    );
    let end = step(&mut location, &reply(204, None, &[]));
    assert_eq!(end, PollProgress::Done(None));
}

#[test]
fn without_polling_links_the_resource_itself_is_polled() {
    let creating = json!({"properties": {"provisioningState": "Updating"}});
    let mut write = operation(Method::PUT, &reply(200, Some(creating.clone()), &[]));
    assert_eq!(write.phase, PollPhase::Resource);
    assert_eq!(
        step(&mut write, &reply(200, Some(creating), &[])),
        PollProgress::Wait(None)
    );
    let left = json!({"id": "/a", "properties": {"provisioningState": "Failed"}});
    let failed = write.apply_response(Ok(&reply(200, Some(left.clone()), &[])), &cloud());
    let Err(OperationError::Failed { problem }) = failed else {
        panic!("{failed:?}");
    };
    assert_eq!(problem.target.as_deref(), Some("/a"));
    // At once, too.
    assert!(
        parse_operation_start(&call(Method::PUT), &reply(200, Some(left), &[]), &cloud()).is_err()
    );
    let done = json!({"properties": {"provisioningState": "Succeeded"}});
    let done = parse_operation_start(&call(Method::PUT), &reply(200, Some(done), &[]), &cloud());
    assert!(matches!(done, Ok(OperationStart::Done(Some(_)))));

    let mut delete = operation(Method::DELETE, &reply(202, None, &[]));
    let lingering = reply(200, Some(json!({"id": "/a"})), &[]);
    assert_eq!(step(&mut delete, &lingering), PollProgress::Wait(None));
    let gone = delete
        .apply_response(Err(absent()), &cloud())
        .expect("an end");
    assert_eq!(gone, PollProgress::Done(None));
    let never = parse_operation_start(&call(Method::DELETE), &reply(204, None, &[]), &cloud());
    assert_eq!(never, Ok(OperationStart::Done(None)));
}

#[test]
fn an_expired_write_is_resolved_from_its_resource_and_an_expired_action_is_lost() {
    let answer = reply(202, None, &[STATUS, RESULT]);
    let unknown = |method: Method| {
        let mut operation = operation(method, &answer);
        // It may only have begun.
        for _ in 0..UNKNOWN_POLLS {
            let poll = operation.apply_response(Err(absent()), &cloud());
            assert_eq!(poll, Ok(PollProgress::Wait(None)));
        }
        let end = operation.apply_response(Err(absent()), &cloud());
        (operation, end)
    };
    let (write, end) = unknown(Method::PUT);
    assert_eq!(
        (end, write.phase),
        (Ok(PollProgress::Ask), PollPhase::Resource)
    );
    let (delete, end) = unknown(Method::DELETE);
    assert_eq!(
        (end, delete.phase),
        (Ok(PollProgress::Ask), PollPhase::Resource)
    );
    let (_, end) = unknown(Method::POST);
    assert!(matches!(end, Err(OperationError::Lost { .. })), "{end:?}");
    let nowhere = parse_operation_start(&call(Method::POST), &reply(202, None, &[]), &cloud());
    assert_eq!(nowhere.expect_err("lost").code, ours::OPERATION_LOST);
}

#[test]
fn a_link_to_another_host_is_not_followed() {
    for link in [
        "https://evil.example/op",
        "http://management.azure.com/op",
        "https://management.azure.com:444/op",
        "//evil.example/op",
        "https://management.azure.com@evil.example/op",
    ] {
        let answer = reply(202, None, &[("azure-asyncoperation", link)]);
        let refused = parse_operation_start(&call(Method::PUT), &answer, &cloud()).expect_err(link);
        assert_eq!(refused.code, ours::FOREIGN_LINK, "{link}");
        // Later, too.
        let mut operation = operation(Method::POST, &reply(202, None, &[RESULT]));
        let moved = reply(202, None, &[("location", link)]);
        assert!(
            operation.apply_response(Ok(&moved), &cloud()).is_err(),
            "{link}"
        );
    }
    let long = format!("{HOST}/op?c={}", "M".repeat(8 << 10));
    let answer = reply(202, None, &[("azure-asyncoperation", &long)]);
    assert_eq!(operation(Method::PUT, &answer).next_url(), long);
    let path = reply(202, None, &[("location", "/subscriptions/s/op?x=1")]);
    let next = operation(Method::DELETE, &path).next_url().to_owned();
    assert_eq!(next, format!("{HOST}/subscriptions/s/op?x=1"));
}

#[test]
fn an_operation_is_stored_and_read_by_another_process() {
    let answer = reply(202, None, &[STATUS, RESULT, ("retry-after", "10")]);
    let before = operation(Method::POST, &answer);
    let stored = serde_json::to_string(&before).expect("JSON");
    // Golden: what is in a ledger must be readable forever.
    let golden = "{\"verb\":\"act\",\"resource\":\"/subscriptions/s/a?api-version=1\",\
        \"status\":\"https://management.azure.com/op?t=1\",\
        \"result\":\"https://management.azure.com/op?t=1&monitor=true\",\"phase\":\"status\",\"misses\":0}";
    assert_eq!(stored, golden);
    let after: LongRunningOperation = serde_json::from_str(golden).expect("an operation");
    assert_eq!((after.next_url(), after.wait), (before.next_url(), None));
    // Links are signed: they are kept, not printed.
    assert!(!format!("{before:?}").contains("t=1"), "{before:?}");
}

#[test]
fn an_answer_that_cannot_be_read_does_not_end_an_operation() {
    let mut operation = operation(Method::PUT, &reply(202, None, &[STATUS]));
    let mut torn = says("InProgress");
    torn.body = torn.body.slice(..5);
    let answer = operation.apply_response(Ok(&torn), &cloud());
    assert!(
        matches!(answer, Err(OperationError::Running { .. })),
        "{answer:?}"
    );
    assert_eq!(step(&mut operation, &says("Succeeded")), PollProgress::Ask);
}

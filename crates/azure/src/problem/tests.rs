//! Each shape of error, in the words that were recorded or published.

use http::HeaderValue;
use serde_json::json;

use super::*;

fn reply(status: u16, body: &str, headers: &[(&'static str, &str)]) -> HttpReply {
    let mut reply = HttpReply {
        status,
        headers: HeaderMap::new(),
        body: body.to_owned().into(),
    };
    for (name, value) in headers {
        let value = HeaderValue::from_str(value).expect("a header");
        reply.headers.insert(*name, value);
    }
    reply
}

fn wrapped(status: u16, code: &str, message: &str) -> AzureError {
    let body = json!({"error": {"code": code, "message": message}}).to_string();
    AzureError::from_response(&reply(status, &body, &[]))
}

#[test]
fn throttling_is_known_with_and_without_its_envelope() {
    let inner = json!({
        "code": "OperationNotAllowed",
        "message": "The server rejected the request because too many requests have been received for this subscription.",
        "details": [{"code": "TooManyRequests", "target": "HighCostGet",
            "message": "{\"operationGroup\":\"HighCostGet\",\"allowedRequestCount\":300,\"measuredRequestCount\":1238}"}],
    });
    for body in [inner.clone(), json!({"error": inner})] {
        let headers = [("retry-after", "1200"), ("x-ms-request-id", "r-1")];
        let problem = AzureError::from_response(&reply(429, &body.to_string(), &headers));
        let wait = Some(Duration::from_secs(1200));
        assert_eq!(problem.class, ErrorClass::Throttled { retry_after: wait });
        assert_eq!(problem.code, "OperationNotAllowed");
        assert_eq!(problem.details[0].target.as_deref(), Some("HighCostGet"));
        assert_eq!(problem.request_id.as_deref(), Some("r-1"));
        assert!(problem.has_code("TooManyRequests"));
    }
}

#[test]
fn operation_not_allowed_is_classified_as_a_quota_error_by_its_message() {
    let quota = "Operation could not be completed as it results in exceeding approved Total Regional Cores quota. Additional details - Deployment Model: Resource Manager, Location: westeurope, Current Limit: 10, Current Usage: 8, Additional Required: 8, (Minimum) New Limit Required: 16.";
    assert_eq!(
        wrapped(409, "OperationNotAllowed", quota).class,
        ErrorClass::Quota
    );
    assert_eq!(
        wrapped(400, "OperationNotAllowed", quota).class,
        ErrorClass::Quota
    );
    let state = "Operation 'start' is not allowed on VM 'a' since the VM is generalized.";
    assert_eq!(
        wrapped(409, "OperationNotAllowed", state).class,
        ErrorClass::Permanent
    );
}

#[test]
fn a_409_is_a_conflict_only_if_the_resource_is_busy() {
    for code in ["Conflict", "OperationNotAllowed"] {
        for (message, class) in [
            ("Failed due to a concurrent request.", ErrorClass::Conflict),
            ("The VM is marked for deletion.", ErrorClass::Conflict),
            ("The disk is smaller than its image.", ErrorClass::Permanent),
        ] {
            let problem = wrapped(409, code, message);
            assert_eq!(problem.class, class, "{code}: {message}");
            assert!(!problem.is_precondition_failure());
        }
    }
    assert!(wrapped(412, "", "").is_precondition_failure());
}

#[test]
fn codes_decide_where_the_status_says_too_little() {
    let cases: [(u16, &str, ErrorClass); 19] = [
        (409, "SkuNotAvailable", ErrorClass::Capacity),
        (409, "SomethingNew", ErrorClass::Permanent),
        (409, "AnotherOperationInProgress", ErrorClass::Conflict),
        (412, "PreconditionFailed", ErrorClass::Conflict),
        (409, "PropertyChangeNotAllowed", ErrorClass::Permanent),
        (409, "ScopeLocked", ErrorClass::Denied),
        (403, "AuthorizationFailed", ErrorClass::Denied),
        (403, "RequestDisallowedByPolicy", ErrorClass::Denied),
        (401, "ExpiredAuthenticationToken", ErrorClass::Denied),
        (404, "ResourceNotFound", ErrorClass::NotFound),
        (404, "ResourceGroupNotFound", ErrorClass::NotFound),
        (404, "NotFound", ErrorClass::NotFound),
        (404, "SubscriptionNotFound", ErrorClass::Permanent),
        (404, "InvalidResourceType", ErrorClass::Permanent),
        (500, "InternalServerError", ErrorClass::Transient),
        (502, "", ErrorClass::Transient),
        (400, "InvalidParameter", ErrorClass::Permanent),
        (
            429,
            "SubscriptionRequestsThrottled",
            ErrorClass::Throttled { retry_after: None },
        ),
        (
            503,
            "ServerBusy",
            ErrorClass::Throttled { retry_after: None },
        ),
    ];
    for (status, code, class) in cases {
        assert_eq!(
            wrapped(status, code, "words").class,
            class,
            "{status} {code}"
        );
    }
}

#[test]
fn a_429_for_an_unready_reference_is_transient_and_not_throttling() {
    let body = json!({"error": {"code": "RetryableError", "message": "A retryable error occurred.",
        "details": [{"code": "ReferencedResourceNotProvisioned", "message": "Cannot proceed"}]}});
    let problem = AzureError::from_response(&reply(429, &body.to_string(), &[]));
    assert_eq!(problem.class, ErrorClass::Transient);
}

#[test]
fn a_404_without_an_error_code_is_not_classified_as_not_found() {
    for body in ["", "<html>404</html>", "{}"] {
        let problem = AzureError::from_response(&reply(404, body, &[]));
        assert_eq!(
            (problem.class, &*problem.code),
            (ErrorClass::Permanent, ours::NO_CODE)
        );
    }
    // Blobs say it in a header.
    let problem =
        AzureError::from_response(&reply(404, "", &[("x-ms-error-code", "BlobNotFound")]));
    assert_eq!(problem.class, ErrorClass::NotFound);
}

#[test]
fn the_inner_error_of_an_operation_determines_its_class() {
    let error = json!({"code": "ResourceOperationFailure", "message": "The resource operation completed with terminal provisioning state 'Failed'.",
        "details": [{"code": "ZonalAllocationFailed", "message": "Allocation failed.", "target": "7"}]});
    let problem = AzureError::of_operation(Some(&error), "Failed", &HeaderMap::new());
    assert_eq!(problem.class, ErrorClass::Capacity);
    assert_eq!(problem.details[0].target.as_deref(), Some("7"));
    let preempted = json!({"code": "OperationPreempted", "message": "Operation execution has been preempted by a more recent operation."});
    let problem = AzureError::of_operation(Some(&preempted), "Failed", &HeaderMap::new());
    assert_eq!(problem.class, ErrorClass::Conflict);
    let problem = AzureError::of_operation(None, "Canceled", &HeaderMap::new());
    assert_eq!(
        (problem.class, &*problem.code),
        (ErrorClass::Permanent, "OperationCanceled")
    );
}

#[test]
fn entra_and_blob_errors_keep_their_codes() {
    let body = json!({"error": "invalid_client", "error_description": "AADSTS7000215: Invalid client secret provided."});
    let problem = AzureError::from_response(&reply(401, &body.to_string(), &[]));
    assert_eq!(
        (problem.class, &*problem.code),
        (ErrorClass::Denied, "invalid_client")
    );
    assert!(problem.message.starts_with("AADSTS7000215"));
    let body = "<?xml version=\"1.0\"?><Error><Code>InvalidPageRange</Code><Message>The page range specified is invalid.</Message></Error>";
    let problem = AzureError::from_response(&reply(416, body, &[]));
    assert_eq!(
        (problem.class, &*problem.code),
        (ErrorClass::Permanent, "InvalidPageRange")
    );
}

#[test]
fn retry_after_is_parsed_in_each_of_its_forms() {
    let wait = |headers: &[(&'static str, &str)]| retry_after(&reply(429, "", headers).headers);
    assert_eq!(
        wait(&[("retry-after", "17")]),
        Some(Duration::from_secs(17))
    );
    let both = [("retry-after", "17"), ("x-ms-retry-after-ms", "250")];
    assert_eq!(wait(&both), Some(Duration::from_millis(250)));
    let date = [
        ("date", "Mon, 05 Jan 2026 08:00:00 GMT"),
        ("retry-after", "Mon, 05 Jan 2026 08:01:30 GMT"),
    ];
    assert_eq!(wait(&date), Some(Duration::from_secs(90)));
    assert_eq!(wait(&[("retry-after", "soon")]), None);
}

#[test]
fn error_messages_are_redacted_and_truncated() {
    let link = "cannot read https://md-1.blob/c?sig=AAAA ";
    let problem = wrapped(400, "BadRequest", &link.repeat(1000));
    assert!(!problem.to_string().contains("AAAA"));
    assert!(problem.message.chars().count() <= LONGEST_MESSAGE + 3);
}

//! Tokens against a wire that answers from a script, on a clock that a test moves.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use http::HeaderMap;
use oast_daemon::clock::ManualClock;
use oast_daemon::retry::SeededJitter;
use serde_json::{Value, json};

use super::fetch::FetchContext;
use super::*;
use crate::cloud::CloudSettings;
use crate::transport::{HttpReply, HttpRequest, HttpTransport, TransportError};

const AUDIENCE: &str = "https://management.azure.com";

/// Answers in order, and remembers what was asked.
#[derive(Debug, Default)]
struct Script {
    answers: Mutex<VecDeque<(u16, Value)>>,
    asked: Mutex<Vec<String>>,
}

#[async_trait]
impl HttpTransport for Script {
    async fn ask(&self, request: &HttpRequest) -> Result<HttpReply, TransportError> {
        let body = String::from_utf8_lossy(&request.body);
        let line = format!("{} {} {body}", request.method, request.url);
        self.asked.lock().expect("asked").push(line);
        let next = self.answers.lock().expect("answers").pop_front();
        let (status, body) = next.ok_or_else(|| TransportError::Unsent {
            host: "script".to_owned(),
            error: "the script is over".into(),
        })?;
        Ok(HttpReply {
            status,
            headers: HeaderMap::new(),
            body: body.to_string().into(),
        })
    }
}

struct Bench {
    script: Arc<Script>,
    clock: ManualClock,
    tokens: TokenCache,
}

impl Bench {
    fn new(credential: AzureCredential) -> Bench {
        let (script, clock) = (Arc::new(Script::default()), ManualClock::default());
        let means = FetchContext {
            wire: script.clone(),
            clock: Arc::new(clock.clone()),
            jitter: Arc::new(SeededJitter::new(1)),
        };
        let cloud = CloudSettings::default().resolve().expect("a cloud");
        Bench {
            tokens: TokenCache::new(credential, cloud, means),
            script,
            clock,
        }
    }

    fn answer(&self, status: u16, body: Value) {
        let mut answers = self.script.answers.lock().expect("answers");
        answers.push_back((status, body));
    }

    fn give(&self, token: &str, life: &str) {
        self.answer(200, json!({"access_token": token, "expires_in": life}));
    }

    fn asked(&self) -> Vec<String> {
        self.script.asked.lock().expect("asked").clone()
    }

    async fn token(&self) -> Result<String, TokenFetchError> {
        let bearer = self.tokens.token(AUDIENCE).await?;
        Ok(bearer.expose().clone())
    }
}

fn managed() -> AzureCredential {
    AzureCredential::ManagedIdentity { identity: None }
}

#[tokio::test]
async fn a_token_is_kept_renewed_early_and_serves_while_it_cannot_be_renewed() {
    let bench = Bench::new(managed());
    bench.give("one", "3600");
    assert_eq!(bench.token().await.expect("a token"), "one");
    bench.clock.advance(Duration::from_secs(3299));
    assert_eq!(bench.token().await.expect("the same"), "one");
    assert_eq!(bench.asked().len(), 1);
    // Five minutes before its end; the answer is no, and the old one still serves.
    bench.clock.advance(Duration::from_secs(1));
    bench.answer(400, json!({"error": "invalid_request"}));
    assert_eq!(bench.token().await.expect("the old one"), "one");
    assert_eq!(bench.token().await.expect("the old one"), "one");
    assert_eq!(bench.asked().len(), 2, "not again at once");
    bench.clock.advance(Duration::from_secs(30));
    bench.give("two", "3600");
    assert_eq!(bench.token().await.expect("the new one"), "two");
    // Past its end there is nothing to serve.
    bench.clock.advance(Duration::from_secs(3600));
    bench.answer(
        400,
        json!({"error": "invalid_request", "error_description": "Identity not found"}),
    );
    let refused = bench.token().await.expect_err("no token");
    assert!(!refused.is_transient());
    let said = refused.to_string();
    assert!(
        said.contains("Identity not found") && said.contains("managed identity"),
        "{said}"
    );
}

#[tokio::test]
async fn a_refused_token_is_thrown_away_unless_it_was_renewed_meanwhile() {
    let bench = Bench::new(managed());
    bench.give("one", "3600");
    let one = bench.tokens.token(AUDIENCE).await.expect("a token");
    bench.tokens.invalidate(AUDIENCE, &one);
    bench.give("two", "3600");
    assert_eq!(bench.token().await.expect("a new one"), "two");
    bench.tokens.invalidate(AUDIENCE, &one);
    assert_eq!(bench.token().await.expect("kept"), "two");
    assert_eq!(bench.asked().len(), 2);
}

#[tokio::test]
async fn concurrent_callers_share_one_token_request() {
    let bench = Bench::new(managed());
    bench.give("one", "3600");
    let all = futures_util::future::join_all((0..20).map(|_| bench.token())).await;
    assert!(
        all.iter()
            .all(|one| one.as_deref().is_ok_and(|token| token == "one"))
    );
    assert_eq!(bench.asked().len(), 1);
}

#[tokio::test]
async fn expires_on_is_used_when_the_metadata_service_returns_a_cached_token() {
    let bench = Bench::new(managed());
    // 2026-01-01T00:10:00Z, ten minutes after the clock's beginning, whatever its full life was.
    let ends = (1_767_225_600 + 600).to_string();
    let token =
        |name: &str| json!({"access_token": name, "expires_in": "86399", "expires_on": ends});
    bench.answer(200, token("old"));
    assert_eq!(bench.token().await.expect("a token"), "old");
    bench.clock.advance(Duration::from_secs(600));
    bench.answer(200, token("older"));
    assert_eq!(bench.token().await.expect("another"), "older");
    // By the date it is over already: then it is used for a minute and asked for again.
    bench.clock.advance(Duration::from_secs(20));
    assert_eq!(bench.token().await.expect("kept"), "older");
    assert_eq!(bench.asked().len(), 2);
}

#[tokio::test]
async fn each_identity_is_asked_for_by_its_own_name() {
    let ids = [
        (
            UserAssignedIdentity::ClientId("c-1".to_owned()),
            "client_id=c-1",
        ),
        (
            UserAssignedIdentity::ObjectId("o-1".to_owned()),
            "object_id=o-1",
        ),
        (
            UserAssignedIdentity::ResourceId("/r/1".to_owned()),
            "msi_res_id=%2Fr%2F1",
        ),
    ];
    for (id, wanted) in ids {
        let identity = Some(id);
        let bench = Bench::new(AzureCredential::ManagedIdentity { identity });
        bench.give("one", "3600");
        bench.token().await.expect("a token");
        let asked = &bench.asked()[0];
        assert!(asked.contains(wanted), "{asked}");
        let begins = "GET http://169.254.169.254/metadata/identity/oauth2/token?api-version=2018-02-01&resource=https%3A%2F%2Fmanagement.azure.com%2F";
        assert!(asked.starts_with(begins), "{asked}");
    }
}

#[tokio::test]
async fn a_rotated_token_file_is_reread_and_never_printed() {
    let folder = tempfile::tempdir().expect("a folder");
    let token_file = folder.path().join("token");
    let credential = AzureCredential::WorkloadIdentity {
        tenant: "t/../x".to_owned(),
        client_id: "app".to_owned(),
        token_file: token_file.clone(),
    };
    let bench = Bench::new(credential);
    let missing = bench.token().await.expect_err("no file");
    assert!(missing.to_string().contains("token"), "{missing}");
    std::fs::write(&token_file, "\n").expect("a file");
    let empty = bench.token().await.expect_err("nothing in it");
    assert!(empty.to_string().contains("it is empty"), "{empty}");
    for assertion in ["first+1", "second"] {
        std::fs::write(&token_file, format!("{assertion}\n")).expect("a file");
        bench.give("given", "100");
        bench.token().await.expect("a token");
        bench.clock.advance(Duration::from_secs(100));
    }
    let asked = bench.asked();
    // A tenant is one segment, whatever is in it.
    let begins = "POST https://login.microsoftonline.com/t%2F..%2Fx/oauth2/v2.0/token ";
    assert!(asked[0].starts_with(begins), "{}", asked[0]);
    assert!(
        asked[0].ends_with("client_assertion=first%2B1"),
        "{}",
        asked[0]
    );
    assert!(
        asked[1].ends_with("client_assertion=second"),
        "{}",
        asked[1]
    );
    let shown = format!("{:?}", bench.tokens);
    assert!(
        !shown.contains("given") && !shown.contains("second"),
        "{shown}"
    );
}

#[tokio::test]
async fn an_unreachable_metadata_service_is_reported_with_a_fix() {
    let bench = Bench::new(managed());
    let clock = bench.clock.clone();
    let ask = bench.token();
    tokio::pin!(ask);
    let unreachable = loop {
        tokio::select! {
            biased;
            end = &mut ask => break end.expect_err("nobody answers"),
            () = clock.wait_for_sleepers(1) => clock.advance(Duration::from_secs(1)),
        }
    };
    assert!(unreachable.is_transient());
    let said = unreachable.to_string();
    assert!(
        said.contains("the metadata service") && said.contains("client-secret"),
        "{said}"
    );
    assert!(bench.asked().len() > 3, "it was tried again");
}

#[test]
fn credentials_are_configured_by_name_and_unknown_keys_are_refused() {
    let read = |text: &str| serde_json::from_str::<AzureCredential>(text);
    let secret =
        read(r#"{"kind": "client-secret", "tenant": "t", "client_id": "c", "secret_file": "/s"}"#);
    assert!(
        matches!(secret, Ok(AzureCredential::ClientSecret { .. })),
        "{secret:?}"
    );
    let own = read(r#"{"kind": "managed-identity"}"#).expect("a credential");
    assert_eq!(own, managed());
    let assigned = read(r#"{"kind": "managed-identity", "identity": {"client-id": "x"}}"#);
    assert!(matches!(
        assigned,
        Ok(AzureCredential::ManagedIdentity { identity: Some(_) })
    ));
    // A secret in the configuration itself is not a way to configure it.
    let inline = r#"{"kind": "client-secret", "tenant": "t", "client_id": "c", "secret": "x"}"#;
    assert!(read(inline).is_err());
}

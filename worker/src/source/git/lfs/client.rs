//! The batch API and downloads of a Git LFS server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use oast_daemon::config::process_env;
use oast_daemon::secret::redact_urls;
use oast_http::{
    BlockingHttpClient, BlockingHttpResponse, HttpError, HttpOptions, HttpRequest, Method,
    ProxyServer, ProxySettings, StatusCode, TrustStore, printable_line,
};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{
    ANSWER_MAX, BATCH, CONNECTIONS, HttpServer, JSON, LfsPointer, ObjectCache, ObjectFailure,
    ObjectFailures, READ_TIMEOUT, RETRY_AFTER_BUDGET, parse_http_url,
};

#[derive(Serialize)]
struct BatchRequest<'a> {
    operation: &'static str,
    transfers: [&'static str; 1],
    #[serde(rename = "ref", skip_serializing_if = "Option::is_none")]
    reference: Option<GitRef>,
    objects: &'a [RequestedObject],
    hash_algo: &'static str,
}

#[derive(Serialize)]
struct GitRef {
    name: String,
}

#[derive(Serialize, Deserialize)]
struct RequestedObject {
    oid: String,
    size: u64,
}

#[derive(Deserialize)]
struct BatchResponse {
    #[serde(default)]
    objects: Vec<ResponseObject>,
}

#[derive(Deserialize)]
struct ResponseObject {
    oid: String,
    #[serde(default)]
    authenticated: bool,
    #[serde(default)]
    actions: BTreeMap<String, TransferAction>,
    error: Option<ObjectError>,
}

#[derive(Deserialize)]
struct ObjectError {
    #[serde(default)]
    code: u16,
    #[serde(default)]
    message: String,
}

/// A URL and the headers to request it with.
#[derive(Deserialize)]
pub(super) struct TransferAction {
    #[serde(default)]
    pub(super) href: String,
    #[serde(default)]
    pub(super) header: BTreeMap<String, String>,
    /// The URL is valid for a limited time.
    #[serde(default)]
    expires_in: Option<serde::de::IgnoredAny>,
    #[serde(default)]
    expires_at: Option<serde::de::IgnoredAny>,
}

/// A client for one server.
pub(super) struct LfsClient<'a> {
    pub(super) server: &'a HttpServer,
    client: BlockingHttpClient,
}

impl LfsClient<'_> {
    pub(super) fn new(
        server: &HttpServer,
        deferred_delays: Option<oast_http::DeferredDelays>,
        cancel: CancellationToken,
    ) -> Result<LfsClient<'_>, ObjectFailure> {
        let authorities = ["GIT_SSL_CAINFO", "SSL_CERT_FILE"]
            .into_iter()
            .filter_map(process_env);
        let mut options = HttpOptions {
            trust: TrustStore::replaced_by(authorities),
            idle_timeout: Some(READ_TIMEOUT),
            follow_redirects: true,
            retry_after_budget: RETRY_AFTER_BUDGET,
            deferred_delays,
            ..HttpOptions::default()
        };
        if let Some((filter, _)) = &server.egress {
            let filter = ProxyServer::parse(filter);
            let filter = filter.map_err(|err| {
                ObjectFailure::retryable(format!("cannot use the egress filter: {err}"))
            })?;
            options.proxies = ProxySettings::always(filter);
        }
        let client = BlockingHttpClient::new(options, cancel);
        Ok(LfsClient { server, client })
    }

    /// Fetches all objects and returns the failures.
    pub(super) fn fetch(
        &self,
        cache: &ObjectCache,
        full_ref: Option<&str>,
        missing: &[LfsPointer],
    ) -> ObjectFailures {
        let mut troubles = ObjectFailures::new();
        for some in missing.chunks(BATCH) {
            let objects = match self.request_batch(full_ref, some) {
                Ok(answer) => answer.objects,
                Err(trouble) => {
                    let all = some
                        .iter()
                        .map(|pointer| (pointer.clone(), trouble.clone()));
                    troubles.extend(all);
                    continue;
                }
            };
            let objects_by_oid: BTreeMap<&str, &ResponseObject> = objects
                .iter()
                .map(|object| (object.oid.as_str(), object))
                .collect();
            let next = AtomicUsize::new(0);
            let failed = Mutex::new(&mut troubles);
            std::thread::scope(|scope| {
                for _ in 0..CONNECTIONS.min(some.len()) {
                    scope.spawn(|| {
                        while let Some(pointer) = some.get(next.fetch_add(1, Ordering::Relaxed)) {
                            let object = objects_by_oid.get(pointer.oid.as_str()).copied();
                            if let Err(trouble) =
                                self.download_or_renew(cache, full_ref, pointer, object)
                            {
                                let mut failed =
                                    failed.lock().unwrap_or_else(PoisonError::into_inner);
                                failed.insert(pointer.clone(), trouble);
                            }
                        }
                    });
                }
            });
        }
        troubles
    }

    /// The server's name in a form that is safe to display.
    fn name(&self) -> String {
        redact_urls(self.server.url.as_str()).into_owned()
    }

    /// The failure for a destination that the egress filter blocked, if there is one.
    fn blocked(&self) -> Option<ObjectFailure> {
        let (_, egress) = self.server.egress.as_ref()?;
        let refusal = egress.refusals().into_iter().next()?;
        Some(ObjectFailure::permanent(format!(
            "{} (set in .lfsconfig) is {}; the operator can allow it with bake.proxy_allow",
            refusal.destination.host, refusal.why
        )))
    }

    fn send(
        &self,
        request: Result<HttpRequest, HttpError>,
    ) -> Result<BlockingHttpResponse, ObjectFailure> {
        let response = request.and_then(|request| self.client.send(&request));
        response.map_err(|err| {
            self.blocked().unwrap_or_else(|| {
                ObjectFailure::retryable(format!("{} is not responding: {err}", self.name()))
            })
        })
    }

    fn with_login(&self, request: HttpRequest) -> Result<HttpRequest, HttpError> {
        let mut headers = self.server.headers.iter();
        headers.try_fold(request, |request, (name, value)| {
            request.secret_header(name, value.expose())
        })
    }

    fn request_batch(
        &self,
        full_ref: Option<&str>,
        some: &[LfsPointer],
    ) -> Result<BatchResponse, ObjectFailure> {
        let requested_objects = some.iter().map(|pointer| RequestedObject {
            oid: pointer.oid.clone(),
            size: pointer.size,
        });
        let question = BatchRequest {
            operation: "download",
            transfers: ["basic"],
            reference: full_ref.map(|name| GitRef {
                name: name.to_owned(),
            }),
            objects: &requested_objects.collect::<Vec<_>>(),
            hash_algo: "sha256",
        };
        let question = serde_json::to_vec(&question).expect("texts and numbers are JSON");
        let url = format!(
            "{}/objects/batch",
            self.server.url.as_str().trim_end_matches('/')
        );
        let request = HttpRequest::post(&url, JSON, question)
            .and_then(|request| request.header("accept", JSON))
            .and_then(|request| self.with_login(request));
        let response = self.send(request)?;
        if !response.status().is_success() {
            return Err(self.refused(response.status(), response.explanation()));
        }
        let answer = response.into_bytes(ANSWER_MAX).map_err(|err| {
            let reason = format!("cannot read the response from {}: {err}", self.name());
            match err {
                HttpError::TooLarge { .. } => ObjectFailure::permanent(reason),
                _ => ObjectFailure::retryable(reason),
            }
        })?;
        serde_json::from_slice(&answer).map_err(|err| {
            ObjectFailure::permanent(format!("{} is not an LFS server: {err}", self.name()))
        })
    }

    fn refused(&self, status: StatusCode, explanation: Option<String>) -> ObjectFailure {
        if let Some(failure) = self.blocked() {
            return failure;
        }
        let name = self.name();
        // A 403 with an explanation is usually about a quota or a permission, not about the login.
        let advice = match explanation.is_none() || status == StatusCode::UNAUTHORIZED {
            true if self.server.egress.is_some() => "; check its login in the Repository's `lfs`",
            true => {
                "; check the Repository's `credentials`, or add a login for this server to `lfs`"
            }
            false => "",
        };
        let explanation = explanation.map_or_else(String::new, |text| format!(": {text}"));
        match status.as_u16() {
            401 | 403 => ObjectFailure::permanent(format!(
                "{name} denied access ({status}){explanation}{advice}"
            )),
            404 | 410 => ObjectFailure::permanent(format!(
                "there is no LFS server at {name} ({status}){explanation}"
            )),
            _ => ObjectFailure::retryable(format!("{name} responded with {status}{explanation}")),
        }
    }

    /// Downloads an object. If its link may have expired while earlier objects were downloaded,
    /// requests a new one.
    fn download_or_renew(
        &self,
        cache: &ObjectCache,
        full_ref: Option<&str>,
        pointer: &LfsPointer,
        object: Option<&ResponseObject>,
    ) -> Result<(), ObjectFailure> {
        let action = object.and_then(|object| object.actions.get("download"));
        let expires = action.is_some_and(|it| it.expires_in.is_some() || it.expires_at.is_some());
        match self.download(cache, pointer, object) {
            Err(_) if expires => {
                let renewed = self.request_batch(full_ref, std::slice::from_ref(pointer))?;
                let mut objects = renewed.objects.iter();
                self.download(cache, pointer, objects.find(|it| it.oid == pointer.oid))
            }
            result => result,
        }
    }

    fn download(
        &self,
        cache: &ObjectCache,
        pointer: &LfsPointer,
        object: Option<&ResponseObject>,
    ) -> Result<(), ObjectFailure> {
        let lacks = |detail: &str| {
            let name = self.name();
            let detail = match detail {
                "" => String::new(),
                detail => format!(" ({})", printable_line(detail)),
            };
            ObjectFailure::permanent(format!("{name} has no object {}{detail}", pointer.oid))
        };
        let object = object.ok_or_else(|| lacks(""))?;
        if let Some(error) = &object.error {
            return Err(match error.code {
                429 | 500.. => ObjectFailure::retryable(format!(
                    "{}: {}",
                    self.name(),
                    printable_line(&error.message)
                )),
                _ => lacks(&error.message),
            });
        }
        let action = object.actions.get("download").ok_or_else(|| lacks(""))?;
        let url = parse_http_url(&action.href)?;
        let is_own_origin = url.origin() == self.server.url.origin();
        let mut headers = action.header.iter();
        let mut request = headers.try_fold(
            HttpRequest::new(Method::GET, url),
            |request, (name, value)| request.header(name, value),
        );
        // Send no login if the object needs none or is on another host, which must not see our
        // credentials.
        let has_login = |name: &String| name.eq_ignore_ascii_case("authorization");
        let is_known = object.authenticated || action.header.keys().any(has_login);
        if !is_known && is_own_origin {
            request = request.and_then(|request| self.with_login(request));
        }
        let response = self.send(request)?;
        match response.status() {
            status if status.is_success() => cache.verify_and_insert(pointer, response),
            StatusCode::NOT_FOUND | StatusCode::GONE => Err(lacks("")),
            // The server chose this URL, and must not make us quote another service.
            status if !is_own_origin => Err(self.refused(status, None)),
            status => Err(self.refused(status, response.explanation())),
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_http::testing::ScriptedServer;

    use super::*;

    fn request_batch(responses: &[(&str, &str)]) -> Result<BatchResponse, ObjectFailure> {
        let url = ScriptedServer::start(responses).url("/lfs");
        let server = HttpServer::own(url.parse().unwrap(), None);
        LfsClient::new(&server, None, CancellationToken::new())?
            .request_batch(Some("refs/heads/main"), &[])
    }

    #[test]
    fn a_rate_limit_is_waited_out() {
        let limited = ("429 Too Many Requests\r\nRetry-After: 1", "");
        assert!(request_batch(&[limited, limited, ("200 OK", "{}")]).is_ok());
    }

    #[test]
    fn a_refusal_has_the_explanation_of_the_server_or_else_advice() {
        let reason = |body: &str| request_batch(&[("403 Forbidden", body)]).err().unwrap().why;
        let quota = reason(r#"{"message":"The LFS quota is used up."}"#);
        assert!(
            quota.ends_with("(403 Forbidden): The LFS quota is used up."),
            "{quota}"
        );
        assert!(reason("").contains("check the Repository's `credentials`"));
    }

    #[test]
    fn an_expired_link_is_requested_again() {
        // SHA-256 of `hello`.
        let oid = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";
        let files = ScriptedServer::start(&[("403 Forbidden", ""), ("200 OK", "hello")]);
        let download = serde_json::json!({ "href": files.url("/a"), "expires_in": 1 });
        let object = serde_json::json!({ "oid": oid, "actions": { "download": download } });
        let answer = serde_json::json!({ "objects": [object] }).to_string();
        let api = ScriptedServer::start(&[("200 OK", answer.as_str()); 2]);
        let server = HttpServer::own(api.url("/lfs").parse().unwrap(), None);
        let folder = tempfile::tempdir().unwrap();
        let pointer = LfsPointer {
            oid: oid.to_owned(),
            size: 5,
        };
        let cache = ObjectCache {
            path: folder.path().to_str().unwrap().into(),
            wanted: std::sync::Arc::new([pointer].into()),
        };
        let client = LfsClient::new(&server, None, CancellationToken::new()).unwrap();
        assert!(client.fetch(&cache, None, &cache.missing()).is_empty());
        assert_eq!(cache.missing(), []);
    }
}

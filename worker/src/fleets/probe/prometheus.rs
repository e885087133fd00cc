//! The Prometheus client of metric gates, over HTTP or HTTPS.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::config::process_env;
use oast_daemon::secret::redact_urls;
use oast_daemon::trace;
use oast_http::{HttpClient, HttpError, HttpOptions, HttpRequest, TrustStore};

use super::{BODY_MAX, GATE_AGENT, MetricSample, ProbedPage, percent_encode, value_of};

/// Maximum duration of one request.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A server with the Prometheus HTTP API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrometheusServer {
    /// The URL below which `/api/v1` is served.
    pub url: String,
    /// A file with `USER:PASSWORD` or a bearer token. It is read for each request, so that it can
    /// be rotated.
    pub credentials_file: Option<Utf8PathBuf>,
}

impl PrometheusServer {
    /// Selects the server of a gate. Pipelines choose `url` freely, so the worker's credentials go
    /// only to the worker's own server.
    #[must_use]
    pub fn select(url: Option<&str>, default: Option<&Self>) -> Option<Self> {
        let Some(url) = url else {
            return default.cloned();
        };
        let same = default.filter(|own| own.url.trim_end_matches('/') == url.trim_end_matches('/'));
        Some(Self {
            url: url.to_owned(),
            credentials_file: same.and_then(|own| own.credentials_file.clone()),
        })
    }

    /// Evaluates a query that must return one value.
    pub async fn query(&self, query: &str) -> MetricSample {
        let path = format!("/api/v1/query?query={}", percent_encode(query));
        match self.get(&path).await {
            Err(reason) => MetricSample::Nothing(reason),
            Ok(page) => value_of(&page),
        }
    }

    /// Requests a path below the server's URL.
    ///
    /// # Errors
    /// The reason why there is no response, or why the server refused the worker.
    pub async fn get(&self, path: &str) -> Result<ProbedPage, String> {
        let trust = TrustStore::replaced_by(process_env("SSL_CERT_FILE"));
        self.fetch(path, trust).await
    }

    async fn fetch(&self, path: &str, trust: TrustStore) -> Result<ProbedPage, String> {
        let url = self.url.trim_end_matches('/');
        let name = redact_urls(url);
        let failed = |err: HttpError| format!("query {name}: {err}");
        let mut request = HttpRequest::get(&format!("{url}{path}")).map_err(failed)?;
        if let Some(file) = &self.credentials_file {
            request = request
                .header("authorization", &read_auth_header(file)?)
                .map_err(failed)?;
        }
        if let Some(span) = trace::current_span() {
            request = request
                .header(trace::HEADER, &span.to_string())
                .map_err(failed)?;
        }
        let defaults = HttpOptions::within(QUERY_TIMEOUT);
        let client = HttpClient::new(HttpOptions {
            proxies: defaults.proxies.for_https_only(),
            trust,
            user_agent: GATE_AGENT,
            ..defaults
        });
        let mut response = client.send(&request).await.map_err(failed)?;
        let status = response.status.as_u16();
        if matches!(status, 401 | 403) {
            return Err(format!(
                "{name} rejected the worker's request with status {status}; set `prometheus` to \
                 this URL in the worker's configuration, and check `prometheus_credentials_file`"
            ));
        }
        let body = response.bytes(BODY_MAX).await.map_err(failed)?;
        Ok(ProbedPage { status, body })
    }
}

/// The value of the `Authorization` header. Errors never contain the file's content.
fn read_auth_header(file: &Utf8Path) -> Result<String, String> {
    let text = std::fs::read_to_string(file)
        .map_err(|err| format!("read prometheus_credentials_file {file}: {err}"))?;
    let text = text.trim_start_matches('\u{feff}').trim();
    if text.is_empty() || text.contains(char::is_control) {
        return Err(format!(
            "prometheus_credentials_file {file} must contain one line: USER:PASSWORD or a bearer \
             token"
        ));
    }
    Ok(match text.contains(':') {
        true => format!("Basic {}", BASE64.encode(text)),
        false => format!("Bearer {text}"),
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::TcpListener;
    use std::sync::Arc;
    use std::thread::JoinHandle;

    use rustls::pki_types::PrivatePkcs8KeyDer;

    use super::*;

    const VALUE: &str = r#"{"data":{"resultType":"scalar","result":[0,"0.25"]}}"#;

    /// Answers one request and returns its head.
    fn respond(mut stream: impl Read + Write, status: u16) -> String {
        let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let length = VALUE.len();
        let response = format!("HTTP/1.1 {status} X\r\nContent-Length: {length}\r\n\r\n{VALUE}");
        // A client that distrusts the certificate has already disconnected.
        let _ = stream
            .write_all(response.as_bytes())
            .and_then(|()| stream.flush());
        head.join("\n")
    }

    /// Starts a server for one request. The returned store trusts its certificate.
    fn serve(
        scheme: &'static str,
        status: u16,
    ) -> (PrometheusServer, TrustStore, JoinHandle<String>) {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let der = BASE64.encode(issued.cert.der());
        let pem = format!("-----BEGIN CERTIFICATE-----\n{der}\n-----END CERTIFICATE-----\n");
        let trust = TrustStore::default()
            .with_authorities(pem.as_bytes())
            .unwrap();
        let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
        #[expect(
            deprecated,
            reason = "ring has no post-quantum algorithms; see rustls in Cargo.toml"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![issued.cert.der().clone()], key.into())
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = PrometheusServer {
            url: format!("{scheme}://{}/prom/", listener.local_addr().unwrap()),
            credentials_file: None,
        };
        let serving = move || {
            let (stream, _) = listener.accept().unwrap();
            if scheme == "http" {
                return respond(stream, status);
            }
            let connection = rustls::ServerConnection::new(Arc::new(config)).unwrap();
            respond(rustls::StreamOwned::new(connection, stream), status)
        };
        let thread = std::thread::Builder::new().name("prometheus".to_owned());
        (server, trust, thread.spawn(serving).unwrap())
    }

    #[tokio::test]
    async fn a_metric_is_read_over_tls_with_either_kind_of_credentials() {
        let folder = tempfile::tempdir().unwrap();
        let file = Utf8Path::from_path(folder.path()).unwrap().join("login");
        for (text, header) in [
            ("ada:pw\r\n", "authorization: Basic YWRhOnB3"),
            ("t0ken\n", "authorization: Bearer t0ken"),
        ] {
            std::fs::write(&file, text).unwrap();
            let (mut server, trust, request) = serve("https", 200);
            server.credentials_file = Some(file.clone());
            let page = server.fetch("/api/v1/query?query=up", trust).await.unwrap();
            assert_eq!(value_of(&page), MetricSample::Value(0.25));
            let head = request.join().unwrap();
            assert!(
                head.starts_with("GET /prom/api/v1/query?query=up "),
                "{head}"
            );
            assert!(head.contains(header), "{head}");
        }
    }

    #[tokio::test]
    async fn an_untrusted_certificate_and_a_refused_login_are_named() {
        let (plain, ..) = serve("http", 200);
        assert_eq!(plain.query("up").await, MetricSample::Value(0.25));
        for (scheme, status, cause) in [
            ("https", 200, "certificate"),
            ("http", 401, "prometheus_credentials_file"),
        ] {
            let (server, ..) = serve(scheme, status);
            let sample = server.query("up").await;
            let is_named = matches!(&sample, MetricSample::Nothing(why) if why.contains(cause));
            assert!(is_named, "{sample:?}");
        }
    }

    #[test]
    fn credentials_go_only_to_the_configured_server() {
        let own = PrometheusServer {
            url: "https://metrics.example/".to_owned(),
            credentials_file: Some("/etc/oast/login".into()),
        };
        let has_credentials = |url| {
            let server = PrometheusServer::select(url, Some(&own)).unwrap();
            server.credentials_file.is_some()
        };
        assert!(has_credentials(None) && has_credentials(Some("https://metrics.example")));
        for other in [
            "http://metrics.example",
            "https://metrics.example.org",
            "https://metrics.example/admin",
        ] {
            assert!(!has_credentials(Some(other)), "{other}");
        }
    }
}

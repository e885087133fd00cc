//! Issues the signed tokens that docker-registry verifies.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::{Value, json};

use super::run;

/// The name of the issuer and of the registry in a token.
const NAME: &str = "test";
/// The expiry of every token: 1 January 2100.
const EXPIRY: u64 = 4_102_444_800;

/// A token service on loopback. Dropping it ends it.
#[derive(Debug)]
pub(super) struct TokenService {
    address: SocketAddr,
    certificate: PathBuf,
    is_stopped: Arc<AtomicBool>,
}

struct TokenIssuer {
    key: PathBuf,
    /// The certificate in base64.
    chain: String,
    /// The `Authorization` of the one user.
    authorization: String,
}

impl TokenService {
    /// Starts a service that keeps its key in `folder` and knows one `USER:PASSWORD`.
    pub(super) fn start(folder: &Path, login: &str) -> TokenService {
        let (key, certificate) = (folder.join("token.key"), folder.join("token.pem"));
        let mut request = Command::new("openssl");
        request.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes"]);
        request.args(["-subj", "/CN=test", "-keyout"]).arg(&key);
        let pem = run(&mut request, &[]);
        std::fs::write(&certificate, &pem).expect("a writable folder");
        let pem = String::from_utf8_lossy(&pem);
        let issuer = TokenIssuer {
            key,
            chain: pem.lines().filter(|line| !line.starts_with('-')).collect(),
            authorization: format!("Basic {}", STANDARD.encode(login)),
        };
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let service = TokenService {
            address: listener.local_addr().expect("an address"),
            certificate,
            is_stopped: Arc::default(),
        };
        let is_stopped = service.is_stopped.clone();
        let serve = move || {
            let streams = listener.incoming().flatten();
            for stream in streams.take_while(|_| !is_stopped.load(Ordering::SeqCst)) {
                issuer.respond(stream);
            }
        };
        let thread = std::thread::Builder::new().name("token-service".to_owned());
        thread.spawn(serve).expect("a thread");
        service
    }

    pub(super) fn host(&self) -> String {
        self.address.to_string()
    }

    /// The `auth` section of a registry that trusts this service.
    pub(super) fn auth_section(&self) -> Value {
        json!({ "token": {
            "realm": format!("http://{}/token", self.address),
            "service": NAME,
            "issuer": NAME,
            "rootcertbundle": self.certificate,
        } })
    }
}

impl Drop for TokenService {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // This wakes the thread.
        let _ = TcpStream::connect(self.address);
    }
}

impl TokenIssuer {
    fn respond(&self, mut stream: TcpStream) {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let target = head.first().and_then(|line| line.split(' ').nth(1));
        let query = target.and_then(|target| target.split_once('?'));
        let mut headers = head.iter().filter_map(|line| line.split_once(": "));
        let login = headers.find(|(name, _)| name.eq_ignore_ascii_case("authorization"));
        let (status, body) = match login {
            Some((_, given)) if given != self.authorization => (
                "401 Unauthorized",
                json!({ "message": "incorrect user name or password" }),
            ),
            _ => {
                let token = self.token(query.map_or("", |(_, query)| query), login.is_some());
                ("200 OK", json!({ "token": token }))
            }
        };
        let body = body.to_string();
        let length = body.len();
        let response = format!(
            "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
        );
        // The client may have given up.
        let _ = stream.write_all(response.as_bytes());
    }

    /// A token for the scopes of a query.
    fn token(&self, query: &str, is_user: bool) -> String {
        let pairs = url::form_urlencoded::parse(query.as_bytes());
        let access = pairs.filter_map(|(key, scope)| {
            let (name, actions) = scope.strip_prefix("repository:")?.rsplit_once(':')?;
            let is_granted = is_user || (name.starts_with("library/") && actions == "pull");
            let actions: Vec<&str> = actions.split(',').collect();
            let grant = json!({ "type": "repository", "name": name, "actions": actions });
            (key == "scope" && is_granted).then_some(grant)
        });
        let access: Vec<Value> = access.collect();
        let header = json!({ "typ": "JWT", "alg": "RS256", "x5c": [self.chain] });
        let claims = json!({ "iss": NAME, "aud": NAME, "exp": EXPIRY, "access": access });
        let parts = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let payload = parts.join(".");
        let mut signing = Command::new("openssl");
        signing.args(["dgst", "-sha256", "-sign"]).arg(&self.key);
        let signature = run(&mut signing, payload.as_bytes());
        format!("{payload}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

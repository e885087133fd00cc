//! Runs Debian's docker-registry on loopback, and pushes to it with skopeo.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use oast_daemon::config::process_env;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::token_service::TokenService;
use super::{TestImage, run};

const TLS_KEY: &str = "server.key";
const TLS_CERTIFICATE: &str = "server.pem";

/// A registry on loopback. Dropping it ends the process and deletes its images.
#[derive(Debug)]
pub struct TestRegistry {
    host: String,
    /// `USER:PASSWORD`.
    login: Option<String>,
    tokens: Option<TokenService>,
    process: Child,
    folder: TempDir,
}

/// The registry's program. `cargo xtask test` unpacks it, because its package starts a service.
pub(super) fn program() -> String {
    let folder = process_env("OAST_DOCKER_REGISTRY");
    format!(
        "{}/docker-registry",
        folder.as_deref().unwrap_or("/usr/bin")
    )
}

impl TestRegistry {
    /// A registry without authentication.
    pub fn start() -> TestRegistry {
        TestRegistry::launch(temporary_folder(), None, None)
    }

    /// A registry without authentication that speaks HTTPS. Its self-signed certificate is written
    /// to `certificate`.
    pub fn with_tls(certificate: &Path) -> TestRegistry {
        let folder = temporary_folder();
        let mut request = Command::new("openssl");
        request.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes"]);
        request.args([
            "-subj",
            "/CN=registry",
            "-addext",
            "subjectAltName=IP:127.0.0.1",
        ]);
        request.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
        let pem = run(request.arg("-keyout").arg(folder.path().join(TLS_KEY)), &[]);
        for path in [certificate, &folder.path().join(TLS_CERTIFICATE)] {
            fs::write(path, &pem).expect("a writable folder");
        }
        TestRegistry::launch(folder, None, None)
    }

    /// A registry with basic authentication.
    pub fn with_login(user: &str, password: &str) -> TestRegistry {
        let folder = temporary_folder();
        let path = folder.path().join("htpasswd");
        let mut hashing = Command::new("htpasswd");
        hashing.args(["-c", "-i", "-B", "-C", "4"]);
        run(hashing.arg(&path).arg(user), password.as_bytes());
        let auth = json!({ "htpasswd": { "realm": "test", "path": path } });
        TestRegistry::launch(folder, Some(auth), Some(format!("{user}:{password}")))
    }

    /// A registry with token login. Anonymous tokens can pull from `library/` and nothing else.
    pub fn with_tokens(user: &str, password: &str) -> TestRegistry {
        let (folder, login) = (temporary_folder(), format!("{user}:{password}"));
        let tokens = TokenService::start(folder.path(), &login);
        let mut registry = TestRegistry::launch(folder, Some(tokens.auth_section()), Some(login));
        registry.tokens = Some(tokens);
        registry
    }

    fn launch(folder: TempDir, auth: Option<Value>, login: Option<String>) -> TestRegistry {
        let mut config = json!({
            "version": "0.1",
            "storage": { "filesystem": { "rootdirectory": folder.path().join("data") } },
            "http": { "addr": "127.0.0.1:0", "secret": "test" },
        });
        let [key, certificate] = [TLS_KEY, TLS_CERTIFICATE].map(|name| folder.path().join(name));
        if key.exists() {
            config["http"]["tls"] = json!({ "key": key, "certificate": certificate });
        }
        if let Some(auth) = auth {
            config["auth"] = auth;
        }
        let path = folder.path().join("config.yml");
        fs::write(&path, config.to_string()).expect("a writable folder");
        let log = File::create(folder.path().join("log")).expect("a writable folder");
        let mut command = Command::new(program());
        command.arg("serve").arg(path);
        command.stdout(log.try_clone().expect("a free descriptor"));
        let mut registry = TestRegistry {
            host: String::new(),
            login,
            tokens: None,
            process: command.stderr(log).spawn().expect("docker-registry starts"),
            folder,
        };
        let host = (0..6000).find_map(|_| {
            std::thread::park_timeout(Duration::from_millis(10));
            let log = registry.log();
            let (host, _) = log.split_once("listening on ")?.1.split_once(['"', ','])?;
            Some(host.to_owned())
        });
        registry.host = host.unwrap_or_else(|| panic!("no registry: {}", registry.log()));
        registry
    }

    /// `127.0.0.1:PORT`.
    pub fn host(&self) -> String {
        self.host.clone()
    }

    /// `http://127.0.0.1:PORT`, for a registry without TLS.
    pub fn url(&self) -> String {
        format!("http://{}", self.host)
    }

    /// The `127.0.0.1:PORT` of the token service. A worker needs it in `bake.proxy_allow`.
    pub fn token_host(&self) -> Option<String> {
        self.tokens.as_ref().map(TokenService::host)
    }

    /// Pushes an image as `REPOSITORY:TAG`, and returns the digest of its manifest.
    pub fn push(&self, name: &str, image: &TestImage) -> String {
        self.push_with(name, &[image], &[])
    }

    /// Pushes the images of several platforms under one tag, and returns the digest that it names.
    /// `options` are those of `skopeo copy`, such as `--format=v2s2`.
    pub fn push_with(&self, name: &str, images: &[&TestImage], options: &[&str]) -> String {
        let layout = temporary_folder();
        TestImage::write_layout(images, layout.path());
        let digest = layout.path().join("digest");
        let mut copy = Command::new("skopeo");
        copy.args(["--insecure-policy", "copy", "--quiet", "--all"]);
        copy.args(["--dest-tls-verify=false", "--dest-compress-level=1"]);
        copy.args(
            self.login
                .iter()
                .map(|login| format!("--dest-creds={login}")),
        );
        copy.args(options).arg("--digestfile").arg(&digest);
        copy.arg(format!("oci:{}", layout.path().display()));
        run(copy.arg(format!("docker://{}/{name}", self.host)), &[]);
        fs::read_to_string(digest).expect("skopeo writes the digest")
    }

    /// The output of `skopeo inspect` with `options` for `REPOSITORY:TAG`.
    pub fn inspect(&self, name: &str, options: &[&str]) -> Value {
        let mut inspect = Command::new("skopeo");
        inspect
            .args(["inspect", "--tls-verify=false"])
            .args(options);
        inspect.args(self.login.iter().map(|login| format!("--creds={login}")));
        let output = run(inspect.arg(format!("docker://{}/{name}", self.host)), &[]);
        serde_json::from_slice(&output).expect("skopeo prints JSON")
    }

    /// The file in which the registry keeps a blob or a manifest.
    pub fn blob_file(&self, digest: &str) -> PathBuf {
        let digits = digest.trim_start_matches("sha256:");
        let blobs = self.folder.path().join("data/docker/registry/v2/blobs");
        blobs.join(format!("sha256/{}/{digits}/data", &digits[..2]))
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }
}

impl Drop for TestRegistry {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn temporary_folder() -> TempDir {
    let folder = tempfile::Builder::new()
        .prefix("oast-test-registry-")
        .tempdir();
    folder.expect("a temporary folder")
}

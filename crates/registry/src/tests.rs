//! Pulls from a real registry, with skopeo as the judge, and from scripted servers that misbehave.

use std::io::Read as _;
use std::time::Duration;

use camino::Utf8Path;
use oast_http::testing::ScriptedServer;
use oast_http::{BlockingHttpClient, HttpOptions, ProxySettings};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::testing::{TestImage, TestRegistry, have_registry};
use crate::*;

/// A machine with a blob cache.
struct Puller(TempDir);

impl Puller {
    fn new() -> Puller {
        Puller(tempfile::tempdir().unwrap())
    }

    fn open(&self, url: &str, name: &str, login: Option<&str>) -> RemoteRepository {
        let options = HttpOptions {
            proxies: ProxySettings::default(),
            follow_redirects: true,
            retry_after_budget: Duration::from_secs(60),
            ..HttpOptions::default()
        };
        RemoteRepository::new(
            url.parse().unwrap(),
            name.to_owned(),
            login.and_then(|login| RegistryCredentials::parse(None, login)),
            BlockingHttpClient::without_cancellation(options),
            BlobCache::new(Utf8Path::from_path(self.0.path()).unwrap(), 1 << 30),
        )
    }
}

fn image(text: &str) -> TestImage {
    let image = TestImage::empty().architecture("amd64");
    let image = image.file("/etc/common", 0o644, "common").new_layer();
    image.file("/etc/own", 0o644, text)
}

fn downloads(repository: &RemoteRepository, image: &RemoteImage) -> Vec<bool> {
    let layers = repository.layers(image).unwrap();
    layers.iter().map(|layer| layer.downloaded > 0).collect()
}

/// An image with one layer, whose blob is `content`.
fn one_layer(content: &str) -> RemoteImage {
    let digest = digest::sha256_of(content.as_bytes());
    RemoteImage {
        layers: vec![RemoteLayer {
            digest: digest.clone(),
            size: content.len() as u64,
            content: digest.clone(),
            is_foreign: false,
        }],
        digest: digest.clone(),
        manifest: digest,
        settings: OciSettings::default(),
    }
}

#[test]
fn every_format_and_platform_resolves_as_skopeo_reports() {
    if !have_registry() {
        return;
    }
    let registry = TestRegistry::with_login("ada", "pass:word");
    let settings =
        json!({ "Env": ["A=b=c"], "Cmd": ["run", "it"], "ExposedPorts": { "80/tcp": {} } });
    let amd = image("amd").config(settings);
    let arm = image("arm").architecture("arm64");
    let puller = Puller::new();
    let repository = puller.open(&registry.url(), "shop/web", Some("ada:pass:word"));
    for (tag, images, option) in [
        ("oci", &[&amd][..], "--format=oci"),
        ("docker", &[&amd][..], "--format=v2s2"),
        ("index", &[&arm, &amd][..], "--format=oci"),
        ("list", &[&arm, &amd][..], "--format=v2s2"),
    ] {
        let name = format!("shop/web:{tag}");
        let pushed = registry.push_with(&name, images, &[option]);
        let found = repository.resolve(tag, "amd64").unwrap();
        let judged = registry.inspect(&name, &["--override-arch=amd64"]);
        assert_eq!(judged["Digest"], found.digest, "{tag}");
        let blobs = found.layers.iter().map(|layer| layer.digest.as_str());
        assert_eq!(judged["Layers"], blobs.collect::<Value>(), "{tag}");
        assert_eq!(judged["Env"], json!(found.settings.env), "{tag}");
        assert_eq!(found.settings.cmd, ["run", "it"]);
        assert_eq!(found.settings.exposed_ports, ["80/tcp"]);
        assert_eq!(repository.resolve(&pushed, "amd64").unwrap(), found);
        for (mut pulled, layer) in repository
            .layers(&found)
            .unwrap()
            .into_iter()
            .zip(&found.layers)
        {
            let mut bytes = Vec::new();
            pulled.file.read_to_end(&mut bytes).unwrap();
            assert_eq!(
                bytes,
                std::fs::read(registry.blob_file(&layer.digest)).unwrap()
            );
        }
        match (repository.resolve(tag, "arm64"), images.len()) {
            (Ok(other), 2) => assert_ne!(other.manifest, found.manifest),
            (Err(RegistryError::Platform { found, .. }), 1) => assert_eq!(found, "linux/amd64"),
            (outcome, _) => panic!("{tag}: {outcome:?}"),
        }
    }
    for login in [None, Some("ada:wrong")] {
        let outcome = puller
            .open(&registry.url(), "shop/web", login)
            .resolve("oci", "amd64");
        assert!(
            matches!(outcome, Err(RegistryError::Denied { .. })),
            "{outcome:?}"
        );
    }
    let missing = repository.resolve("none", "amd64").unwrap_err();
    assert!(matches!(missing, RegistryError::NotFound { .. }));
    assert!(
        missing.to_string().contains("manifest unknown"),
        "{missing}"
    );
}

#[test]
fn tokens_authorize_pulls_and_the_cache_does_not_bypass_authorization() {
    if !have_registry() {
        return;
    }
    let registry = TestRegistry::with_tokens("ada", "hunter2");
    registry.push("library/base:1", &image("public"));
    let digest = registry.push("shop/web:1", &image("private"));
    let puller = Puller::new();

    let public = puller.open(&registry.url(), "library/base", None);
    let base = public.resolve("1", "amd64").unwrap();
    assert_eq!(downloads(&public, &base), [true, true]);
    let private = puller.open(&registry.url(), "shop/web", Some("ada:hunter2"));
    let web = private.resolve("1", "amd64").unwrap();
    assert_eq!(downloads(&private, &web), [false, true]);
    assert_eq!(downloads(&private, &web), [false, false]);

    for login in [None, Some("ada:guess-1")] {
        let outsider = puller.open(&registry.url(), "shop/web", login);
        let error = outsider.resolve(&digest, "amd64").unwrap_err();
        assert!(matches!(error, RegistryError::Denied { .. }), "{error}");
    }
    // A manifest elsewhere may list the private blob, which is cached.
    let error = public.layers(&web).unwrap_err();
    assert!(matches!(error, RegistryError::NotFound { .. }), "{error}");
}

#[test]
fn a_moved_tag_is_seen_and_damaged_content_is_refused() {
    if !have_registry() {
        return;
    }
    let registry = TestRegistry::start();
    let puller = Puller::new();
    let repository = puller.open(&registry.url(), "web", None);
    let first = registry.push("web:1", &image("first"));
    assert_eq!(repository.resolve("1", "amd64").unwrap().digest, first);
    let second = registry.push("web:1", &image("second"));
    let found = repository.resolve("1", "amd64").unwrap();
    assert_eq!(found.digest, second);
    assert_eq!(repository.resolve(&first, "amd64").unwrap().digest, first);

    let blob = registry.blob_file(&found.layers[1].digest);
    let intact = std::fs::read(&blob).unwrap();
    std::fs::write(&blob, vec![0; intact.len()]).unwrap();
    let error = repository.layers(&found).unwrap_err();
    assert!(
        matches!(error, RegistryError::WrongDigest { .. }),
        "{error}"
    );
    std::fs::write(&blob, intact).unwrap();
    assert_eq!(downloads(&repository, &found), [false, true]);
}

#[test]
fn the_test_images_can_be_pushed_and_pulled() {
    if !have_registry() {
        return;
    }
    let (registry, puller) = (TestRegistry::start(), Puller::new());
    let repository = puller.open(&registry.url(), "base", None);
    for (stand_in, layers) in [(TestImage::musl(), 2), (TestImage::distroless(), 1)] {
        registry.push("base:1", &stand_in.architecture("amd64"));
        let found = repository.resolve("1", "amd64").unwrap();
        assert_eq!(downloads(&repository, &found), vec![true; layers]);
    }
}

#[test]
fn a_cached_image_costs_one_head_request() {
    let config = json!({ "os": "linux", "architecture": "amd64" }).to_string();
    let manifest =
        json!({ "config": { "digest": digest::sha256_of(config.as_bytes()) } }).to_string();
    let head = format!(
        "200 OK\r\nDocker-Content-Digest: {}",
        digest::sha256_of(manifest.as_bytes())
    );
    let server = ScriptedServer::start(&[
        ("502 Bad Gateway", ""),
        (&head, ""),
        ("200 OK", &manifest),
        ("200 OK", &config),
        (&head, ""),
    ]);
    let puller = Puller::new();
    let repository = puller.open(&server.url(""), "web", None);
    let first = repository.resolve("1", "amd64").unwrap();
    assert_eq!(repository.resolve("1", "amd64").unwrap(), first);
    let requests = server.requests();
    let methods: Vec<_> = requests
        .iter()
        .filter_map(|r| r.split(' ').next())
        .collect();
    assert_eq!(methods, ["head", "head", "get", "get", "head"]);
}

#[test]
fn a_rate_limit_and_a_substituted_manifest_are_named() {
    let limit = "429 Too Many Requests\r\nRetry-After: 21600";
    let body = r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"pull limit reached"}]}"#;
    let server =
        ScriptedServer::start(&[(limit, ""), (limit, body), ("200 OK", ""), ("200 OK", "{}")]);
    let puller = Puller::new();
    let repository = puller.open(&server.url(""), "web", None);
    assert_eq!(
        repository.resolve("1", "amd64").unwrap_err().to_string(),
        "the registry's rate limit was reached (429 Too Many Requests: pull limit reached)"
    );
    let error = repository
        .resolve(&digest::sha256_of(b"other"), "amd64")
        .unwrap_err();
    assert!(
        matches!(error, RegistryError::WrongDigest { .. }),
        "{error}"
    );
}

#[test]
fn an_expired_token_is_renewed_and_no_login_follows_a_redirect() {
    let tokens = ScriptedServer::start(&[
        ("200 OK", r#"{"token":"first"}"#),
        ("200 OK", r#"{"token":"","access_token":"second"}"#),
    ]);
    let challenge = format!(
        "401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"{}\",scope=\"registry:catalog:*\"",
        tokens.url("/token")
    );
    let storage = ScriptedServer::start(&[("200 OK", "one"), (&challenge, "")]);
    let redirect = format!(
        "307 Temporary Redirect\r\nLocation: {}",
        storage.url("/blob")
    );
    let server = ScriptedServer::start(&[
        (&challenge, ""),
        (&redirect, ""),
        (&challenge, ""),
        ("200 OK", "two"),
        (&redirect, ""),
    ]);
    let puller = Puller::new();
    let repository = puller.open(&server.url(""), "web", Some("ada:hunter2"));
    assert_eq!(downloads(&repository, &one_layer("one")), [true]);
    assert_eq!(downloads(&repository, &one_layer("two")), [true]);
    let error = repository.layers(&one_layer("three")).unwrap_err();
    assert!(matches!(error, RegistryError::Denied { .. }), "{error}");

    assert!(server.requests()[3].contains("authorization: bearer second"));
    assert!(
        storage
            .requests()
            .iter()
            .all(|request| !request.contains("authorization"))
    );
    assert_eq!(tokens.requests().len(), 2);
    assert!(tokens.requests()[0].starts_with("get /token?scope=repository%3aweb%3apull "));
}

#[test]
fn a_registry_behind_a_vanity_host_gets_a_token_but_no_password() {
    let tokens = ScriptedServer::start(&[("200 OK", r#"{"token":"anonymous"}"#)]);
    let challenge = format!(
        "401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"{}\"",
        tokens.url("/token")
    );
    let real = ScriptedServer::start(&[(&challenge, ""), ("200 OK", "one")]);
    let redirect = format!(
        "307 Temporary Redirect\r\nLocation: {}",
        real.url("/v2/acme/web/blobs/sha256:0")
    );
    let vanity = ScriptedServer::start(&[(&redirect, "")]);
    let puller = Puller::new();
    let repository = puller.open(&vanity.url(""), "web", Some("ada:hunter2"));
    assert_eq!(downloads(&repository, &one_layer("one")), [true]);
    assert!(real.requests()[1].contains("authorization: bearer anonymous"));
    let request = &tokens.requests()[0];
    assert!(
        request.contains("scope=repository%3aacme%2fweb%3apull ")
            && !request.contains("authorization")
    );
}

#[test]
fn the_scope_that_a_proxy_names_is_requested_too_but_only_for_pulling() {
    let tokens = ScriptedServer::start(&[("200 OK", r#"{"token":"both"}"#)]);
    let challenge = format!(
        "401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"{}\",scope=\"repository:behind:pull,push\"",
        tokens.url("/token")
    );
    let server = ScriptedServer::start(&[(&challenge, ""), ("200 OK", "one")]);
    let puller = Puller::new();
    let repository = puller.open(&server.url(""), "web", None);
    assert_eq!(downloads(&repository, &one_layer("one")), [true]);
    let scopes = "?scope=repository%3aweb%3apull&scope=repository%3abehind%3apull ";
    assert!(tokens.requests()[0].contains(scopes));
}

#[test]
fn a_foreign_layer_that_the_registry_lacks_is_named_as_such() {
    let server = ScriptedServer::start(&[("404 Not Found", "")]);
    let (puller, mut image) = (Puller::new(), one_layer("one"));
    image.layers[0].is_foreign = true;
    let error = puller
        .open(&server.url(""), "web", None)
        .layers(&image)
        .unwrap_err();
    assert!(error.to_string().contains("is foreign"), "{error}");
}

#[test]
fn an_interrupted_download_continues_and_an_endless_one_is_stopped() {
    // The chunked body ends without its last chunk.
    let broken = ("200 OK\r\nTransfer-Encoding: chunked", "3\r\nabc\r\n");
    let server = ScriptedServer::start(&[
        broken,
        ("206 Partial Content", "def"),
        broken,
        ("200 OK", "abcxyz"),
        ("200 OK", "far too long"),
    ]);
    let puller = Puller::new();
    let repository = puller.open(&server.url(""), "web", None);
    assert_eq!(downloads(&repository, &one_layer("abcdef")), [true]);
    assert!(server.requests()[1].contains("range: bytes=3-"));
    assert_eq!(downloads(&repository, &one_layer("abcxyz")), [true]);
    let error = repository.layers(&one_layer("short")).unwrap_err();
    assert!(
        error.to_string().contains("more than the expected 5 bytes"),
        "{error}"
    );
}

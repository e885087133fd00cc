//! Pulls from the simulated container registry with the worker's identity.

use std::io::read_to_string;

use camino::Utf8Path;
use oast_azure_sim::services::identity::Assignment;
use oast_azure_sim::services::registry::PULL;
use oast_azure_sim::time::Pace;
use oast_http::{BlockingHttpClient, HttpOptions, ProxySettings};
use oast_registry::{BlobCache, RegistryError, RemoteRepository};
use serde_json::json;
use url::Url;

use crate::Bench;

#[tokio::test(flavor = "multi_thread")]
async fn the_workers_identity_pulls_from_a_registry_once_it_has_the_role() {
    let bench = Bench::new().await;
    let grant = |action: &str| {
        let role = Assignment::read(&json!({ "scope": "/subscriptions/s", "actions": [action] }));
        bench.sim.world().identity.assign(role.expect("a role"));
    };
    {
        let mut world = bench.sim.world();
        // On the bench's fast clock, a token would last three seconds.
        world.clock.set(Pace::Scaled(1), bench.sim.now());
        let layer = world.registry.add("shop/web", None, b"layer");
        let config =
            json!({ "os": "linux", "architecture": "amd64", "rootfs": { "diff_ids": [layer] } });
        let config = world
            .registry
            .add("shop/web", None, config.to_string().as_bytes());
        let manifest =
            json!({ "config": { "digest": config }, "layers": [{ "digest": layer, "size": 5 }] });
        world
            .registry
            .add("shop/web", Some("1"), manifest.to_string().as_bytes());
    }
    let origin = bench.table["cloud"]["manager"]
        .as_str()
        .expect("an address");
    let origin = Url::parse(origin).expect("a URL");
    let login = bench.worker.machines.registry_login(&origin).await;
    let folder = tempfile::tempdir().expect("a folder");
    let options = HttpOptions {
        proxies: ProxySettings::default(),
        ..HttpOptions::default()
    };
    let repository = RemoteRepository::new(
        origin,
        "shop/web".to_owned(),
        Some(login.expect("a login")),
        BlockingHttpClient::without_cancellation(options),
        BlobCache::new(Utf8Path::from_path(folder.path()).expect("a path"), 1 << 20),
    );

    grant("Microsoft.Compute/*");
    let refused = repository.resolve("1", "amd64");
    assert!(
        matches!(refused, Err(RegistryError::Denied { .. })),
        "{refused:?}"
    );
    grant(PULL);
    let image = repository.resolve("1", "amd64").expect("an image");
    let layers = repository.layers(&image).expect("its layers");
    assert_eq!(read_to_string(&layers[0].file).expect("text"), "layer");
}

//! The login to a container registry survives a worker's death and an expired token.

use oast_worker::bake::cloud::CloudBaker as _;
use serde_json::json;
use url::Url;

use crate::farm::{Death, Farm, Stage};

fn origin() -> Url {
    Url::parse("https://acme.registry.invalid").expect("a URL")
}

#[tokio::test]
async fn a_registry_login_that_dies_at_any_call_leaves_nothing_and_can_be_repeated() {
    let stage = Stage::new();
    let (farm, origin) = (Farm::new(&stage).await, origin());
    let resources = farm.bench.resources();
    // The calls are the identity's token and its exchange.
    for (calls, death) in [0, 1]
        .into_iter()
        .flat_map(|calls| [(calls, Death::Before), (calls, Death::After)])
    {
        let (worker, wire) = farm.worker(calls, death);
        tokio::select! {
            _ = worker.bakes.registry_login(&origin) => {}
            () = wire.dead.notified() => {}
        }
        assert!(wire.is_dead(), "{death:?} call {calls}");
        let (next, _) = farm.worker(i64::MAX, death);
        let login = next.bakes.registry_login(&origin).await.expect("a login");
        assert!(login.password.expose().starts_with("acr-refresh-"));
    }
    assert_eq!(farm.bench.resources(), resources);
}

#[tokio::test]
async fn a_registry_login_renews_its_token_and_needs_tls() {
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let (worker, _) = farm.worker(i64::MAX, Death::Before);
    worker
        .bakes
        .registry_login(&origin())
        .await
        .expect("a login");
    farm.bench.tell("tokens", &json!({ "expire": true }));
    worker
        .bakes
        .registry_login(&origin())
        .await
        .expect("a login with a new token");
    let plain = Url::parse("http://acme.registry.invalid").expect("a URL");
    let error = worker
        .bakes
        .registry_login(&plain)
        .await
        .expect_err("no TLS");
    assert!(format!("{error:?}").contains("must use https"), "{error:?}");
}

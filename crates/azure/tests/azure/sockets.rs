//! The same over real connections, in the clear and under TLS.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use oast_azure::compute::groups;
use oast_azure::{
    AzureClient, AzureCredential, ClientOptions, CloudSettings, ConnectionPool, GroupScope,
    HttpRequest, HttpTransport, NoMeter, OpenGate, PollingPolicy, TransportError,
};
use oast_azure_sim::serve::{Sim, Tls, serve};
use oast_azure_sim::time::Pace;
use oast_azure_sim::world::Settings;
use oast_daemon::clock::SystemClock;
use oast_daemon::retry::SeededJitter;
use oast_http::testing::CompanyProxy;
use url::Url;

const ANYWHERE: ([u8; 4], u16) = ([127, 0, 0, 1], 0);
const WITHIN: Duration = Duration::from_secs(60);

fn client(address: &str, authorities: &[u8]) -> AzureClient {
    let pool = ConnectionPool::new(authorities).expect("a pool");
    client_over(pool, address, address)
}

fn client_over(pool: ConnectionPool, manager: &str, metadata: &str) -> AzureClient {
    let settings = CloudSettings {
        manager: Some(manager.to_owned()),
        metadata: Some(metadata.to_owned()),
        ..CloudSettings::default()
    };
    AzureClient::new(ClientOptions {
        cloud: settings.resolve().expect("a cloud"),
        credential: AzureCredential::ManagedIdentity { identity: None },
        wire: Arc::new(pool),
        clock: SystemClock::shared(),
        jitter: Arc::new(SeededJitter::new(7)),
        // Real time, in which a second of the world takes less than two milliseconds.
        polling: PollingPolicy {
            least: Duration::from_millis(1),
            usual: Duration::from_millis(20),
        },
        gate: Arc::new(OpenGate),
        meter: Arc::new(NoMeter),
    })
}

async fn world(tls: Option<Tls>) -> String {
    let settings = Settings {
        pace: Pace::Scaled(600),
        ..Settings::default()
    };
    let scheme = if tls.is_some() { "https" } else { "http" };
    let served = serve(Sim::new(settings), SocketAddr::from(ANYWHERE), tls).await;
    format!("{scheme}://localhost:{}", served.expect("a port").port())
}

async fn group_comes_and_goes(azure: &AzureClient) {
    let scope = GroupScope::new("s", "g").expect("a scope");
    let put = groups::put(&scope, "westeurope", &std::collections::BTreeMap::new());
    azure.run(&put, WITHIN).await.expect("made");
    azure
        .read(&groups::get(&scope), WITHIN)
        .await
        .expect("there");
    azure
        .run(&groups::delete(&scope), WITHIN)
        .await
        .expect("deleted");
}

#[tokio::test]
async fn the_client_works_over_a_connection_in_the_clear_to_this_machine() {
    group_comes_and_goes(&client(&world(None).await, b"")).await;
}

#[tokio::test]
async fn the_client_works_under_tls_with_an_authority_that_it_is_told_to_trust() {
    let tls = Tls::new().expect("keys");
    let authority = tls.authority_pem.clone();
    let address = world(Some(tls)).await;
    group_comes_and_goes(&client(&address, authority.as_bytes())).await;
    // Without being told, it speaks to nobody.
    let pool = ConnectionPool::new(b"").expect("a pool");
    let url = Url::parse(&address).expect("an address");
    let refused = pool.ask(&HttpRequest::new(http::Method::GET, url)).await;
    let Err(broken @ TransportError::Unsent { .. }) = refused else {
        panic!("{refused:?}");
    };
    assert!(!broken.may_be_done());
}

#[tokio::test]
async fn calls_go_through_a_company_proxy_and_metadata_requests_bypass_it() {
    let Some(proxy) = CompanyProxy::start("") else {
        return;
    };
    let tls = Tls::new().expect("keys");
    let authority = tls.authority_pem.clone();
    let manager = world(Some(tls)).await;
    // The same simulator stands in for the metadata service, under another name.
    let metadata = manager.replace("localhost", "127.0.0.1");
    let pool = |password: &str| {
        ConnectionPool::with_proxies(authority.as_bytes(), proxy.settings(password))
            .expect("a pool")
    };
    group_comes_and_goes(&client_over(
        pool(CompanyProxy::PASSWORD),
        &manager,
        &metadata,
    ))
    .await;
    let mut tunnels = proxy.requests();
    tunnels.dedup();
    let target = manager.trim_start_matches("https://");
    assert_eq!(tunnels, [format!("CONNECT {target} HTTP/1.1")]);

    let request = HttpRequest::new(http::Method::POST, Url::parse(&manager).expect("a URL"));
    let error = pool("not-the-password")
        .ask(&request)
        .await
        .expect_err("a refusal");
    assert!(!error.may_be_done());
    let message = oast_daemon::telemetry::error_chain(&error).to_string();
    assert!(message.contains("requires valid credentials"), "{message}");
    assert!(!message.contains("not-the-password"), "{message}");
}

#[tokio::test]
async fn a_refused_connection_is_distinguished_from_a_missing_response() {
    let listener = TcpListener::bind(SocketAddr::from(ANYWHERE)).expect("a port");
    let address = listener.local_addr().expect("an address");
    let pool = ConnectionPool::new(b"").expect("a pool");
    let url = Url::parse(&format!("http://{address}/")).expect("an address");
    let request = HttpRequest::new(http::Method::POST, url);
    // Takes the question, and goes.
    let deaf = std::thread::spawn(move || {
        let (stream, _) = listener.accept().expect("a connection");
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).expect("a line");
        line
    });
    let open = pool.ask(&request).await.expect_err("no answer");
    assert!(open.may_be_done(), "{open}");
    assert!(deaf.join().expect("a thread").starts_with("POST / "));
    let closed = pool.ask(&request).await.expect_err("nobody");
    assert!(!closed.may_be_done(), "{closed}");
}

#[tokio::test]
async fn calls_one_after_another_share_a_connection() {
    let listener = TcpListener::bind(SocketAddr::from(ANYWHERE)).expect("a port");
    let address = listener.local_addr().expect("an address");
    let connections = Arc::new(AtomicUsize::new(0));
    let counted = connections.clone();
    std::thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            counted.fetch_add(1, Ordering::Relaxed);
            let mut writer = stream.try_clone().expect("a handle");
            let mut lines = BufReader::new(stream).lines();
            while let Some(Ok(line)) = lines.next() {
                if line.is_empty() {
                    let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}";
                    writer.write_all(answer).expect("an answer");
                }
            }
        }
    });
    let pool = ConnectionPool::new(b"").expect("a pool");
    let url = Url::parse(&format!("http://{address}/")).expect("an address");
    for _ in 0..10 {
        let reply = pool
            .ask(&HttpRequest::new(http::Method::GET, url.clone()))
            .await;
        assert_eq!(&reply.expect("an answer").body[..], b"{}");
    }
    assert_eq!(connections.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_write_without_a_body_says_that_it_has_none() {
    let listener = TcpListener::bind(SocketAddr::from(ANYWHERE)).expect("a port");
    let address = listener.local_addr().expect("an address");
    let heads = std::thread::spawn(move || {
        let (stream, _) = listener.accept().expect("a connection");
        let mut writer = stream.try_clone().expect("a handle");
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        let mut head = || {
            let head: Vec<String> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
            writer.write_all(answer).expect("an answer");
            head
        };
        [head(), head(), head()]
    });
    let pool = ConnectionPool::new(b"").expect("a pool");
    let url = Url::parse(&format!("http://{address}/")).expect("an address");
    for method in [http::Method::POST, http::Method::PUT, http::Method::GET] {
        let request = HttpRequest::new(method, url.clone());
        pool.ask(&request).await.expect("an answer");
    }
    let [post, put, get] = heads.join().expect("a thread");
    let says = |head: &[String]| head.iter().any(|line| line == "content-length: 0");
    assert!(
        says(&post) && says(&put) && !says(&get),
        "{post:?} {put:?} {get:?}"
    );
}

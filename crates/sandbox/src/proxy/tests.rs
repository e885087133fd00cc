//! The egress proxy behind tinyproxy, with curl as the step.

use std::os::fd::AsFd;

use oast_daemon::clock::SystemClock;
use oast_daemon::testing::have_program;
use oast_http::testing::{CompanyProxy, ScriptedServer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use super::*;

const OK: (&str, &str) = ("200 OK", "hello");

fn egress(upstream: ProxySettings, allow: &[&str], remote_dns: bool) -> EgressProxy {
    let policy = EgressPolicy {
        allow: allow.iter().map(|text| text.parse().unwrap()).collect(),
        deny: Vec::new(),
    };
    let tasks = TaskRegistry::new(SystemClock::shared(), Default::default());
    EgressProxy::new(policy, tasks, SystemClock::shared()).with_upstream(upstream, remote_dns)
}

fn company_proxy(directives: &str) -> Option<CompanyProxy> {
    CompanyProxy::start(directives).filter(|_| have_program("curl"))
}

/// Runs curl and returns its output and errors.
async fn curl(arguments: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.env_clear()
        .args(["-qsS", "--max-time", "60"])
        .args(arguments);
    let output = curl.output().await.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

async fn step(egress: &EgressProxy, arguments: &[&str]) -> String {
    let listener = StdListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let _handle = egress.serve(listener).unwrap();
    curl(&[&["--proxy", &address], arguments].concat()).await
}

#[tokio::test]
async fn requests_and_tunnels_pass_the_company_proxy_by_name() {
    let Some(company) = company_proxy("") else {
        return;
    };
    let server = ScriptedServer::start(&[OK; 3]);
    let host = format!("localhost:{}", server.address.port());
    let egress = egress(company.settings(CompanyProxy::PASSWORD), &[&host], false);
    let url = format!("http://{host}/a?b");
    assert_eq!(step(&egress, &[&url, &url]).await, "hellohello");
    assert_eq!(step(&egress, &["--proxytunnel", &url]).await, "hello");
    let (get, connect) = (
        format!("GET {url} HTTP/1.1"),
        format!("CONNECT {host} HTTP/1.1"),
    );
    assert_eq!(company.requests(), [get.clone(), get, connect]);
    assert!(!server.requests().concat().contains("proxy-authorization"));
}

#[tokio::test]
async fn a_forbidden_address_never_reaches_the_company_proxy() {
    let Some(company) = company_proxy("") else {
        return;
    };
    let server = ScriptedServer::start(&[OK]);
    let egress = egress(company.settings(CompanyProxy::PASSWORD), &[], true);
    for host in ["127.0.0.1", "localhost", "[::ffff:7f00:1]"] {
        let url = format!("http://{host}:{}/", server.address.port());
        let output = step(&egress, &[&url]).await;
        assert!(output.contains("is not reachable from a step"), "{output}");
        let output = step(&egress, &["--proxytunnel", &url]).await;
        assert!(output.contains("403"), "{output}");
    }
    assert_eq!((company.requests().len(), server.requests().len()), (0, 0));
}

#[tokio::test]
async fn a_name_that_only_the_company_proxy_resolves_needs_remote_dns() {
    let server = ScriptedServer::start(&[OK]);
    // The company's proxy hands this domain to the server without resolving it.
    let rule = format!("Upstream http {} \".invalid\"", server.address);
    let Some(company) = company_proxy(&rule) else {
        return;
    };
    // DNS cannot encode so long a label, so the lookup fails without a query.
    let url = format!("http://{}.invalid/", "a".repeat(64));
    let settings = company.settings(CompanyProxy::PASSWORD);
    let output = step(&egress(settings.clone(), &[], false), &[&url]).await;
    assert!(output.contains("bake.proxy_remote_dns"), "{output}");
    assert!(company.requests().is_empty());
    assert_eq!(step(&egress(settings, &[], true), &[&url]).await, "hello");
}

#[tokio::test]
async fn a_step_can_neither_reflect_nor_supply_the_credentials_of_the_company_proxy() {
    let Some(company) = company_proxy("") else {
        return;
    };
    let server = ScriptedServer::start(&[OK]);
    let (host, url) = (server.address.to_string(), server.url("/"));
    let signed_in = egress(company.settings(CompanyProxy::PASSWORD), &[&host], false);
    let output = step(&signed_in, &["--request", "TRACE", &url]).await;
    assert!(output.contains("TRACE is not forwarded"), "{output}");
    assert!(company.requests().is_empty());

    let anonymous = ProxyServer::parse(&company.address.to_string()).unwrap();
    let anonymous = egress(ProxySettings::always(anonymous), &[&host], false);
    let login = format!("ada:{}", CompanyProxy::PASSWORD);
    let output = step(&anonymous, &["--proxy-user", &login, &url]).await;
    assert!(output.contains("requires valid credentials"), "{output}");
    assert!(server.requests().is_empty());
}

#[tokio::test]
async fn an_allowed_mirror_on_this_machine_bypasses_the_proxy_variables() {
    let Some(company) = company_proxy("") else {
        return;
    };
    let server = ScriptedServer::start(&[OK; 2]);
    let variables = |name: &str| (name == "all_proxy").then(|| company.address.to_string());
    let upstream = ProxySettings::from_variables(&variables);
    let egress = egress(upstream, &[&server.address.to_string()], false);
    assert_eq!(step(&egress, &[&server.url("/")]).await, "hello");
    assert_eq!(
        step(&egress, &["--proxytunnel", &server.url("/")]).await,
        "hello"
    );
    assert!(company.requests().is_empty());
}

#[tokio::test]
async fn plain_http_of_a_vm_is_forwarded_to_the_host_that_it_connected_to() {
    let Some(company) = company_proxy("ConnectPort 443") else {
        return;
    };
    let server = ScriptedServer::start(&[OK]);
    let host = server.address.to_string();
    let egress = egress(company.settings(CompanyProxy::PASSWORD), &[&host], false);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/a", listener.local_addr().unwrap());
    let (state, origin) = (egress.shared(), host.parse().ok());
    let _task = egress.accept(listener, move |stream| {
        state.clone().connection(stream, origin.clone())
    });
    assert_eq!(curl(&[&url]).await, "hello");
    assert_eq!(
        company.requests(),
        [format!("GET http://{host}/a HTTP/1.1")]
    );
}

#[tokio::test]
async fn a_redirected_connection_reaches_the_company_proxy_by_name() {
    let server = ScriptedServer::start(&[OK]);
    let rules = format!(
        "ConnectPort 443\nUpstream http {} \".invalid\"",
        server.address
    );
    let Some(company) = company_proxy(&rules) else {
        return;
    };
    let host = format!("{}.invalid", "a".repeat(64));
    let settings = company.settings(CompanyProxy::PASSWORD);
    assert_eq!(
        egress(settings.clone(), &[], false)
            .shared()
            .look_up(host.clone())
            .await,
        None
    );
    let egress = egress(settings, &[], true);
    let state = egress.shared();
    let target = (state.look_up(host.clone()).await.unwrap(), 80).into();
    let (ours, theirs) = crate::isolate::wire::socket_pair().unwrap();
    let _task = state.serve_gates(theirs).unwrap();
    let (gate, port) = direct::ConnectionGate::new().unwrap();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let source = socket.local_addr().unwrap();
    // The task cannot run before `connect` has sent its SYN, because there is one thread.
    gate.hand_over(ours.as_fd(), direct::DirectConnection { source, target })
        .unwrap();
    let mut stream = socket.connect(([127, 0, 0, 1], port).into()).await.unwrap();
    stream
        .write_all(b"GET /a HTTP/1.1\r\nHost: other\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("\r\n\r\nhello"), "{answer}");
    assert_eq!(
        company.requests(),
        [format!("GET http://{host}/a HTTP/1.1")]
    );
}

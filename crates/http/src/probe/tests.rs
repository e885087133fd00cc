use std::sync::{Arc, Mutex};

use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;
use crate::testing::ScriptedServer;

fn probe(options: &ProbeOptions) -> InstanceProbe<'_> {
    InstanceProbe {
        port: 8080,
        path: "/up",
        options,
        instance_name: Some("a-0"),
        user_agent: "test",
        status: 200,
        contains: None,
        keeps_error_page: false,
    }
}

/// Returns the response, the requests and the ports that were dialed.
async fn ask(
    probe: InstanceProbe<'_>,
    responses: &[(&str, &str)],
) -> (ProbeResponse, Vec<String>, Vec<u16>) {
    let server = ScriptedServer::start(responses);
    let ports = Mutex::new(Vec::new());
    let connect = |port: u16| {
        ports.lock().unwrap().push(port);
        TcpStream::connect(server.address)
    };
    let response = probe.run(connect).await.unwrap();
    (response, server.requests(), ports.into_inner().unwrap())
}

#[tokio::test]
async fn the_default_host_is_the_instances_name_and_a_rejection_tries_localhost() {
    let options = ProbeOptions::default();
    let (response, requests, _) = ask(probe(&options), &[("200 OK", "")]).await;
    assert_eq!(response.summary, "status 200 (Host: a-0)");
    assert!(response.passed && requests[0].contains("host: a-0"));

    let (response, requests, _) = ask(probe(&options), &[("400 No", ""), ("200 OK", "")]).await;
    assert_eq!(response.summary, "status 200 (Host: localhost)");
    assert!(response.passed && requests[1].contains("host: localhost"));

    let (response, ..) = ask(probe(&options), &[("400 No", ""), ("404 No", "")]).await;
    let summary = "status 400 instead of 200 (Host: a-0), \
                   then status 404 instead of 200 (Host: localhost)";
    assert_eq!((response.passed, &*response.summary), (false, summary));

    let nameless = InstanceProbe {
        instance_name: None,
        ..probe(&options)
    };
    let (response, requests, _) = ask(nameless, &[("400 No", ""), ("200 OK", "")]).await;
    assert!(!response.passed && requests[0].contains("host: localhost"));
}

#[tokio::test]
async fn a_server_error_is_not_hidden_by_a_second_request() {
    let options = ProbeOptions::default();
    let (response, requests, _) = ask(probe(&options), &[("503 No", ""), ("200 OK", "")]).await;
    assert_eq!((response.passed, requests.len()), (false, 1));
}

#[tokio::test]
async fn a_lenient_probe_rejects_only_server_errors() {
    let options = ProbeOptions::default();
    let lenient = InstanceProbe {
        status: STATUS_BELOW_500,
        ..probe(&options)
    };
    for status in [200, 302, 401, 404, 499, 500, 503] {
        let (response, ..) = ask(lenient, &[(&format!("{status} Text"), "")]).await;
        assert_eq!(response.passed, status < 500, "{}", response.summary);
    }
}

#[tokio::test]
async fn headers_are_sent_and_only_their_names_are_reported() {
    let headers = [
        ("Authorization", "Bearer opensesame"),
        ("User-Agent", "zoë"),
    ];
    let options = ProbeOptions {
        host: Some("shop.test".to_owned()),
        headers: headers.map(|(a, b)| (a.to_owned(), b.to_owned())).into(),
        ..ProbeOptions::default()
    };
    let echo = "302 Found\r\nLocation: /login/opensesame?session=4711";
    let (response, requests, _) = ask(probe(&options), &[(echo, ""), ("200 OK", "")]).await;
    let [request] = &requests[..] else {
        panic!("a configured host has no fallback: {requests:?}");
    };
    for line in ["host: shop.test", "bearer opensesame", "user-agent: zoë"] {
        assert!(request.contains(line), "{request}");
    }
    assert!(!request.contains("user-agent: test"), "{request}");
    assert_eq!(
        response.summary,
        "status 302 instead of 200, a redirect to /login/***; set `host` or `followRedirects` \
         (Host: shop.test; headers: Authorization, User-Agent)"
    );
    assert!(!format!("{options:?}").contains("opensesame"));
}

#[tokio::test]
async fn redirects_are_followed_only_on_the_same_host() {
    let options = ProbeOptions {
        host: Some("shop.test".to_owned()),
        follow_redirects: true,
        ..ProbeOptions::default()
    };
    let responses = [
        ("301 Moved\r\nLocation: http://SHOP.test/en/?a=1", ""),
        ("302 Found\r\nLocation: start", ""),
        ("307 Again\r\nLocation: http://shop.test:9000/admin", ""),
        ("200 OK", ""),
    ];
    let (response, requests, ports) = ask(probe(&options), &responses).await;
    let summary = "status 200 (Host: shop.test; redirected to /admin)";
    assert_eq!((response.passed, &*response.summary), (true, summary));
    assert!(requests[1].starts_with("get /en/?a=1 ") && requests[2].starts_with("get /en/start "));
    assert_eq!(ports, [8080, 8080, 8080, 9000]);

    let away = [("302 Found\r\nLocation: https://login.test/", "")];
    let (response, ..) = ask(probe(&options), &away).await;
    assert!(!response.passed && response.summary.contains("another host"));

    let endless = [("302 Found\r\nLocation: /up", ""); REDIRECTS_MAX + 2];
    let (response, requests, _) = ask(probe(&options), &endless).await;
    assert_eq!(
        (response.passed, requests.len()),
        (false, REDIRECTS_MAX + 1)
    );
}

#[tokio::test]
async fn a_long_page_is_truncated() {
    let options = ProbeOptions::default();
    let page = format!("first{}last", "-".repeat(2 * PAGE_MAX));
    for (contains, passed) in [(None, true), (Some("first"), true), (Some("last"), false)] {
        let probe = InstanceProbe {
            contains,
            instance_name: None,
            ..probe(&options)
        };
        let (response, ..) = ask(probe, &[("200 OK", &page)]).await;
        assert_eq!(response.passed, passed, "{}", response.summary);
        assert_eq!(response.summary.contains("first MiB"), !passed);
        assert!(response.page.len() <= PAGE_MAX);
    }
}

#[tokio::test]
async fn https_sends_the_host_as_server_name_and_accepts_any_certificate() {
    let issued = rcgen::generate_simple_self_signed(["another.test".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
    let provider = Arc::new(crate::trust::crypto_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key.into())
        .unwrap();
    let (client, server) = tokio::io::duplex(16 << 10);
    let serving = async {
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let mut stream = acceptor.accept(server).await.unwrap();
        assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
        stream.write_all(response).await.unwrap();
        stream.flush().await.unwrap();
        stream
    };
    let options = ProbeOptions {
        host: Some("shop.test:8443".to_owned()),
        https: true,
        ..ProbeOptions::default()
    };
    let client = Mutex::new(Some(client));
    let connect = |_: u16| std::future::ready(Ok(client.lock().unwrap().take().unwrap()));
    let probe = InstanceProbe {
        contains: Some("ok"),
        ..probe(&options)
    };
    let (response, stream) = tokio::join!(probe.run(connect), serving);
    let summary = response.unwrap().summary;
    assert_eq!(summary, "status 200 (Host: shop.test:8443; HTTPS)");
    assert_eq!(stream.get_ref().1.server_name(), Some("shop.test"));
}

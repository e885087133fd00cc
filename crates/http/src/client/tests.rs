//! The client against servers and a proxy on loopback.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use tokio::io::AsyncWriteExt as _;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::testing::{CompanyProxy, ScriptedServer};
use crate::{BlockingHttpClient, BlockingHttpResponse, HttpConnection};

const OK: (&str, &str) = ("200 OK", "hello");

fn get(url: &str) -> HttpRequest {
    HttpRequest::get(url).unwrap()
}

fn send(options: HttpOptions, request: &HttpRequest) -> Result<BlockingHttpResponse, HttpError> {
    BlockingHttpClient::without_cancellation(options).send(request)
}

fn following() -> HttpOptions {
    HttpOptions {
        follow_redirects: true,
        ..HttpOptions::default()
    }
}

fn through(proxies: ProxySettings) -> HttpOptions {
    HttpOptions {
        proxies,
        ..HttpOptions::default()
    }
}

fn waiting_up_to(seconds: u64) -> HttpOptions {
    HttpOptions {
        retry_after_budget: Duration::from_secs(seconds),
        ..HttpOptions::default()
    }
}

#[test]
fn user_information_becomes_basic_authentication_and_stays_out_of_errors() {
    let server = ScriptedServer::start(&[("401 Unauthorized", "YWRhOnBAc3M= is wrong")]);
    let request = get(&format!("http://ada:p%40ss@{}/a?sig=abc#b", server.address));
    let response = send(HttpOptions::default(), &request).unwrap();
    assert_eq!(response.describe(), "401 Unauthorized: *** is wrong");
    let head = &server.requests()[0];
    assert!(head.starts_with("get /a?sig=abc http/1.1\n"), "{head}");
    assert!(
        head.contains("authorization: basic ywrhonbac3m=\n"),
        "{head}"
    );

    let error = send(HttpOptions::default(), &request).unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(text.contains(&server.address.to_string()), "{text}");
    assert!(!text.contains("ada") && !text.contains("abc"), "{text}");
}

#[test]
fn credentials_do_not_follow_a_redirect_and_the_target_is_not_quoted() {
    let target = ScriptedServer::start(&[("403 Forbidden", "internal details")]);
    let away = format!("302 Found\r\nLocation: {}", target.url("/c"));
    let origin = ScriptedServer::start(&[("301 Moved\r\nLocation: /b", ""), (&away, "")]);
    let request = get(&origin.url("/a")).header("Authorization", "Bearer one");
    let request = request.unwrap().secret_header("x-key", "two").unwrap();
    let request = request.header("range", "bytes=1-").unwrap();
    assert_eq!(
        send(following(), &request).unwrap().describe(),
        "403 Forbidden"
    );
    let heads = [origin.requests(), target.requests()].concat();
    let has = |text: &str| {
        heads
            .iter()
            .map(|head| head.contains(text))
            .collect::<Vec<_>>()
    };
    assert_eq!(has("bearer one"), [true, false, false]);
    assert_eq!(has("x-key: two"), [true, true, false]);
    assert_eq!(has("range: bytes=1-"), [true, true, true]);
}

#[test]
fn redirects_are_optional_and_limited_and_never_resend_a_body() {
    let server = ScriptedServer::start(&[("307 Again\r\nLocation: /", ""); 13]);
    let response = send(HttpOptions::default(), &get(&server.url("/"))).unwrap();
    assert_eq!(response.status(), 307);
    let post = HttpRequest::post(&server.url("/"), "text/plain", "secret").unwrap();
    let error = send(following(), &post).unwrap_err().to_string();
    assert!(error.contains("resending the request body"), "{error}");
    let error = send(following(), &get(&server.url("/")))
        .unwrap_err()
        .to_string();
    assert!(error.contains("too many redirects"), "{error}");
    assert_eq!(server.requests().len(), 13);

    let server = ScriptedServer::start(&[("302 Found\r\nLocation: file:///a", "")]);
    let error = send(following(), &get(&server.url("/"))).unwrap_err();
    assert!(matches!(error, HttpError::Redirect { .. }), "{error}");
}

#[test]
fn a_throttled_request_is_repeated_after_the_delay() {
    let server = ScriptedServer::start(&[("429 Slow\r\nRetry-After: 1", ""), OK]);
    let started = SystemClock.monotonic();
    let response = send(waiting_up_to(5), &get(&server.url("/"))).unwrap();
    assert_eq!(response.into_bytes(5).unwrap(), "hello");
    assert!(SystemClock.monotonic() - started >= Duration::from_secs(1));
}

#[test]
fn a_delay_beyond_the_budget_is_returned_and_later_requests_do_not_wait() {
    let (long, short) = ("503 Busy\r\nRetry-After: 600", "503 Busy\r\nRetry-After: 1");
    let server = ScriptedServer::start(&[(long, ""), (short, ""), OK]);
    let client = BlockingHttpClient::without_cancellation(waiting_up_to(5));
    let statuses = [(); 3].map(|()| client.send(&get(&server.url("/"))).unwrap().status());
    assert_eq!(statuses, [503, 503, 200]);
}

#[test]
fn cancellation_interrupts_the_wait_for_a_delay() {
    let server = ScriptedServer::start(&[("429 Slow\r\nRetry-After: 3000", "")]);
    let cancel = CancellationToken::new();
    let client = BlockingHttpClient::new(waiting_up_to(3600), cancel.clone());
    std::thread::scope(|scope| {
        let sending = scope.spawn(|| client.send(&get(&server.url("/"))));
        while server.requests().is_empty() {
            std::thread::yield_now();
        }
        cancel.cancel();
        assert!(matches!(sending.join().unwrap(), Err(HttpError::Cancelled)));
    });
}

#[test]
fn a_silent_server_and_a_stalled_body_time_out() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let request = get(&format!("http://{}/", listener.local_addr().unwrap()));
    let limit = Duration::from_secs(1);
    let idle = HttpOptions {
        idle_timeout: Some(limit),
        ..HttpOptions::default()
    };
    std::thread::scope(|scope| {
        let serving = scope.spawn(|| {
            let (mut stream, _) = listener.accept().unwrap();
            stream.read_exact(&mut [0]).unwrap();
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf")
                .unwrap();
            stream
        });
        let error = send(idle, &request).unwrap().into_bytes(9).unwrap_err();
        assert!(matches!(error, HttpError::Timeout { .. }), "{error}");
        serving.join().unwrap();
    });
    let error = send(HttpOptions::within(limit), &request).unwrap_err();
    assert!(error.to_string().ends_with("within 1s"), "{error}");
}

#[test]
fn a_body_over_the_limit_is_an_error() {
    let server = ScriptedServer::start(&[OK]);
    let response = send(HttpOptions::default(), &get(&server.url("/"))).unwrap();
    assert!(matches!(
        response.into_bytes(4),
        Err(HttpError::TooLarge { .. })
    ));
}

#[tokio::test]
async fn the_blocking_client_streams_a_large_body_on_the_thread_of_another_runtime() {
    let body = "0123456789".repeat(2 << 20);
    let server = ScriptedServer::start(&[("200 OK", &body)]);
    let mut response = send(HttpOptions::default(), &get(&server.url("/"))).unwrap();
    let mut received = String::new();
    response.read_to_string(&mut received).unwrap();
    assert!(received == body);
}

#[tokio::test]
async fn a_probe_accepts_a_response_that_precedes_its_request() {
    let (client, mut server) = tokio::io::duplex(1024);
    server.write_all(b"HTTP/1.0 200 OK\n\n").await.unwrap();
    let response = HttpConnection::get_once(client, "instance", "/", &[]).await;
    assert_eq!(response.unwrap().status, 200);
}

#[test]
fn plain_http_is_forwarded_with_credentials_that_only_the_proxy_sees() {
    // Like most company proxies, this one tunnels only to port 443.
    let Some(proxy) = CompanyProxy::start("ConnectPort 443") else {
        return;
    };
    let server = ScriptedServer::start(&[OK, OK]);
    let options = through(proxy.settings(CompanyProxy::PASSWORD));
    let client = BlockingHttpClient::without_cancellation(options);
    let mut request = get(&server.url("/a"));
    assert_eq!(
        client.send(&request).unwrap().into_bytes(5).unwrap(),
        "hello"
    );
    request.bypass_proxy = true;
    assert_eq!(client.send(&request).unwrap().status(), 200);
    assert_eq!(
        proxy.requests(),
        [format!("GET {} HTTP/1.1", server.url("/a"))]
    );
    assert!(!server.requests().concat().contains("proxy-authorization"));

    let error = client
        .send(&get(&format!("https://{}/", server.address)))
        .unwrap_err();
    let refusal = format!("the proxy {} responded with 403", proxy.address);
    assert!(error.to_string().contains(&refusal), "{error}");
}

#[test]
fn a_proxy_that_needs_credentials_or_is_down_is_named() {
    let Some(proxy) = CompanyProxy::start("") else {
        return;
    };
    let (address, server) = (proxy.address, ScriptedServer::start(&[OK]));
    let anonymous = ProxySettings::always(ProxyServer::parse(&address.to_string()).unwrap());
    let error = |scheme: &str| {
        let request = get(&format!("{scheme}://{}/", server.address));
        send(through(anonymous.clone()), &request)
            .unwrap_err()
            .to_string()
    };
    for error in [error("http"), error("https")] {
        assert!(
            error.contains(&format!("{address} requires valid credentials")),
            "{error}"
        );
    }
    drop(proxy);
    let error = error("http");
    assert!(
        error.contains(&format!("the proxy {address} is unavailable")),
        "{error}"
    );
    assert!(server.requests().is_empty());
}

#[test]
fn loopback_is_reached_directly_although_the_variables_name_a_proxy() {
    let (proxy, server) = (ScriptedServer::start(&[OK]), ScriptedServer::start(&[OK]));
    let variables = |name: &str| (name == "ALL_PROXY").then(|| proxy.url(""));
    let options = through(ProxySettings::from_variables(&variables));
    send(options, &get(&server.url("/"))).unwrap();
    assert_eq!((proxy.requests().len(), server.requests().len()), (0, 1));
}

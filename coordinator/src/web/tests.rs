//! Pages over a real member.

use oast_artifacts::{LogStream, SegmentKey};
use oast_ledger::state::{Command, CommandReply};
use oast_model::fleet::{InstanceState, InstanceView, ObservedFleet};

use crate::api::tests::{FLEET, Member, http};

pub(crate) fn instance(number: u32, version: &str, healthy: bool) -> InstanceView {
    InstanceView {
        name: format!("a-{number}").parse().unwrap(),
        version: Some(version.parse().unwrap()),
        state: InstanceState::Running,
        healthy,
        in_rotation: healthy,
        direct: None,
        replaced: 0,
        note: String::new(),
        zone: None,
        protected: None,
        logs: Default::default(),
        guest: None,
        may_join: false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pages_show_fleets_runs_and_a_live_log_to_readers_without_a_token() {
    let member = Member::start().await;
    member.apply(FLEET).await.unwrap();
    *member.eye.seen.lock().unwrap() = Some(ObservedFleet {
        instances: vec![instance(0, "web:3", true), instance(1, "web:2", false)],
        ..ObservedFleet::default()
    });
    let CommandReply::Run(run) = member.see('a').await else {
        panic!("a run begins");
    };
    let (code, page) = http(&member, "GET", "/", &[], "").await;
    assert_eq!(code, 200, "{page}");
    for part in [
        "web-prod",
        "1 of 3 in service",
        "a-0: web:3, serving",
        "a-1: web:2, unhealthy",
    ] {
        assert!(page.contains(part), "{part} in {page}");
    }
    assert!(page.contains("a-2: no version, missing"));
    assert!(page.contains(&format!("href=\"/runs/{run}\"")));

    let worker: oast_model::names::WorkerName = "w1".parse().unwrap();
    let task = member.farm.view().runs().get(&run).unwrap().tasks[0];
    let incarnation = 1;
    let begin = Command::BeginIncarnation {
        worker: worker.clone(),
        incarnation,
    };
    member.lead(begin).await;
    let grant = Command::GrantLease {
        task,
        worker,
        incarnation,
    };
    let CommandReply::Lease(token) = member.lead(grant).await else {
        panic!("a lease begins");
    };
    let key = SegmentKey {
        run: run.to_string(),
        task: task.to_string(),
        attempt: token.as_u64(),
    };
    let mut writer = member.artifacts.write_log(&key).unwrap();
    let nasty = b"\x1b[31m<script>alert(1)</script>";
    writer
        .append(3_723_000, 0, LogStream::Stderr, nasty)
        .unwrap();
    let (code, page) = http(&member, "GET", &format!("/runs/{run}"), &[], "").await;
    assert_eq!(code, 200);
    assert!(page.contains("source on w1"), "{page}");
    // Escaped, with the terminal's colour.
    let line =
        "<i>01:02:03</i><span><span class=\"f1\">&lt;script&gt;alert(1)&lt;/script&gt;</span>";
    assert!(page.contains(line), "{page}");

    let reason = "enough <b>".into();
    member.lead(Command::CancelRun { run, reason }).await;
    writer.finish(3_724_000).unwrap();
    let lines = format!("/runs/{run}/log?lines");
    let (code, log) = http(&member, "GET", &lines, &[], "").await;
    assert_eq!(code, 200);
    let about = format!("[3723000,\"{task}\",0,\"err\",");
    assert!(log.contains(&about) && log.contains("\"after\":"), "{log}");
    let (_, text) = http(&member, "GET", &format!("/runs/{run}/log"), &[], "").await;
    assert!(text.contains("01:02:03 <script>"), "{text}");
    let (_, page) = http(&member, "GET", &format!("/runs/{run}"), &[], "").await;
    assert!(!page.contains("id=\"doing\"") && page.contains("enough &lt;b&gt;"));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_current_content_of_an_asset_is_cached_for_good() {
    let member = Member::start().await;
    let (_, page) = http(&member, "GET", "/", &[], "").await;
    let url = super::asset::asset_url("oast.css");
    assert!(page.contains(&format!("href=\"{url}\"")), "{page}");
    for (url, caching) in [
        (url.as_str(), "max-age=31536000, immutable"),
        ("/assets/oast.css?0123abcd", "no-cache"),
        ("/assets/oast.css", "no-cache"),
    ] {
        let (code, response) = http(&member, "GET", url, &[], "").await;
        assert_eq!(code, 200, "{url}");
        let header = format!("cache-control: {caching}\r\n");
        assert!(response.contains(&header), "{url}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_have_no_inline_code_and_other_hosts_get_none() {
    let member = Member::start().await;
    let (code, page) = http(&member, "GET", "/", &[], "").await;
    assert_eq!(code, 200);
    assert!(
        page.contains("content-security-policy: default-src 'self';"),
        "{page}"
    );
    assert!(!page.contains("style=") && !page.contains("onclick") && !page.contains("<style"));
    for asset in ["oast.css", "oast.js", "log.js", "oast.svg"] {
        let (code, _) = http(&member, "GET", &format!("/assets/{asset}"), &[], "").await;
        assert_eq!(code, 200, "{asset}");
    }
    for page in [
        "/runs?phase=failed",
        "/rollouts",
        "/fleets",
        "/images",
        "/workers",
        "/usage",
        "/cluster",
        "/activity",
    ] {
        let (code, text) = http(&member, "GET", page, &[], "").await;
        assert_eq!(code, 200, "{page}: {text}");
        assert!(text.contains("aria-current=\"page\""), "{page}");
    }
    for absent in ["/assets/none", "/runs/r-999", "/runs/nonsense", "/nothing"] {
        let (code, _) = http(&member, "GET", absent, &[], "").await;
        assert_eq!(code, 404, "{absent}");
    }
    for absent in ["/runs/r-999", "/nothing"] {
        let reads = [("accept", "text/html,*/*")];
        let (code, page) = http(&member, "GET", absent, &reads, "").await;
        assert_eq!(code, 404, "{absent}");
        assert!(
            page.contains("Page not found") && page.contains("<nav"),
            "{page}"
        );
        assert!(!page.contains("data-live"), "nothing of it changes: {page}");
    }
    // A name that resolves to loopback, or a proxy: the client must authenticate.
    for strange in [("host", "rebind.example"), ("x-forwarded-for", "10.0.0.9")] {
        let (code, text) = http(&member, "GET", "/runs", &[strange], "").await;
        assert_eq!(code, 303);
        assert!(text.contains("location: /sign-in?to="), "{text}");
    }
}

/// Signs in and returns the cookie.
pub(crate) async fn sign_in(member: &Member, token: &str) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let body = format!("to=L3J1bnM&token={token}");
    let request = format!(
        "POST /sign-in HTTP/1.1\r\nhost: {}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        member.address,
        body.len()
    );
    let mut stream = tokio::net::TcpStream::connect(member.address)
        .await
        .unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.contains("location: /runs\r\n"), "{answer}");
    let cookie = answer
        .lines()
        .find_map(|line| line.strip_prefix("set-cookie: "))
        .unwrap();
    assert!(cookie.contains("HttpOnly; SameSite=Strict"), "{cookie}");
    assert!(!cookie.contains(token), "the token itself is not in it");
    cookie.split(';').next().unwrap().to_owned()
}

/// The names in `/act/NAME`.
pub(crate) fn action_names() -> [&'static str; super::actions::ACTS.len()] {
    super::actions::ACTS.map(super::actions::PageAction::name)
}

/// The CSRF token of a session's forms; empty without a session.
pub(crate) fn form_of(cookie: &str) -> String {
    let secret = oast_daemon::secret::Secret::new(crate::api::tests::BOOTSTRAP.to_owned());
    let value = cookie.split_once('=').map_or("", |(_, value)| value);
    let session = super::teams::session::decrypt_session(&secret, value, Default::default());
    session.map(|session| session.form).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_form_from_another_origin_is_refused_without_fetch_metadata() {
    let member = Member::start().await;
    let own = format!("http://{}", member.address);
    let body = format!("to=&token={}", crate::api::tests::ADMIN);
    for (origin, wanted) in [(&*own, 303), ("http://other.invalid", 403), ("null", 403)] {
        let (code, _) = http(&member, "POST", "/sign-in", &[("origin", origin)], &body).await;
        assert_eq!(code, wanted, "{origin}");
    }
}

/// The value of a hidden field of the first form.
fn field(page: &str, name: &str) -> String {
    let from = format!("name=\"{name}\" value=\"");
    let rest = page.split_once(&from).expect(name).1;
    rest.split('"').next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn action_buttons_need_a_sign_in_and_a_csrf_token() {
    let member = Member::start().await;
    let CommandReply::Run(run) = member.see('a').await else {
        panic!("a run begins");
    };
    let path = format!("/runs/{run}");
    let (_, page) = http(&member, "GET", &path, &[], "").await;
    assert!(!page.contains("/act/"), "readers have no buttons");
    let (code, page) = http(&member, "POST", "/sign-in", &[], "to=&token=guess").await;
    assert_eq!(code, 401, "{page}");

    let cookie = sign_in(&member, crate::api::tests::ADMIN).await;
    let known = [("cookie", cookie.as_str())];
    let (_, page) = http(&member, "GET", &path, &known, "").await;
    assert!(page.contains("/act/cancel-run") && page.contains("admin, admin"));
    let (form, seq) = (field(&page, "form"), field(&page, "seq"));
    let foreign = format!("form={}&seq={seq}&on={run}", "0".repeat(64));
    let (code, _) = http(&member, "POST", "/act/cancel-run", &known, &foreign).await;
    assert_eq!(code, 403);
    let whole = format!("form={form}&seq={seq}&on={run}&reason=a+test");
    let from_elsewhere = [known[0], ("sec-fetch-site", "cross-site")];
    let (code, _) = http(&member, "POST", "/act/cancel-run", &from_elsewhere, &whole).await;
    assert_eq!(code, 403);
    // Pressed twice, it is one act.
    for _ in 0..2 {
        let (code, text) = http(&member, "POST", "/act/cancel-run", &known, &whole).await;
        assert_eq!(code, 303, "{text}");
    }
    let (_, page) = http(&member, "GET", &path, &known, "").await;
    assert!(
        page.contains("a test") && page.contains("/act/retry-run"),
        "{page}"
    );
}

/// A page that goes on, as a browser hears it.
struct Live {
    lines: tokio::io::Lines<tokio::io::BufReader<tokio::net::TcpStream>>,
}

impl Live {
    async fn open(member: &Member, path: &str, cookie: &str) -> Live {
        use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
        let stream = tokio::net::TcpStream::connect(member.address).await;
        let mut stream = stream.unwrap();
        let host = member.address;
        let request =
            format!("GET {path}?live HTTP/1.1\r\nhost: {host}\r\ncookie: {cookie}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let lines = BufReader::new(stream).lines();
        Live { lines }
    }

    /// The next part that is sent whole.
    async fn next(&mut self) -> (String, String) {
        loop {
            let line = self.lines.next_line().await.unwrap();
            let line = line.expect("the stream goes on");
            if let Some(data) = line.strip_prefix("data: ") {
                return serde_json::from_str(data).unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_session_gets_its_own_csrf_token_on_a_live_page() {
    let member = Member::start().await;
    let CommandReply::Run(run) = member.see('a').await else {
        panic!("a run begins");
    };
    let path = format!("/runs/{run}");
    let mut forms = Vec::new();
    for _ in 0..2 {
        let cookie = sign_in(&member, crate::api::tests::ADMIN).await;
        let known = [("cookie", cookie.as_str())];
        let (_, page) = http(&member, "GET", &path, &known, "").await;
        let mut live = Live::open(&member, &path, &cookie).await;
        let (id, html) = live.next().await;
        assert_eq!(id, "about");
        assert_eq!(field(&html, "form"), field(&page, "form"));
        forms.push(field(&html, "form"));
    }
    assert_ne!(forms[0], forms[1]);
    let (_, html) = Live::open(&member, &path, "").await.next().await;
    assert!(!html.contains("/act/"), "readers have no buttons");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_page_sends_what_changed_and_nothing_else() {
    let member = Member::start().await;
    let mut live = Live::open(&member, "/runs", "").await;
    let mut next = async || live.next().await;
    let first = next().await;
    assert!(
        first.0 == "runs" && first.1.contains("No matching runs"),
        "{first:?}"
    );
    assert_eq!(next().await.0, "member");
    let CommandReply::Run(run) = member.see('a').await else {
        panic!("a run begins");
    };
    let (id, html) = next().await;
    assert!(
        id == "runs" && html.contains(&run.to_string()),
        "{id}: {html}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_are_timed_by_route() {
    let member = Member::start().await;
    member.apply(FLEET).await.unwrap();
    for path in ["/", "/", "/fleets/web-prod"] {
        assert_eq!(http(&member, "GET", path, &[], "").await.0, 200);
    }
    let text = member.metrics.render();
    for line in [
        "oast_page_duration_seconds_count{route=\"/\"} 2",
        "oast_page_duration_seconds_count{route=\"/fleets/{name}\"} 1",
    ] {
        assert!(text.contains(line), "{line} in {text}");
    }
}

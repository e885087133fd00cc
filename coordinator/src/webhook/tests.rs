//! Deliveries with the shapes that GitHub sends, against a real member.

mod hosts;

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Mutex;
use std::time::Instant;

use base64::Engine as _;
use hmac::{Hmac, KeyInit as _, Mac as _};
use oast_ledger::state::Command;
use oast_proto::v1;
use sha2::Sha256;

use super::*;
use crate::api::tests::{ADMIN, Member, http};

const PUSH: &str = include_str!("../../testdata/webhook/push.json");
const TAG: &str = include_str!("../../testdata/webhook/push_tag.json");
const DELETED: &str = include_str!("../../testdata/webhook/push_deleted.json");
const PING: &str = include_str!("../../testdata/webhook/ping.json");
const SECRET: &[u8] = b"It's a Secret to Everybody";

fn sign(key: &[u8], payload: &str) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).unwrap();
    mac.update(payload.as_bytes());
    let digits = mac.finalize().into_bytes();
    let hex: String = digits.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256={hex}")
}

async fn deliver(
    member: &Member,
    event: &str,
    delivery: &str,
    signature: &str,
    payload: &str,
) -> (u16, String) {
    deliver_as(
        member,
        "application/json",
        event,
        delivery,
        signature,
        payload,
    )
    .await
}

async fn deliver_as(
    member: &Member,
    kind: &str,
    event: &str,
    delivery: &str,
    signature: &str,
    payload: &str,
) -> (u16, String) {
    let headers = [
        ("x-github-event", event),
        ("x-github-delivery", delivery),
        ("x-hub-signature-256", signature),
        ("content-type", kind),
    ];
    http(member, "POST", "/webhook/github/web", &headers, payload).await
}

/// The event of a push to `main`, delivered.
async fn push(member: &Member, before: char, after: char) -> (u16, String) {
    let id = |digit: char| digit.to_string().repeat(40);
    let event = format!(
        r#"{{"ref":"refs/heads/main","before":"{}","after":"{}"}}"#,
        id(before),
        id(after)
    );
    let signature = sign(SECRET, &event);
    deliver(member, "push", "d1", &signature, &event).await
}

/// The commits that runs were started for, oldest first, by their first digits.
async fn baked(member: &Member) -> String {
    let runs = runs(member).await;
    let commits = runs.iter().rev();
    commits
        .filter_map(|run| run.commit.chars().next())
        .collect()
}

/// How a remote responds to requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mood {
    /// It says what `main` shows, to those who show this user and password.
    Answers(char),
    /// It takes the question and says nothing.
    Hangs,
}

/// A Git server with one branch.
struct Remote {
    url: String,
    mood: Arc<Mutex<Mood>>,
}

impl Remote {
    fn start(user: &str, password: &str) -> Remote {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/web.git", listener.local_addr().unwrap());
        let mood = Arc::new(Mutex::new(Mood::Answers('a')));
        let known = base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
        let known = format!("authorization: basic {}", known.to_lowercase());
        let shown = mood.clone();
        std::thread::spawn(move || {
            let mut held = Vec::new();
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let Mood::Answers(commit) = *shown.lock().unwrap() else {
                    held.push(stream);
                    continue;
                };
                let mut head = Vec::new();
                let mut piece = [0; 1024];
                while !head.windows(4).any(|end| end == b"\r\n\r\n") {
                    match stream.read(&mut piece) {
                        Ok(0) | Err(_) => break,
                        Ok(count) => head.extend_from_slice(&piece[..count]),
                    }
                }
                let head = String::from_utf8_lossy(&head).to_lowercase();
                let (status, body) = match head {
                    head if !head.contains(&known) => ("401 Unauthorized", String::new()),
                    head if head.starts_with("get /web.git/info/refs") => {
                        let commit = commit.to_string().repeat(40);
                        ("200 OK", format!("{commit}\trefs/heads/main\n"))
                    }
                    _ => ("404 Not Found", String::new()),
                };
                let answer = format!(
                    "HTTP/1.1 {status}\r\nwww-authenticate: Basic realm=\"git\"\r\ncontent-type: text/plain\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
                    body.len()
                );
                // Git may have heard enough.
                let _ = stream.write_all(answer.as_bytes());
            }
        });
        Remote { url, mood }
    }

    fn is(&self, mood: Mood) {
        *self.mood.lock().unwrap() = mood;
    }
}

/// A member of the newest cluster version whose repository `web` is there.
async fn watching(url: &str, more: &str) -> Member {
    let member = member().await;
    for to in 2..=oast_ledger::state::VERSION {
        member.lead(Command::RaiseVersion { to }).await;
    }
    let repository = format!(
        "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: {{ team: payments, url: '{url}', webhookSecret: {{ secret: hook }}{more} }}\n"
    );
    member.apply(&repository).await.unwrap();
    member
}

async fn runs(member: &Member) -> Vec<v1::Run> {
    let asked = v1::ListRunsRequest::default();
    let runs = member.runs(ADMIN).list_runs(asked).await.unwrap();
    runs.into_inner().runs
}

/// A member that cannot reach the repository: members never read files.
async fn member() -> Member {
    let member = Member::start().await;
    member.apply(AWAY).await.unwrap();
    member.secret("hook", SECRET).await;
    member
}

const AWAY: &str = "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: { team: payments, url: 'file:///nowhere/web.git', branches: [main, 'release/*'], webhookSecret: { secret: hook } }\n";

#[tokio::test(flavor = "multi_thread")]
async fn a_push_starts_one_run_however_often_it_is_delivered() {
    let member = member().await;
    let signature = sign(SECRET, PUSH);
    let (code, first) = deliver(&member, "push", "72d3162e-cc78", &signature, PUSH).await;
    assert_eq!(code, 202, "{first}");
    for delivery in ["72d3162e-cc78", "another-delivery"] {
        let (code, again) = deliver(&member, "push", delivery, &signature, PUSH).await;
        assert_eq!((code, again.as_str()), (202, "nothing new\n"));
    }
    let runs = runs(&member).await;
    assert_eq!(runs.len(), 1);
    assert_eq!(first, format!("run {}\n", runs[0].id));
    assert_eq!(runs[0].commit, "0d1a26e67d8f5eaf1f6ba5c57fc3c7d91ac0fd1c");
    assert_eq!(runs[0].cause, "push to main");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_not_signed_with_the_secret_starts_nothing() {
    let member = member().await;
    let wrong_key = sign(b"guess", PUSH);
    let wrong_body = sign(SECRET, TAG);
    for signature in ["", "sha256=00", &wrong_key, &wrong_body] {
        let (code, _) = deliver(&member, "push", "d1", signature, PUSH).await;
        assert_eq!(code, 401, "{signature}");
    }
    assert!(runs(&member).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn tags_deleted_and_unwatched_branches_and_other_events_start_nothing() {
    let member = member().await;
    let unwatched = PUSH.replace("refs/heads/main", "refs/heads/ann/try");
    for (event, payload, expected) in [
        ("ping", PING, 200),
        ("push", TAG, 202),
        ("push", DELETED, 202),
        ("push", &unwatched, 202),
        ("issues", "{}", 202),
        ("push", "{\"ref\": 1}", 400),
        (
            "push",
            "{\"ref\": \"refs/heads/main\", \"after\": \"HEAD\"}",
            400,
        ),
    ] {
        let signature = sign(SECRET, payload);
        let (code, said) = deliver(&member, event, "d1", &signature, payload).await;
        assert_eq!(code, expected, "{event}: {said}");
    }
    assert!(runs(&member).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_does_not_learn_which_repositories_there_are() {
    let member = member().await;
    let signature = format!("sha256={}", "0".repeat(64));
    let headers = [
        ("x-github-event", "ping"),
        ("x-github-delivery", "d1"),
        ("x-hub-signature-256", &*signature),
    ];
    let known = http(&member, "POST", "/webhook/github/web", &headers, PING).await;
    let unknown = http(&member, "POST", "/webhook/github/wob", &headers, PING).await;
    assert_eq!(known.0, 401);
    assert_eq!(known, unknown);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_typed_into_a_pipe_may_end_with_a_line_break() {
    let member = Member::start().await;
    member.apply(AWAY).await.unwrap();
    let signature = sign(SECRET, PUSH);
    let (code, said) = deliver(&member, "push", "d1", &signature, PUSH).await;
    assert_eq!(code, 401, "{said}");
    member.secret("hook", &[SECRET, b"\n"].concat()).await;
    let (code, said) = deliver(&member, "push", "d1", &signature, PUSH).await;
    assert_eq!(code, 202, "{said}");
}

/// A delivery of an older push comes last, or again: the branch has not gone back.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_delivery_bakes_the_current_head_instead_of_the_commit_in_its_payload() {
    let remote = Remote::start("ann", "s3cret");
    let member = watching(&remote.url, ", credentials: { secret: git }").await;
    member.secret("git", b"ann:s3cret\n").await;
    remote.is(Mood::Answers('2'));
    assert_eq!(push(&member, '1', '2').await.0, 202);
    assert_eq!(baked(&member).await, "2");
    for _ in 0..2 {
        let (code, said) = push(&member, '0', '1').await;
        assert_eq!((code, said.as_str()), (202, "nothing new\n"));
    }
    // The delivery of 3 is lost: whichever comes next brings it.
    remote.is(Mood::Answers('3'));
    let (code, said) = push(&member, '0', '1').await;
    assert!(code == 202 && said.starts_with("run r-"), "{said}");
    assert_eq!(baked(&member).await, "23");
    // A commit may come back when somebody resets the branch.
    remote.is(Mood::Answers('2'));
    assert_eq!(push(&member, '3', '2').await.0, 202);
    assert_eq!(baked(&member).await, "232");
}

/// The commit of a delivery is all that is known, so it must be the next one.
#[tokio::test(flavor = "multi_thread")]
async fn without_the_remote_a_delivery_counts_only_if_it_follows_the_last_commit() {
    let remote = Remote::start("ann", "s3cret");
    // It has no password, so it is turned away.
    let member = watching(&remote.url, "").await;
    for (before, after, code, all) in [
        ('1', '2', 202, "2"),
        ('0', '1', 503, "2"),
        ('1', '2', 202, "2"),
        ('2', '3', 202, "23"),
        ('4', '5', 503, "23"),
        ('3', '4', 202, "234"),
        ('4', '5', 202, "2345"),
    ] {
        let (answered, said) = push(&member, before, after).await;
        assert_eq!(answered, code, "{before} to {after}: {said}");
        assert_eq!(baked(&member).await, all, "{before} to {after}");
        assert!(
            code == 202 || said.contains("last recorded commit"),
            "{said}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delivery_is_answered_in_time_when_the_remote_hangs() {
    let remote = Remote::start("ann", "s3cret");
    remote.is(Mood::Hangs);
    let member = watching(&remote.url, "").await;
    let began = Instant::now();
    let (code, said) = push(&member, '1', '2').await;
    assert_eq!(code, 202, "{said}");
    assert!(began.elapsed() < ANSWER_WITHIN, "{:?}", began.elapsed());
    assert_eq!(baked(&member).await, "2");
}

/// The signature is over the form, the event is in it.
#[tokio::test(flavor = "multi_thread")]
async fn an_event_may_come_as_the_form_that_github_sends_by_default() {
    let member = member().await;
    let form: String = form_urlencoded::Serializer::new(String::new())
        .append_pair("payload", PUSH)
        .finish();
    for (kind, body, expected) in [
        ("application/x-www-form-urlencoded", "other=1", 400),
        ("application/json", form.as_str(), 400),
        ("application/x-www-form-urlencoded", PUSH, 400),
        (
            "Application/X-WWW-Form-Urlencoded; charset=utf-8",
            form.as_str(),
            202,
        ),
    ] {
        let signature = sign(SECRET, body);
        let (code, said) = deliver_as(&member, kind, "push", "d1", &signature, body).await;
        assert_eq!(code, expected, "{kind}: {said}");
    }
    assert_eq!(baked(&member).await, "0");
    let signature = sign(SECRET, PUSH);
    let kind = "application/x-www-form-urlencoded";
    let (code, _) = deliver_as(&member, kind, "push", "d2", &signature, &form).await;
    assert_eq!(code, 401, "what was signed is the form");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_delivery_does_not_restore_a_deleted_branch() {
    let member = watching("file:///nowhere/web.git", "").await;
    // A commit of zeros means that the branch does not exist.
    for (before, after, code, all) in [
        ('0', '1', 202, "1"),
        ('1', '2', 202, "12"),
        ('2', '0', 202, "12"),
        ('1', '2', 503, "12"),
        ('0', '1', 503, "12"),
        ('0', '3', 202, "123"),
        ('2', '0', 503, "123"),
    ] {
        let (answered, body) = push(&member, before, after).await;
        assert_eq!(answered, code, "{before} to {after}: {body}");
        assert_eq!(baked(&member).await, all, "{before} to {after}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_remote_a_delivery_starts_all_pipelines_of_its_team_and_remote() {
    let member = watching("file:///nowhere/web.git", "").await;
    let team = "apiVersion: oast/v1\nkind: Team\nname: search\nspec: { description: finds }\n";
    member.apply(team).await.unwrap();
    for (name, team) in [("app", "payments"), ("foreign", "search")] {
        let other = AWAY.replace("name: web", &format!("name: {name}"));
        member
            .apply(&other.replace("payments", team))
            .await
            .unwrap();
    }
    assert_eq!(push(&member, '1', '2').await.0, 202);
    let runs = runs(&member).await;
    let mut started: Vec<&str> = runs.iter().map(|run| run.repository.as_str()).collect();
    started.sort_unstable();
    assert_eq!(started, ["app", "web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_branch_name_that_git_cannot_store_starts_no_run() {
    let member = member().await;
    for (length, expected) in [(4_096, 400), (300, 202)] {
        let branch = format!("heads/release/{}", "x".repeat(length));
        let event = PUSH.replace("heads/main", &branch);
        let (code, body) = deliver(&member, "push", "d1", &sign(SECRET, &event), &event).await;
        assert_eq!(code, expected, "{body}");
        assert_eq!(body.contains("4096 bytes"), code == 400, "{body}");
    }
    assert_eq!(runs(&member).await.len(), 1);
}

/// The poller shares the Git server of these tests.
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_remote_delays_no_poll_and_a_poll_error_is_shown_until_it_is_fixed() {
    let (remote, hanging) = (
        Remote::start("ann", "s3cret"),
        Remote::start("ann", "s3cret"),
    );
    hanging.is(Mood::Hangs);
    let member = watching(&remote.url, ", poll: 1s, credentials: { secret: git }").await;
    let first = format!(
        "apiVersion: oast/v1\nkind: Repository\nname: aaa\nspec: {{ team: payments, url: '{}', poll: 1s }}\n",
        hanging.url
    );
    member.apply(&first).await.unwrap();
    member.secret("git", b"ann:outdated").await;
    let poll_error = async || {
        let request = v1::ListResourcesRequest::default();
        let list = member.resources(ADMIN).list_resources(request).await;
        let mut all = list.unwrap().into_inner().resources.into_iter();
        all.find(|found| found.name == "web").unwrap().poll_error
    };
    let clock = member.farm.clock();
    let pause = || clock.sleep(Duration::from_millis(50));
    let checks = async {
        while poll_error().await.is_empty() {
            pause().await;
        }
        let error = poll_error().await;
        assert!(
            error.contains("Authentication") && !error.contains("outdated"),
            "{error}"
        );
        member.secret("git", b"ann:s3cret").await;
        while !poll_error().await.is_empty() {
            pause().await;
        }
        assert_eq!(baked(&member).await, "a");
    };
    let poller = crate::git::poll::run(
        member.farm.clone(),
        member.secrets.clone(),
        member.repositories.clone(),
        tokio_util::sync::CancellationToken::new(),
    );
    tokio::select! {
        () = poller => panic!("the poller ended"),
        // Shorter than the deadline of the hanging poll.
        checked = with_timeout(&**clock, Duration::from_secs(50), checks) => checked.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn senders_that_never_finish_do_not_keep_other_deliveries_out() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let member = member().await;
    let head = format!(
        "POST /webhook/github/web HTTP/1.1\r\nhost: farm\r\nx-github-event: ping\r\nx-github-delivery: slow\r\nx-hub-signature-256: {}\r\ncontent-length: 9\r\n\r\n",
        sign(b"another key", "")
    );
    let mut slow = Vec::new();
    for _ in 0..AT_ONCE {
        let mut stream = tokio::net::TcpStream::connect(member.address)
            .await
            .unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        slow.push(stream);
    }
    for stream in &mut slow {
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 408");
    }
    let (code, text) = deliver(&member, "ping", "1", &sign(SECRET, PING), PING).await;
    assert_eq!(code, 200, "{text}");
}

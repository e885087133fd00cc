//! The client against the strict test host.

mod app;
mod webhooks;

use std::sync::Arc;
use std::time::Duration;

use oast_daemon::clock::{Clock as _, ManualClock, SharedClock, SystemClock};
use oast_daemon::secret::Secret;
use oast_http::testing::ScriptedServer;

use crate::testing::TestHost;
use crate::*;

/// Text that must stay text in every field.
const AWKWARD: &str = "\"},\"state\":\"success\r\nX-Header: 1 \u{1f680} @ann ``` <b>\u{1b}[31m";

/// A test host and a connector with the same manual clock.
struct Bench {
    host: TestHost,
    connector: GitHostConnector,
    clock: Arc<ManualClock>,
}

impl Bench {
    fn start(api: HostApi) -> Bench {
        let clock = Arc::new(ManualClock::at(SystemClock.wall()));
        let shared: SharedClock = clock.clone();
        Bench {
            host: TestHost::start_with_clock(api, shared.clone()),
            connector: GitHostConnector::new(shared),
            clock,
        }
    }

    fn with_token(&self, token: &str) -> GitHostClient {
        let login = HostLogin::Token(Secret::new(token.to_owned()));
        self.connector.client(self.host.project(), login)
    }

    fn client(&self) -> GitHostClient {
        self.with_token(&format!("{}\n", TestHost::TOKEN))
    }

    fn assert_no_violations(&self) {
        assert_eq!(self.host.violations(), Vec::<String>::new());
    }
}

fn status(state: CommitState) -> CommitStatus {
    CommitStatus {
        commit: "a".repeat(40),
        context: "oast/web".to_owned(),
        state,
        description: "Baking".to_owned(),
        url: Some("https://farm.example/runs/r-1".to_owned()),
        branch: Some("main".to_owned()),
        pull_request: None,
    }
}

fn pull(number: u64) -> OpenPullRequest {
    OpenPullRequest {
        number,
        title: format!("Change {number}"),
        author: "author".to_owned(),
        head: format!("{number:04}{}", "b".repeat(36)),
        source_branch: format!("topic/{number}"),
        target_branch: "main".to_owned(),
        fork: number.is_multiple_of(2),
        ..OpenPullRequest::default()
    }
}

fn target(secret: &str) -> WebhookTarget {
    WebhookTarget {
        url: "https://farm.example/webhook/host/web".to_owned(),
        secret: Secret::new(secret.to_owned()),
    }
}

#[tokio::test]
async fn every_state_maps_to_a_status_on_every_host() {
    use CommitState::*;
    let github = "pending pending success failure error error success";
    for (api, expected) in [
        (HostApi::Github, github),
        (HostApi::Gitea, github),
        (
            HostApi::AzureDevops,
            "pending pending succeeded failed error error succeeded",
        ),
        (
            HostApi::Gitlab,
            "pending running success failed failed canceled success",
        ),
        (
            HostApi::Bitbucket,
            "INPROGRESS INPROGRESS SUCCESSFUL FAILED FAILED STOPPED SUCCESSFUL",
        ),
    ] {
        let bench = Bench::start(api);
        for state in [
            Pending, Running, Success, Failure, Error, Cancelled, Skipped,
        ] {
            assert_eq!(bench.client().post_status(&status(state)).await, Ok(1));
        }
        let posted = bench.host.statuses();
        let words: Vec<&str> = posted.iter().map(|it| it.state.as_str()).collect();
        assert_eq!(words.join(" "), expected);
        assert_eq!(posted[0].context, "oast/web");
        assert_eq!(posted[0].url, status(Pending).url);
        bench.assert_no_violations();
    }
}

#[tokio::test]
async fn long_and_awkward_text_fits_every_host_and_a_status_can_be_repeated() {
    for api in HostApi::ALL {
        let bench = Bench::start(api);
        let awkward = CommitStatus {
            context: format!("oast/{}", "x".repeat(100)),
            description: AWKWARD.repeat(100),
            url: Some("http://farm/runs/r-1".to_owned()),
            branch: Some("topic/\"ä&#".to_owned()),
            ..status(CommitState::Running)
        };
        for _ in 0..2 {
            bench.client().post_status(&awkward).await.unwrap();
        }
        let posted = &bench.host.statuses()[0];
        assert!(posted.description.starts_with("\"},\"state\":\"success  X"));
        assert!(!posted.state.to_lowercase().starts_with("succe"));
        bench.assert_no_violations();
    }
}

#[tokio::test]
async fn all_pages_of_pull_requests_are_read_with_full_commits_and_forks() {
    for (api, own_ref, fork_ref) in [
        (HostApi::Github, "refs/pull/1/head", "refs/pull/2/head"),
        (HostApi::Gitea, "refs/pull/1/head", "refs/pull/2/head"),
        (
            HostApi::AzureDevops,
            "refs/heads/topic/1",
            "refs/pull/2/merge",
        ),
        (
            HostApi::Gitlab,
            "refs/merge-requests/1/head",
            "refs/merge-requests/2/head",
        ),
        (
            HostApi::Bitbucket,
            "refs/heads/topic/1",
            "refs/heads/topic/2",
        ),
    ] {
        let bench = Bench::start(api);
        let open: Vec<OpenPullRequest> = (1..=53).map(pull).collect();
        bench.host.set_pull_requests(open.clone());
        let mut listed = bench.client().pull_requests().await.unwrap();
        assert_eq!(listed[0].fetch_ref, own_ref);
        assert_eq!(listed[1].fetch_ref, fork_ref);
        for it in &mut listed {
            assert!(it.link.ends_with(&format!("/{}", it.number)), "{it:?}");
            let url = it.fetch_url.take();
            let is_elsewhere = url.is_some_and(|url| url.ends_with("/fork/web.git"));
            assert_eq!(is_elsewhere, it.fork && api == HostApi::Bitbucket);
            (it.link, it.fetch_ref) = Default::default();
        }
        assert_eq!(listed, open);
        // Bitbucket's short ids are expanded only once.
        let before = bench.host.requests().len();
        bench.client().pull_requests().await.unwrap();
        assert_eq!(bench.host.requests().len() - before, 4);
        bench.assert_no_violations();
    }
}

#[tokio::test]
async fn a_gitea_pull_request_without_a_branch_counts_as_a_fork() {
    let bench = Bench::start(HostApi::Gitea);
    let source_branch = "refs/pull/1/head".to_owned();
    let pushed = OpenPullRequest {
        source_branch,
        ..pull(1)
    };
    bench.host.set_pull_requests(vec![pushed]);
    assert!(bench.client().pull_requests().await.unwrap()[0].fork);
}

#[tokio::test]
async fn a_forks_commit_gets_its_status_and_azure_devops_gets_it_on_the_iteration() {
    for api in HostApi::ALL {
        let bench = Bench::start(api);
        bench.host.set_pull_requests(vec![pull(2)]);
        let of_fork = CommitStatus {
            commit: pull(2).head,
            branch: None,
            pull_request: Some(2),
            ..status(CommitState::Success)
        };
        let writes = bench.client().post_status(&of_fork).await.unwrap();
        let posted = bench.host.statuses();
        let places: Vec<Option<u64>> = posted.iter().map(|it| it.pull_request).collect();
        match api {
            HostApi::AzureDevops => assert_eq!((writes, places), (2, vec![Some(2), None])),
            _ => assert_eq!((writes, places), (1, vec![None])),
        }
        bench.assert_no_violations();
    }
}

#[tokio::test]
async fn registering_again_leaves_one_webhook_with_the_new_secret() {
    for api in HostApi::ALL {
        let bench = Bench::start(api);
        for secret in ["first", "second"] {
            let target = target(secret);
            bench.client().register_webhook(&target).await.unwrap();
        }
        let hooks = bench.host.hooks();
        assert_eq!(hooks.len(), if api == HostApi::AzureDevops { 4 } else { 1 });
        assert!(hooks.iter().all(|hook| hook.secret == "second"));
        bench.assert_no_violations();
    }
}

#[tokio::test]
async fn a_missing_permission_is_named_and_checking_creates_nothing() {
    use HostPermission::*;
    for api in HostApi::ALL {
        let bench = Bench::start(api);
        let client = bench.client();
        let mut all = vec![Repository, PullRequests, Statuses];
        all.extend((api == HostApi::Github).then_some(Deployments));
        for permission in all {
            assert_eq!(client.check_permission(permission).await, Ok(()), "{api:?}");
            bench.host.deny(permission);
            let error = client.check_permission(permission).await.unwrap_err();
            assert_eq!(error.kind, HostFailure::Permission);
            assert!(error.message.contains(permission.name_on(api)), "{error}");
            bench.host.allow(permission);
        }
        bench.host.deny(Webhooks);
        let error = client.register_webhook(&target("s3")).await.unwrap_err();
        assert!(error.message.contains(Webhooks.name_on(api)), "{error}");
        assert!(bench.host.statuses().is_empty() && bench.host.deployments().is_empty());
        bench.assert_no_violations();
    }
}

#[tokio::test]
async fn failures_say_whether_to_retry() {
    let retry = |seconds: Option<u64>| HostFailure::Retry {
        after: seconds.map(Duration::from_secs),
    };
    for api in HostApi::ALL {
        let bench = Bench::start(api);
        let success = status(CommitState::Success);
        for (code, delay, expected) in [
            (500, None, retry(None)),
            (503, Some(7), retry(Some(7))),
            (409, None, retry(None)),
            (422, None, HostFailure::Permanent),
            (404, None, HostFailure::Permission),
            (301, None, HostFailure::Permission),
            (403, Some(30), retry(Some(30))),
            (429, None, retry(Some(60))),
        ] {
            bench.host.fail_next(code, delay);
            let error = bench.client().post_status(&success).await.unwrap_err();
            assert_eq!(error.kind, expected, "{api:?} {code}: {error}");
            bench.clock.advance(Duration::from_secs(60));
        }
        let wrong = bench.with_token("outdated-token");
        let error = wrong.post_status(&success).await.unwrap_err();
        assert_eq!(error.kind, HostFailure::Permission);
        assert!(error.message.contains("expired") && !error.message.contains("outdated-token"));
        for commit in [format!("{}1", "0".repeat(39)), "../hooks".to_owned()] {
            let unknown = CommitStatus {
                commit,
                ..success.clone()
            };
            let error = bench.client().post_status(&unknown).await.unwrap_err();
            assert_eq!(error.kind, HostFailure::Permanent, "{error}");
        }
        bench.assert_no_violations();
    }
}

#[tokio::test]
async fn a_rate_limit_pauses_every_call_of_that_login() {
    let bench = Bench::start(HostApi::Github);
    bench.host.fail_next(429, Some(30));
    bench.client().pull_requests().await.unwrap_err();
    bench.clock.advance(Duration::from_secs(10));
    let success = status(CommitState::Success);
    let error = bench.client().post_status(&success).await.unwrap_err();
    let after = Some(Duration::from_secs(20));
    assert_eq!(error.kind, HostFailure::Retry { after });
    assert_eq!(bench.host.requests().len(), 1);
    let other = bench.with_token("another").pull_requests().await;
    assert_eq!(other.unwrap_err().kind, HostFailure::Permission);
    bench.clock.advance(Duration::from_secs(20));
    assert_eq!(bench.client().post_status(&success).await, Ok(1));
}

#[tokio::test]
async fn a_used_up_quota_pauses_until_its_reset_and_a_page_is_no_empty_list() {
    let bench = Bench::start(HostApi::Github);
    let reset = bench.clock.wall().0 / 1000 + 900;
    let limited = format!("403 No\r\nx-ratelimit-remaining: 0\r\nx-ratelimit-reset: {reset}");
    let server = ScriptedServer::start(&[("200 OK", "<html>"), ("200 OK", "{}"), (&limited, "")]);
    let project = HostProject {
        base: server.url(""),
        ..bench.host.project()
    };
    let client = bench.connector.client(project, HostLogin::Anonymous);
    for _ in 0..2 {
        let error = client.pull_requests().await.unwrap_err();
        assert!(error.message.contains("`host.api`"), "{error}");
    }
    let error = client.pull_requests().await.unwrap_err();
    let HostFailure::Retry { after: Some(after) } = error.kind else {
        panic!("{error:?}");
    };
    assert!((899..=900).contains(&after.as_secs()), "{after:?}");
}

#[tokio::test]
async fn the_test_host_reports_requests_beyond_githubs_limit() {
    let bench = Bench::start(HostApi::Github);
    let (client, pending) = (bench.client(), status(CommitState::Pending));
    for _ in 0..80 {
        client.post_status(&pending).await.unwrap();
    }
    bench.assert_no_violations();
    client.post_status(&pending).await.unwrap_err();
    assert_eq!(bench.host.violations().len(), 1);
}

#[tokio::test]
async fn connecting_explains_a_page_instead_of_an_api_and_a_private_address_on_gitlab() {
    let bench = Bench::start(HostApi::Github);
    let refusal = r#"{"error":"Invalid url given"}"#;
    let server = ScriptedServer::start(&[
        ("200 OK", "<html>"),
        ("200 OK", "[]"),
        ("422 Unprocessable Entity", refusal),
    ]);
    let client = |api: HostApi| {
        let project = HostProject {
            api,
            base: server.url(""),
            ..bench.host.project()
        };
        bench.connector.client(project, HostLogin::Anonymous)
    };
    let (github, gitlab) = (client(HostApi::Github), client(HostApi::Gitlab));
    let checked = github.check_permission(HostPermission::Statuses).await;
    assert!(checked.unwrap_err().message.contains("`host.kind`"));
    let error = gitlab.register_webhook(&target("s3")).await.unwrap_err();
    assert!(error.message.contains("local network"), "{error}");
}

#[tokio::test]
async fn an_address_is_checked_after_it_is_resolved() {
    let bench = Bench::start(HostApi::Gitea);
    // The test host's own address, in a form that is not exempt from the check.
    let project = HostProject {
        base: bench.host.api().replace("127.0.0.1", "[::ffff:127.0.0.1]"),
        ..bench.host.project()
    };
    let client = bench.connector.client(project, HostLogin::Anonymous);
    let error = client.post_status(&status(CommitState::Success)).await;
    let error = error.unwrap_err();
    assert_eq!(error.kind, HostFailure::Permission, "{error}");
    assert!(error.message.contains("use `localhost`"), "{error}");
    assert!(bench.host.requests().is_empty());
}

#[tokio::test]
async fn gitea_is_asked_again_if_it_notices_the_first_push_between_two_requests() {
    let bench = Bench::start(HostApi::Gitea);
    bench.host.set_pull_requests(vec![pull(1)]);
    // The listing still finds no commits, and the repository's description already does.
    bench.host.fail_next(404, None);
    let listed = bench.client().pull_requests().await.unwrap();
    assert_eq!(listed.iter().map(|it| it.number).collect::<Vec<_>>(), [1]);

    bench.host.deny(HostPermission::PullRequests);
    let refused = bench.client().pull_requests().await.unwrap_err();
    assert_eq!(refused.kind, HostFailure::Permission);
    bench.assert_no_violations();
}

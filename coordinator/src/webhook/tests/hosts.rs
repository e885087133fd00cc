//! Connecting each host, and its deliveries in any order, against a real member and real Git.

use std::process::Command as Process;

use oast_git_host::testing::{TestDelivery, TestHost, TestHostEvent};
use oast_git_host::{HostPermission, OpenPullRequest};

use super::*;
use crate::gauges::work::oldest_run_start;
use crate::web::tests::{form_of, sign_in};

const ZEROS: &str = "0000000000000000000000000000000000000000";

/// A member, and a host that serves a repository with one commit on `main`.
struct Connected {
    member: Member,
    host: TestHost,
    folder: tempfile::TempDir,
}

impl Connected {
    async fn start(api: HostApi, as_app: bool) -> Connected {
        Connected::start_with(api, as_app, "").await
    }

    /// `more` are further keys of the Repository, each with its comma.
    async fn start_with(api: HostApi, as_app: bool, more: &str) -> Connected {
        let member = Member::start().await;
        for to in 2..=oast_ledger::state::VERSION {
            member.lead(Command::RaiseVersion { to }).await;
        }
        let (host, folder) = (TestHost::start(api), tempfile::tempdir().unwrap());
        host.serve_git(&folder.path().join(".git"));
        let (login, keys) = match as_app {
            true => (
                TestHost::app_key(),
                format!(
                    "host: {{ api: '{}', app: {{ id: {}, privateKey: {{ secret: login }} }} }}",
                    host.api(),
                    TestHost::APP_ID
                ),
            ),
            // The API's address follows from the URL.
            false => (
                TestHost::TOKEN,
                format!(
                    "host: {{ kind: {} }}, credentials: {{ secret: login }}",
                    host.kind_name()
                ),
            ),
        };
        let repository = format!(
            "apiVersion: oast/v1\nkind: Repository\nname: web\nspec: {{ team: payments, url: '{}', webhookSecret: {{ secret: hook }}, statuses: {{}}, {more} {keys} }}\n",
            host.clone_url()
        );
        member.apply(&repository).await.unwrap();
        member.secret("login", login.as_bytes()).await;
        let connected = Connected {
            member,
            host,
            folder,
        };
        connected.git("init --initial-branch=main");
        connected.commit();
        connected
    }

    fn git(&self, words: &str) -> String {
        let output = Process::new("git")
            .current_dir(self.folder.path())
            .args(["-c", "user.name=Test", "-c", "user.email=test@example.com"])
            .args(words.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn commit(&self) -> String {
        self.git("commit --allow-empty --message=change");
        self.git("rev-parse HEAD")
    }

    /// Connects, and returns the problems.
    async fn connect(&self) -> Vec<String> {
        self.connect_named("web").await
    }

    async fn connect_named(&self, name: &str) -> Vec<String> {
        let request = v1::ConnectRepositoryRequest {
            name: name.to_owned(),
            farm_url: format!("http://{}/", self.member.address),
            client_url: String::new(),
        };
        let mut resources = self.member.resources(ADMIN);
        let response = resources.connect_repository(request).await.unwrap();
        let problems = response.into_inner().steps.into_iter().map(|it| it.problem);
        problems.filter(|problem| !problem.is_empty()).collect()
    }

    fn push(&self, branch: &str, before: &str, after: &str) -> TestDelivery {
        self.host.delivery(&TestHostEvent::Push {
            reference: &format!("refs/heads/{branch}"),
            before,
            after,
        })
    }

    /// The commits of all runs, oldest first.
    async fn commits(&self) -> Vec<String> {
        let runs = runs(&self.member).await.into_iter().rev();
        runs.map(|run| run.commit).collect()
    }

    async fn view(&self) -> crate::ledger_client::FarmView {
        self.member.farm.read().await.unwrap()
    }

    async fn cancel_runs(&self) {
        let open: Vec<RunId> = self.view().await.runs().keys().copied().collect();
        for run in open {
            let request = v1::CancelRunRequest {
                run: run.to_string(),
                ..v1::CancelRunRequest::default()
            };
            self.member.runs(ADMIN).cancel_run(request).await.unwrap();
        }
    }
}

fn send(delivery: &TestDelivery) -> (u16, String) {
    tokio::task::block_in_place(|| delivery.send())
}

#[tokio::test(flavor = "multi_thread")]
async fn late_repeated_reordered_and_lost_deliveries_of_every_host_run_each_head_once() {
    for api in HostApi::ALL {
        let farm = Connected::start(api, false).await;
        let first = farm.git("rev-parse HEAD");
        farm.git("branch old");
        assert_eq!(farm.connect().await, Vec::<String>::new());
        let mut expected = vec![first.clone()];
        assert_eq!(farm.commits().await, expected, "only the default branch");

        let (second, third) = (farm.commit(), farm.commit());
        let late = farm.push("main", &first, &second);
        let early = farm.push("main", &second, &third);
        assert!(send(&early).1.starts_with("run r-"), "{api:?}");
        for delivery in [&late, &early, &late] {
            assert_eq!(send(delivery), (202, "nothing new\n".to_owned()));
        }
        expected.push(third);
        assert_eq!(farm.commits().await, expected);

        // The delivery of this push is lost, and one about something else finds it.
        expected.push(farm.commit());
        let other = farm.host.delivery(&TestHostEvent::PullRequest(1));
        assert!(send(&other).1.starts_with("run r-"), "{api:?}");
        assert_eq!(farm.commits().await, expected);

        farm.git("branch --delete old");
        assert_eq!(send(&farm.push("old", &first, ZEROS)).0, 202);
        assert_eq!(send(&farm.push("old", ZEROS, &first)).0, 202);
        assert_eq!(farm.view().await.refs().len(), 1, "{api:?}");

        farm.commit();
        let event = TestHostEvent::PullRequest(1);
        let unsigned = TestDelivery::new(api, &event, &other.url, "another secret");
        assert_eq!(send(&unsigned).0, 401);
        assert_eq!(farm.commits().await, expected);
        assert_eq!(farm.host.violations(), Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_pipelines_share_one_webhook_and_one_scan_even_without_the_first() {
    let farm = Connected::start(HostApi::Github, false).await;
    let delete = async |name: &str| {
        let request = v1::DeleteResourceRequest {
            kind: "Repository".to_owned(),
            name: name.to_owned(),
            ..v1::DeleteResourceRequest::default()
        };
        farm.cancel_runs().await;
        farm.member
            .resources(ADMIN)
            .delete_resource(request)
            .await
            .unwrap();
    };
    delete("web").await;
    for number in 0..=50 {
        let repository = format!(
            "apiVersion: oast/v1\nkind: Repository\nname: s{number}\nspec: {{ team: payments, url: '{}', path: s{number}.yaml, \
             poll: 5m, pullRequests: true, webhookSecret: {{ secret: s0-git-webhook }}, \
             host: {{ kind: github }}, credentials: {{ secret: login }} }}\n",
            farm.host.clone_url()
        );
        farm.member.apply(&repository).await.unwrap();
        if number % 2 == 0 {
            assert_eq!(farm.connect_named(&format!("s{number}")).await, [""; 0]);
        }
    }
    delete("s0").await;
    assert_eq!(farm.connect_named("s7").await, [""; 0]);
    let hooks = farm.host.hooks();
    assert!(
        matches!(&hooks[..], [only] if only.url.ends_with("/payments/s0")),
        "{hooks:?}"
    );

    let (before, commit) = (farm.host.requests().len(), farm.commit());
    let delivery = farm.host.delivery(&TestHostEvent::PullRequest(1));
    assert_eq!(send(&delivery).0, 202);
    let view = farm.view().await;
    let runs = view
        .runs()
        .iter()
        .filter(|(_, run)| run.origin.commit() == Some(&commit));
    assert_eq!(runs.count(), 50);
    let requests = farm.host.requests().split_off(before);
    let listings = requests.iter().filter(|(line, _)| line.contains("/pulls"));
    assert_eq!(listings.count(), 1, "{requests:?}");
    assert_eq!(farm.host.violations(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delivery_during_an_outage_is_not_trusted_and_leaves_the_problem_on_the_repository() {
    let farm = Connected::start(HostApi::Github, false).await;
    let first = farm.git("rev-parse HEAD");
    farm.connect().await;
    let second = farm.commit();
    let delivery = farm.push("main", &first, &second);
    let has_problem = async || {
        let view = farm.view().await;
        view.repositories().get("web").unwrap().poll_error.is_some()
    };
    farm.host.set_down(true);
    let (code, body) = send(&delivery);
    assert!(code == 202 && body.contains("will be retried"), "{body}");
    assert!(has_problem().await);
    assert_eq!(farm.commits().await.len(), 1);
    farm.host.set_down(false);
    send(&delivery);
    assert!(!has_problem().await);
    assert_eq!(farm.commits().await, [first, second]);
}

#[tokio::test(flavor = "multi_thread")]
async fn connecting_names_each_missing_permission_and_can_be_repeated() {
    let farm = Connected::start(HostApi::Github, false).await;
    farm.host.deny(HostPermission::Statuses);
    farm.host.deny(HostPermission::Webhooks);
    let problems = farm.connect().await;
    assert_eq!(problems.len(), 2, "{problems:?}");
    assert!(problems[0].contains("`Commit statuses: write`"));
    assert!(problems[1].contains("`Webhooks: write`"));
    farm.host.allow(HostPermission::Webhooks);
    farm.connect().await;
    let hooks = farm.host.hooks();
    assert!(hooks[0].url.ends_with("/webhook/github/payments/web"));
    assert_eq!(farm.connect().await.len(), 1);
    assert_eq!(farm.host.hooks(), hooks);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_github_app_scans_and_its_button_repeats_only_its_own_finished_run_once() {
    let farm = Connected::start(HostApi::Github, true).await;
    assert_eq!(farm.connect().await, Vec::<String>::new());
    let (first, commit) = (farm.git("rev-parse HEAD"), farm.commit());
    let push = farm.push("main", &first, &commit);
    assert!(push.url.ends_with("/webhook/github-app"));
    let (_, body) = send(&push);
    let run = body.trim().strip_prefix("run ").unwrap();
    let press = |commit: &str| {
        let run = Some(run);
        send(&farm.host.delivery(&TestHostEvent::Rerun { commit, run })).1
    };
    assert!(press(&commit).contains("in progress"));
    farm.cancel_runs().await;
    assert!(press(&first).contains("no such run"));
    let started = press(&commit);
    assert!(
        started.starts_with("run r-") && started != body,
        "{started}"
    );
    farm.cancel_runs().await;
    assert_eq!(press(&commit), started);
    assert_eq!(
        farm.commits().await,
        [first, commit.clone(), commit.clone()]
    );
    let cause = runs(&farm.member).await.remove(0).cause;
    assert_eq!(cause, format!("re-run of {run} on GitHub"));
    send(&farm.push("main", &commit, &farm.commit()));
    assert!(press(&commit).contains("newest commit"));
    assert_eq!(farm.host.violations(), Vec::<String>::new());
}

#[tokio::test]
async fn deliveries_that_wait_together_share_one_scan() {
    use std::sync::atomic::{AtomicU32, Ordering};
    let (scans, count) = (FullScans::default(), AtomicU32::new(0));
    let name: RepositoryName = "web".parse().unwrap();
    let requests = (0..10).map(|_| {
        scans.run(&name, async {
            count.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            Ok(Vec::new())
        })
    });
    join_all(requests).await;
    // The first scan began before the other requests, so it cannot serve them.
    assert_eq!(count.into_inner(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_host_runs_its_pull_requests_and_tags_and_a_refused_listing_stops_no_push() {
    for api in HostApi::ALL {
        let keys = "pullRequests: true, tags: ['v*'],";
        let farm = Connected::start_with(api, false, keys).await;
        farm.git("tag v1");
        assert_eq!(farm.connect().await, Vec::<String>::new());
        let newest = async || runs(&farm.member).await.remove(0);
        farm.git("checkout -b topic");
        let pull = OpenPullRequest {
            number: 7,
            title: "<b>bold</b>".to_owned(),
            head: farm.commit(),
            source_branch: "topic".to_owned(),
            target_branch: "main".to_owned(),
            fork: true,
            ..OpenPullRequest::default()
        };
        farm.git("checkout main");
        farm.git("branch --delete --force topic");
        farm.host.set_pull_requests(vec![pull.clone()]);
        let event = farm.host.delivery(&TestHostEvent::PullRequest(7));
        send(&event);
        assert_eq!(send(&event).1, "nothing new\n", "{api:?}");
        let run = newest().await;
        assert_eq!((run.branch.as_str(), &run.commit), ("pull:7", &pull.head));
        let cookie = sign_in(&farm.member, ADMIN).await;
        let (path, known) = (format!("/runs/{}", run.id), [("cookie", cookie.as_str())]);
        let (_, page) = http(&farm.member, "GET", &path, &known, "").await;
        assert!(page.contains("#7 &lt;b&gt;bold") && page.contains("/act/permit-run"));
        let id: RunId = run.id.parse().unwrap();
        let waits = async || {
            let view = farm.view().await;
            view.runs().get(&id).unwrap().awaits_permission()
        };
        assert!(waits().await);
        let form = format!("form={}&seq=1&on={}", form_of(&cookie), run.id);
        for _ in 0..2 {
            let (code, _) = http(&farm.member, "POST", "/act/permit-run", &known, &form).await;
            assert_eq!((code, waits().await), (303, false));
        }

        farm.host.deny(HostPermission::PullRequests);
        let commit = farm.commit();
        farm.git("tag --annotate --message=release v2");
        send(&event);
        let all = runs(&farm.member).await;
        let open = all.iter().filter(|run| !run.ended);
        let open: Vec<&str> = open.map(|run| run.branch.as_str()).collect();
        assert_eq!(open, ["tag:v2", "main", "pull:7", "main"], "{api:?}");
        assert_eq!(newest().await.commit, commit);
        let record = farm.view().await.repositories().get("web").cloned();
        let problem = record.unwrap().poll_error.unwrap();
        assert!(
            problem
                .to_string()
                .starts_with("cannot list the pull requests"),
            "{problem}"
        );

        farm.host.allow(HostPermission::PullRequests);
        farm.host.set_pull_requests(Vec::new());
        send(&event);
        assert!(!farm.view().await.runs().contains(&id));
        assert_eq!(farm.host.violations(), Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_age_of_a_forks_run_counts_from_when_it_was_permitted() {
    let farm = Connected::start_with(HostApi::Gitea, false, "pullRequests: true,").await;
    farm.connect().await;
    let view = farm.view().await;
    assert!(oldest_run_start(&view).is_some());
    farm.cancel_runs().await;
    farm.host.set_pull_requests(vec![OpenPullRequest {
        number: 7,
        head: farm.git("rev-parse HEAD"),
        source_branch: "topic".to_owned(),
        target_branch: "main".to_owned(),
        fork: true,
        ..OpenPullRequest::default()
    }]);
    send(&farm.host.delivery(&TestHostEvent::PullRequest(7)));
    let view = farm.view().await;
    let run = *view.runs().keys().next().unwrap();
    assert_eq!(oldest_run_start(&view), None);

    farm.member.lead(Command::PermitRun { run }).await;
    let view = farm.view().await;
    let (_, source) = view.tasks().iter().next().unwrap();
    assert_eq!(oldest_run_start(&view), Some(source.created_at));
}

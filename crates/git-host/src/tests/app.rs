//! GitHub Apps, checks and deployments.

use super::*;

fn app(bench: &Bench) -> GitHostClient {
    let login = TestHost::app_login();
    bench.connector.client(bench.host.project(), login)
}

fn tokens_issued(bench: &Bench) -> usize {
    let requests = bench.host.requests().into_iter();
    requests
        .filter(|it| it.0.ends_with("access_tokens"))
        .count()
}

fn check(run: &str, state: CommitState) -> CheckReport {
    let annotation = CheckAnnotation {
        path: "oast.yaml".to_owned(),
        line: 0,
        title: AWKWARD.repeat(10),
        message: AWKWARD.to_owned(),
    };
    let count = if state == CommitState::Failure { 60 } else { 0 };
    CheckReport {
        status: status(state),
        external_id: run.to_owned(),
        summary: AWKWARD.to_owned(),
        log: Some(format!("{}the last line", AWKWARD.repeat(2000))),
        annotations: vec![annotation; count],
    }
}

#[tokio::test]
async fn a_token_is_reused_until_it_is_old_or_revoked() {
    let bench = Bench::start(HostApi::Github);
    let pending = status(CommitState::Pending);
    for _ in 0..2 {
        app(&bench).post_status(&pending).await.unwrap();
    }
    assert_eq!(tokens_issued(&bench), 1);
    bench.clock.advance(Duration::from_secs(31 * 60));
    app(&bench).post_status(&pending).await.unwrap();
    assert_eq!(tokens_issued(&bench), 2);
    bench.host.revoke_app_tokens();
    app(&bench).post_status(&pending).await.unwrap();
    assert_eq!((tokens_issued(&bench), bench.host.statuses().len()), (3, 4));
    bench.assert_no_violations();
}

#[tokio::test]
async fn the_token_for_git_can_only_read_and_needs_the_key() {
    let bench = Bench::start(HostApi::Github);
    assert!(app(&bench).cached_fetch_token().is_none());
    let token = app(&bench).fetch_token().await.unwrap();
    assert!(app(&bench).cached_fetch_token().is_some());
    let pending = status(CommitState::Pending);
    let posted = bench.with_token(token.expose()).post_status(&pending).await;
    assert_eq!(posted.unwrap_err().kind, HostFailure::Permission);
    for (id, key, expected) in [
        (TestHost::APP_ID, "a token", "not an RSA private key"),
        (1, TestHost::app_key(), "check the App ID"),
    ] {
        let key = Secret::new(key.to_owned());
        let login = HostLogin::App { id, key };
        let other = bench.connector.client(bench.host.project(), login);
        let error = other.fetch_token().await.unwrap_err();
        assert!(error.message.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_run_has_one_check_and_repeating_it_adds_no_annotations() {
    use CommitState::*;
    let bench = Bench::start(HostApi::Github);
    let client = app(&bench);
    for state in [Pending, Running, Failure, Failure] {
        assert_eq!(client.post_check(&check("r-1", state)).await, Ok(1));
    }
    client.post_check(&check("r-2", Success)).await.unwrap();
    let checks = bench.host.checks();
    assert_eq!(checks.len(), 2);
    assert_eq!(checks[0]["conclusion"], "failure");
    assert_eq!(checks[0]["output"]["annotations_count"], 50);
    let log = checks[0]["output"]["text"].as_str().unwrap();
    assert!(log.ends_with("the last line\n```"));
    assert_eq!(log.matches("```").count(), 2);
    assert_eq!(client.checked_runs(&"a".repeat(40)).await.unwrap(), ["r-2"]);
    let with_token = bench.client().post_check(&check("r-3", Pending)).await;
    assert_eq!(with_token.unwrap_err().kind, HostFailure::Permanent);
    bench.assert_no_violations();
}

#[tokio::test]
async fn a_check_of_a_replaced_run_does_not_stay_open() {
    let bench = Bench::start(HostApi::Github);
    let client = app(&bench);
    for (run, state) in [
        ("r-1", CommitState::Failure),
        ("r-2", CommitState::Pending),
        ("r-1", CommitState::Failure),
    ] {
        client.post_check(&check(run, state)).await.unwrap();
    }
    let checks = bench.host.checks();
    assert!(checks.iter().all(|check| check["conclusion"] == "failure"));
    assert_eq!(client.checked_runs(&"a".repeat(40)).await.unwrap(), ["r-1"]);
}

#[tokio::test]
async fn a_rollout_has_one_deployment() {
    use DeploymentState::*;
    let bench = Bench::start(HostApi::Github);
    for (id, state, writes) in [
        ("ro-1", Queued, 2),
        ("ro-1", InProgress, 1),
        ("ro-2", Pending, 2),
        ("ro-1", Success, 1),
    ] {
        let report = DeploymentReport {
            id: id.to_owned(),
            commit: "a".repeat(40),
            environment: "shop/web & more".to_owned(),
            state,
            description: AWKWARD.repeat(10),
            url: Some("https://farm.example/rollouts/1".to_owned()),
        };
        assert_eq!(bench.client().post_deployment(&report).await, Ok(writes));
    }
    let deployments = bench.host.deployments();
    assert_eq!(deployments.len(), 2);
    assert_eq!(deployments[0]["statuses"][2]["state"], "success");
    bench.assert_no_violations();
}

#[tokio::test]
async fn an_app_names_its_missing_permission_and_keeps_another_services_webhook() {
    let bench = Bench::start(HostApi::Github);
    let client = app(&bench);
    assert_eq!(
        client.check_permission(HostPermission::Checks).await,
        Ok(())
    );
    bench.host.deny(HostPermission::Checks);
    let checked = client.check_permission(HostPermission::Checks).await;
    assert!(checked.unwrap_err().message.contains("`Checks: write`"));
    client.register_webhook(&target("first")).await.unwrap();
    client.register_webhook(&target("second")).await.unwrap();
    let other = WebhookTarget {
        url: "https://other.example/hook".to_owned(),
        ..target("third")
    };
    let error = client.register_webhook(&other).await.unwrap_err();
    assert!(error.message.contains("a different URL"), "{error}");
    assert_eq!(bench.host.hooks()[0].secret, "second");
    bench.assert_no_violations();
}

use oast_daemon::clock::{SystemClock, with_timeout};
use oast_ledger::state::CommandReply;
use oast_proto::v1::{BeginRolloutRequest, CancelRunRequest};

use super::*;
use crate::api::tests::group::publish;
use crate::api::tests::{ADMIN, FLEET, Member};

/// How long anything may take.
const PATIENCE: Duration = Duration::from_secs(20);

async fn end_one(member: &Member, commit: char) {
    let CommandReply::Run(run) = member.see(commit).await else {
        panic!("a new commit starts a run");
    };
    let cancel = CancelRunRequest {
        run: run.to_string(),
        reason: "enough".into(),
        ..CancelRunRequest::default()
    };
    member.runs(ADMIN).cancel_run(cancel).await.unwrap();
}

async fn wait_for_series(metrics: &MetricsRegistry, series: &str) {
    let clock = SystemClock::shared();
    let counted = async {
        while !metrics.render().contains(series) {
            clock.sleep(Duration::from_millis(20)).await;
        }
    };
    let counted = with_timeout(&*clock, PATIENCE, counted).await;
    assert!(counted.is_ok(), "{}", metrics.render());
}

#[tokio::test(flavor = "multi_thread")]
async fn runs_that_finish_after_counting_starts_are_counted_once() {
    let member = Member::start().await;
    member.apply(FLEET).await.unwrap();
    end_one(&member, 'a').await;
    let shutdown = CancellationToken::new();
    let clock = SystemClock::shared();
    let tasks = TaskRegistry::new(clock.clone(), shutdown.clone());
    let metrics = MetricsRegistry::new();
    let counting = count_ended_work(
        &metrics,
        member.farm.clone(),
        tasks.clone(),
        shutdown.clone(),
    );
    let before = member.farm.handle().view().history.last;
    assert_eq!(before, 1, "the first run is in the history");
    let counting = tokio::spawn(counting);
    end_one(&member, 'b').await;
    end_one(&member, 'c').await;
    let cancelled = "oast_runs_total{outcome=\"cancelled\",team=\"payments\"} 2\n";
    wait_for_series(&metrics, cancelled).await;
    // Rare events start at zero, so that their first occurrence is an increase.
    for series in [
        "oast_delivery_duration_seconds_count{team=\"payments\"} 0\n",
        "oast_rollout_duration_seconds_count{outcome=\"rolled_back\"} 0\n",
        "oast_fleet_rollouts_total{fleet=\"web-prod\",outcome=\"reverted\",team=\"payments\"} 0\n",
    ] {
        assert!(metrics.render().contains(series), "{series}");
    }
    shutdown.cancel();
    counting.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_of_the_stable_release_succeeds_but_deploys_nothing() {
    let member = Member::start().await;
    member.apply(FLEET).await.unwrap();
    let (clock, shutdown) = (SystemClock::shared(), CancellationToken::new());
    let tasks = TaskRegistry::new(clock.clone(), shutdown.clone());
    let metrics = MetricsRegistry::new();
    let counting = count_ended_work(&metrics, member.farm.clone(), tasks, shutdown.clone());
    let counting = tokio::spawn(counting);
    publish(&member, 'a', b"one").await;
    member.conclude_rollout().await;
    let again = BeginRolloutRequest {
        request_id: "again".into(),
        fleet: "web-prod".into(),
        version: "web:1".into(),
        ..BeginRolloutRequest::default()
    };
    member.fleets(ADMIN).begin_rollout(again).await.unwrap();
    member.conclude_rollout().await;
    let succeeded = "oast_rollouts_total{outcome=\"succeeded\",team=\"payments\"} 2\n";
    wait_for_series(&metrics, succeeded).await;
    let deployed = "{fleet=\"web-prod\",outcome=\"deployed\",team=\"payments\"} 1\n";
    assert!(metrics.render().contains(deployed), "{}", metrics.render());
    shutdown.cancel();
    counting.await.unwrap();
}

#[test]
fn each_of_many_fleets_has_its_counters_until_it_is_deleted() {
    let metrics = MetricsRegistry::new();
    let meters = OutcomeMetrics::new(&metrics);
    let fleets = |count: usize| -> FleetLabels {
        let names = (0..count).map(|number| format!("web-{number}").parse().unwrap());
        names.map(|name| ("pay".parse().unwrap(), name)).collect()
    };
    for (before, now) in [(0, 1_200), (1_200, 3)] {
        meters.follow_fleets(&fleets(before), &fleets(now));
        let series = metrics
            .render()
            .matches("oast_fleet_rollouts_total{")
            .count();
        assert_eq!(series, now * RolloutOutcome::ALL.len());
    }
}

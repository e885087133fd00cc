//! Settings and the secrets of fleets through the API.

use oast_ledger::state::{Command, CommandReply};
use oast_model::fleet::ObservedFleet;
use oast_proto::v1;
use tonic::{Code, Status};

use super::group::{PIPELINE, publish_pipeline};
use super::{ADMIN, FLEET, Member, http, refusal};

const VALUE: &str = "postgres://shop:walnut-7@db";

fn fleet(level: &str) -> String {
    format!("{FLEET}  settings: {{ env: {{ LOG: {level}, DB: {{ secret: db }} }} }}\n")
}

async fn set(member: &Member, token: &str, value: &[u8]) -> Result<v1::Secret, Status> {
    let asked = v1::SetSecretRequest {
        fleet: "web-prod".into(),
        name: "db".into(),
        value: value.to_vec().into(),
        ..v1::SetSecretRequest::default()
    };
    Ok(member
        .resources(token)
        .set_secret(asked)
        .await?
        .into_inner())
}

async fn shown(member: &Member) -> v1::Fleet {
    let asked = v1::GetFleetRequest {
        fleet: "web-prod".into(),
    };
    let fleet = member.fleets(ADMIN).get_fleet(asked).await;
    fleet.unwrap().into_inner()
}

async fn hold(member: &Member, document: String) -> v1::ApplyResourceResponse {
    let asked = v1::ApplyResourceRequest {
        document,
        expected_revision: -1,
        hold: true,
        ..v1::ApplyResourceRequest::default()
    };
    let held = member.resources(ADMIN).apply_resource(asked).await;
    held.unwrap().into_inner()
}

/// A farm whose fleet has the good release `web:1+1`.
async fn serving() -> Member {
    let member = Member::with_two_teams().await;
    let created = member.apply(&fleet("info")).await.unwrap();
    let advice = "oast secret set db --fleet web-prod";
    assert!(created.settings_notes.concat().contains(advice));
    set(&member, ADMIN, VALUE.as_bytes()).await.unwrap();
    let app = "app: { needs: [DB], services: { web: { command: serve } } }\n";
    publish_pipeline(&member, 'a', b"disk", &format!("{PIPELINE}{app}")).await;
    member.conclude_rollout().await;
    *member.eye.seen.lock().unwrap() = Some(ObservedFleet::default());
    member
}

#[tokio::test(flavor = "multi_thread")]
async fn applying_settings_shows_a_plan_and_starts_a_rollout_unless_they_are_held() {
    let member = serving().await;
    let unfit = fleet("debug").replace("DB:", "DSN:");
    let refused = member.apply_as(ADMIN, &unfit, -1, true).await.unwrap_err();
    assert!(refused.message().contains("needs `DB`"), "{refused:?}");

    let tried = member.apply_as(ADMIN, &fleet("debug"), -1, true).await;
    let plan = tried.unwrap().plan.unwrap();
    let start =
        "web-prod: web:1+1 -> web:1+2, 3 instances\n     changes env.LOG: \"info\" -> \"debug\"\n";
    assert!(plan.text.starts_with(start), "{}", plan.text);

    let held = hold(&member, fleet("warn")).await;
    assert_eq!(held.rollout, "");
    let advice = "oast rollout start web-prod web:1";
    assert!(held.settings_notes.concat().contains(advice), "{held:?}");
    assert_eq!(
        shown(&member).await.unreleased_settings,
        ["changes env.LOG"]
    );

    let applied = member.apply(&fleet("debug")).await.unwrap();
    let now = shown(&member).await;
    assert_eq!(now.active_rollout, applied.rollout);
    assert_eq!((now.good_revision, now.target_revision), (1, 2));
    let token = format!("Bearer {ADMIN}");
    let path = format!("/rollouts/{}", applied.rollout);
    let (_, page) = http(&member, "GET", &path, &[("authorization", &token)], "").await;
    assert!(
        page.contains("web:1+2") && page.contains("changes env.LOG"),
        "{page}"
    );

    let queued = member.apply(&fleet("error")).await.unwrap();
    assert!(queued.settings_notes.concat().contains("roll out after"));
    assert!(queued.rollout.is_empty() && shown(&member).await.settings_queued);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_local_says_when_it_applies() {
    let member = serving().await;
    let limited = format!("{}  local: {{ memory: 512MiB }}\n", fleet("info"));
    let notes = hold(&member, limited.clone()).await.notes.concat();
    assert!(notes.contains("oast fleet restart web-prod"), "{notes}");
    assert!(notes.contains("with its next rollout"), "{notes}");
    let again = hold(&member, limited).await.notes.concat();
    assert!(!again.contains("`local`"), "{again}");
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_and_the_plan_report_all_obstacles_together() {
    let member = serving().await;
    let unfit = format!(
        "{FLEET}  services: [mail, cron]\n  hooks: {{ before: [migrat] }}\n  \
         settings: {{ env: {{ KEY: {{ secret: key }} }} }}\n"
    );
    let refused = member.apply_as(ADMIN, &unfit, -1, true).await.unwrap_err();
    hold(&member, unfit).await;
    let asked = v1::PlanRolloutRequest {
        fleet: "web-prod".into(),
        version: "web:1".into(),
        ..v1::PlanRolloutRequest::default()
    };
    let plan = member.fleets(ADMIN).plan_rollout(asked).await.unwrap();
    let problem = plan.into_inner().problem;
    for text in [refused.message(), problem.as_str()] {
        assert!(text.starts_with("5 blocking problems:\n- "), "{text}");
        for name in ["`DB`", "`mail`", "`cron`", "`key`", "`migrat`"] {
            assert!(text.contains(name), "{name} in {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_fleet_is_told_how_to_start_the_version_of_its_channel() {
    let member = serving().await;
    let other = FLEET.replace("web-prod", "late").replace("8080", "8081");
    let notes = member.apply(&other).await.unwrap().notes.concat();
    assert!(notes.contains("oast rollout start late web:1"), "{notes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_setting_differs_from_a_removed_one() {
    let member = serving().await;
    let changes = hold(&member, fleet("''")).await.changes;
    let values = changes.iter().map(|one| (&*one.before, &*one.after));
    assert_eq!(values.collect::<Vec<_>>(), [("info", "\"\"")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleets_secret_is_stored_encrypted_and_reaches_only_the_lease_of_its_release() {
    let member = serving().await;
    let operator = member.token("deployer", "operator", "payments").await;
    let stranger = member.token("other", "admin", "ads").await;
    let denied = refusal(set(&member, &operator, b"x").await);
    assert_eq!(denied.0, Code::PermissionDenied);
    assert_eq!(
        refusal(set(&member, &stranger, b"x").await).0,
        Code::NotFound
    );
    for unusable in [&b"a\0b"[..], b"\xff", b""] {
        let refused = refusal(set(&member, ADMIN, unusable).await);
        assert_eq!(refused.0, Code::InvalidArgument);
    }
    let rotated = set(&member, ADMIN, b"newer").await.unwrap();
    assert_eq!((rotated.version, rotated.running_version), (2, 1));
    let now = shown(&member).await;
    assert_eq!(now.outdated_secrets, ["db"]);
    assert_eq!(now.active_rollout, "");

    let list = async |token: &str, team: &str, fleet: &str| {
        let asked = v1::ListSecretsRequest {
            team: team.into(),
            fleet: fleet.into(),
        };
        member.resources(token).list_secrets(asked).await
    };
    let of_team = list(&operator, "payments", "").await.unwrap().into_inner();
    assert!(of_team.secrets.is_empty());
    assert_eq!(of_team.fleet_secrets, [rotated]);
    assert_eq!(
        refusal(list(&stranger, "", "web-prod").await).0,
        Code::NotFound
    );

    // A repair gets the version of the good release.
    let repair = oast_ledger::state::BeginBatch {
        fleet: "web-prod".parse().unwrap(),
        generation: now.generation,
        rollout: None,
        instances: vec!["a-0".parse().unwrap()],
        action: oast_model::task::BatchAction::Deploy("web:1".parse().unwrap()),
        unavailable: Vec::new(),
        terms: Default::default(),
    };
    let CommandReply::Task(task) = member.lead(Command::BeginBatch(repair)).await else {
        panic!("no repair");
    };
    let grant = Command::GrantLease {
        task,
        worker: "w1".parse().unwrap(),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = member.lead(grant).await else {
        panic!("no lease");
    };
    let view = member.farm.read().await.unwrap();
    let mut assignment = view.assignment(token).unwrap();
    assert!(member.secrets.fill(&view, &mut assignment).is_empty());
    assert_eq!(assignment.secrets["db"], VALUE);
    let stored: Vec<u8> = oast_ledger::state::Ledger::records(&view)
        .flat_map(|(_, value)| value)
        .collect();
    assert!(!String::from_utf8_lossy(&stored).contains("walnut-7"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trial_refuses_to_prune_a_fleet_until_its_count_is_zero() {
    let member = serving().await;
    let revision = || {
        member
            .farm
            .view()
            .fleets()
            .get("web-prod")
            .unwrap()
            .revision
    };
    let before = revision();
    let emptied = fleet("info").replace("count: 3", "count: 0");
    for (documents, revision, refused) in [(vec![], before, 1), (vec![emptied], before + 1, 0)] {
        let deletion = v1::PruneResourceRequest {
            kind: "Fleet".into(),
            name: "web-prod".into(),
            team: "payments".into(),
            revision,
            ..v1::PruneResourceRequest::default()
        };
        let asked = v1::TryResourcesRequest {
            documents,
            hold: false,
            deletions: vec![deletion],
        };
        let tried = member.resources(ADMIN).try_resources(asked).await;
        let refusals = tried.unwrap().into_inner().refusals;
        assert_eq!(refusals.len(), refused, "{refusals:?}");
        assert!(refusals.iter().all(|it| it.contains("still has instances")));
    }
    assert_eq!(revision(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_of_a_rollback_during_a_rollout_is_that_of_its_abort() {
    let member = serving().await;
    member.apply(&fleet("debug")).await.unwrap();
    let request = v1::PlanRolloutRequest {
        fleet: "web-prod".into(),
        ..Default::default()
    };
    let plan = member
        .fleets(ADMIN)
        .plan_rollout(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (plan.from_revision, plan.to_revision, plan.problem.as_str()),
        (2, 1, "")
    );
    assert!(plan.text.contains(r#""debug" -> "info""#), "{}", plan.text);
    assert!(
        !plan.text.contains("soak") && !plan.text.contains("canary"),
        "{}",
        plan.text
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ended_rollout_still_shows_its_values() {
    let member = serving().await;
    let rollout = shown(&member).await.last_rollout;
    let overview = member
        .fleets(ADMIN)
        .get_rollout_overview(v1::GetRolloutOverviewRequest { rollout })
        .await;
    let lines = overview.unwrap().into_inner().settings.join("\n");
    assert!(
        lines.contains("env.LOG: \"info\"") && !lines.contains(VALUE),
        "{lines}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_refusal_of_a_revoked_version_is_audited() {
    let member = serving().await;
    let request = v1::RevokeVersionRequest {
        version: "web:1".into(),
        reason: "a flaw".into(),
        ..Default::default()
    };
    member.images(ADMIN).revoke_version(request).await.unwrap();
    let operator = member.token("deployer", "operator", "payments").await;
    let request = v1::BeginRolloutRequest {
        fleet: "web-prod".into(),
        version: "web:1".into(),
        ..Default::default()
    };
    member
        .fleets(&operator)
        .begin_rollout(request)
        .await
        .unwrap_err();
    let record = super::audited::recorded(&member, "deployer", "called Fleets.BeginRollout").await;
    assert!(record.refused.contains("was revoked"), "{record:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_of_settings_names_its_revision_and_can_be_undone() {
    let member = serving().await;
    member.apply(&fleet("debug")).await.unwrap();
    member.conclude_rollout().await;
    let begin = async |rollback: bool| {
        let request = v1::BeginRolloutRequest {
            request_id: format!("rollback-{rollback}"),
            fleet: "web-prod".into(),
            version: "web:1".into(),
            again: true,
            rollback,
            ..v1::BeginRolloutRequest::default()
        };
        member.fleets(ADMIN).begin_rollout(request).await.unwrap();
        let revision = shown(&member).await.target_revision;
        member.conclude_rollout().await;
        revision
    };
    assert_eq!(begin(true).await, 1);
    let token = format!("Bearer {ADMIN}");
    for path in ["/", "/fleets/web-prod"] {
        let (_, page) = http(&member, "GET", path, &[("authorization", &token)], "").await;
        assert!(page.contains("back to web:1+1 by admin"), "{page}");
    }
    assert_eq!(begin(false).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_tells_that_its_return_has_no_canary() {
    let member = serving().await;
    member.apply(&fleet("debug")).await.unwrap();
    assert!(!shown(&member).await.rollout_skips_canary);
    member.conclude_rollout().await;
    let back = v1::BeginRolloutRequest {
        request_id: "back".into(),
        fleet: "web-prod".into(),
        ..v1::BeginRolloutRequest::default()
    };
    member.fleets(ADMIN).begin_rollout(back).await.unwrap();
    assert!(shown(&member).await.rollout_skips_canary);
}

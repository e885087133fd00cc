//! `azure.logs`: every instance gets the agent and its rule, and none waits for them.

use http::Method;
use oast_azure::ArmCall;
use oast_azure_farm::AzureComponents;
use oast_model::fleet::LogAgentState;
use oast_model::pipeline::OsFamily;
use oast_model::resource::OrchestrationMode::{self, Flexible, Uniform};
use oast_worker::fleets::provider::{
    ErrorKind, FleetProvider as _, InstanceObservation, ProvisioningPhase, SetSpec,
};
use serde_json::{Value, json};

use crate::bench::{LONG, REGION};
use crate::farm::{Death, Stage};
use crate::site::{TestSite, image, target};
use crate::version;

const IDENTITY: &str = "/subscriptions/s/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/logs";
const ASSOCIATIONS: &str = "/dataCollectionRuleAssociations";

fn rule_id(site: &TestSite<'_>, name: &str) -> String {
    let group = site.farm.bench.scope.path();
    format!("{group}/providers/Microsoft.Insights/dataCollectionRules/{name}")
}

async fn rule(site: &TestSite<'_>, name: &str, kind: Option<&str>) -> String {
    let id = rule_id(site, name);
    let body = json!({"location": REGION, "kind": kind, "properties": {"destinations": {}, "dataFlows": []}});
    let call = ArmCall::new(Method::PUT, format!("{id}?api-version=2023-03-11")).with_json(&body);
    site.farm
        .bench
        .azure
        .run(&call, LONG)
        .await
        .expect("a rule");
    id
}

fn set(site: &TestSite<'_>, mode: OrchestrationMode, rule: Option<&str>) -> SetSpec {
    let options = json!({"logs": rule.map(|rule| json!({"rule": rule}))});
    let mut set = site.set(mode, "Standard_D2s_v5", &options);
    set.azure.as_mut().expect("on Azure").identity = Some(IDENTITY.to_owned());
    set
}

/// Observes until the agent has a result.
async fn settled(site: &TestSite<'_>, worker: &AzureComponents) -> InstanceObservation {
    for _ in 0..40 {
        let seen = site.look(worker).await.expect("an instance");
        if seen.logs.agent != Some(LogAgentState::Installing) {
            return seen;
        }
    }
    panic!("the agent has no result");
}

/// The VMs that Azure collects from, in lower case, with their rules.
fn monitored(site: &TestSite<'_>) -> Vec<(String, Value)> {
    let all = site.farm.bench.look("monitored");
    let entry = |one: &Value| {
        (
            one["id"].as_str().expect("an ID").to_lowercase(),
            one["rules"].clone(),
        )
    };
    all["value"]
        .as_array()
        .expect("a list")
        .iter()
        .map(entry)
        .collect()
}

async fn assert_collects(site: &TestSite<'_>, worker: &AzureComponents, rule: &str) {
    let seen = settled(site, worker).await;
    assert_eq!(seen.logs.agent, Some(LogAgentState::Ready));
    assert_eq!(
        monitored(site),
        [(seen.logs.resource.expect("an ID"), json!([rule]))]
    );
}

#[tokio::test]
async fn an_instance_serves_before_its_agent_is_installed_and_then_sends_logs() {
    let stage = Stage::new();
    for os in [OsFamily::Linux, OsFamily::Windows] {
        for mode in [Flexible, Uniform] {
            println!("{os:?}, {mode:?}");
            let site = TestSite::new(&stage, json!({})).await;
            let baked = match os {
                // Its disk is far smaller than the agent needs.
                OsFamily::Linux => stage.image.clone(),
                OsFamily::Windows => {
                    let asked = site.request(os, &json!({}));
                    site.farm
                        .bake(&site.worker, 1, &asked)
                        .await
                        .expect("baked")
                }
            };
            let rule = rule(&site, "all", None).await;
            let mut set = set(&site, mode, Some(&rule));
            set.azure.as_mut().expect("on Azure").pool = Some(site.pool("a").await);
            for number in [1, 2] {
                site.publish(number.into(), &baked, &json!({}))
                    .await
                    .expect("published");
                let batch = format!("batch-{number}");
                let seen = site
                    .deploy(&site.worker, &set, &image(number), &batch)
                    .await;
                assert_eq!(seen.phase, ProvisioningPhase::Running);
                assert_eq!(seen.logs.agent, Some(LogAgentState::Installing));
                assert_collects(&site, &site.worker, &rule).await;
            }
            site.assert_nothing_rejected();
        }
    }
}

#[tokio::test]
async fn another_observer_finishes_the_installation_after_a_crash_at_any_call() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        // Dying after one call leaves Azure as dying before the next one does.
        for calls in 0.. {
            let site = TestSite::new(&stage, json!({})).await;
            let rule = rule(&site, "all", None).await;
            let (set, first) = (set(&site, mode, Some(&rule)), version(1));
            let (worker, wire) = site.farm.worker(calls, Death::After);
            let work = async {
                site.deploy(&worker, &set, &first, "first").await;
                settled(&site, &worker).await
            };
            tokio::select! {
                biased;
                () = wire.dead.notified() => {}
                _ = work => {}
            }
            if site.farm.there("/virtualMachines").is_empty() {
                site.deploy(&site.worker, &set, &first, "first").await;
            }
            // This worker has never received the fleet's options.
            let (successor, _) = site.farm.worker(i64::MAX, Death::After);
            assert_collects(&site, &successor, &rule).await;
            assert_eq!(
                site.farm.there(ASSOCIATIONS),
                ["oast"],
                "{mode:?}, call {calls}"
            );
            if !wire.is_dead() {
                println!("{mode:?}: {calls} crashes");
                assert!(calls > 15);
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_failure_is_reported_and_retried_while_the_instance_keeps_running() {
    let stage = Stage::new();
    let denied =
        json!({"status": 403, "code": "AuthorizationFailed", "message": "not in the role"});
    let denied = json!({"times": 1000, "answer": denied});
    let exits = json!({"fail": {"code": "VMExtensionProvisioningError", "message": "exit 51"}});
    for (mode, path, effect, expected) in [
        (Flexible, ASSOCIATIONS, &denied, "not in the role"),
        (Uniform, ASSOCIATIONS, &denied, "not in the role"),
        (Flexible, "/extensions/", &denied, "not in the role"),
        (Flexible, "/extensions/", &exits, "Enable failed"),
    ] {
        let site = TestSite::new(&stage, json!({})).await;
        let rule = rule(&site, "all", None).await;
        site.farm.bench.fault("PUT", path, effect.clone());
        site.deploy(
            &site.worker,
            &set(&site, mode, Some(&rule)),
            &version(1),
            "first",
        )
        .await;
        let seen = settled(&site, &site.worker).await;
        assert_eq!(
            (seen.phase, seen.draining),
            (ProvisioningPhase::Running, false)
        );
        assert!(
            seen.logs
                .problem()
                .is_some_and(|problem| problem.contains(expected)),
            "{seen:?}"
        );
        assert!(monitored(&site).is_empty());
        if effect == &denied {
            site.farm.bench.forget_faults();
            for _ in 0..6 {
                site.wait(180).await;
                site.look(&site.worker).await;
            }
            assert_collects(&site, &site.worker, &rule).await;
        }
    }
}

#[tokio::test]
async fn a_rule_that_cannot_work_is_refused_before_anything_is_created() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    site.publish(1, &stage.image, &json!({}))
        .await
        .expect("published");
    for (rule, expected) in [
        (rule_id(&site, "missing"), "cannot be read"),
        (
            rule(&site, "records", Some("Direct")).await,
            "not for agents",
        ),
        (
            rule(&site, "events", Some("Windows")).await,
            "the image runs Linux",
        ),
    ] {
        let set = set(&site, Flexible, Some(&rule));
        let refused = site
            .worker
            .fleets
            .ensure_set("first", &set)
            .await
            .expect_err(expected);
        assert!(
            refused.reason.contains(expected) && refused.reason.contains("`azure.logs.rule`"),
            "{refused}"
        );
    }
    assert!(site.farm.there("/virtualMachineScaleSets").is_empty());
}

#[tokio::test]
async fn the_key_can_be_added_changed_and_removed() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let site = TestSite::new(&stage, json!({})).await;
        let worker = &site.worker;
        let seen = site
            .deploy(worker, &set(&site, mode, None), &version(1), "plain")
            .await;
        assert!(seen.logs.resource.is_some() && seen.logs.agent.is_none());
        let (first, second) = (rule(&site, "a", None).await, rule(&site, "b", None).await);
        site.deploy(
            worker,
            &set(&site, mode, Some(&first)),
            &version(2),
            "added",
        )
        .await;
        assert_collects(&site, worker, &first).await;
        site.deploy(
            worker,
            &set(&site, mode, Some(&second)),
            &version(2),
            "changed",
        )
        .await;
        assert_collects(&site, worker, &second).await;

        let seen = site
            .deploy(worker, &set(&site, mode, None), &version(1), "removed")
            .await;
        site.wait(600).await;
        assert_eq!(seen.logs.agent, None);
        assert!(site.farm.there(ASSOCIATIONS).is_empty() && monitored(&site).is_empty());
    }
}

#[tokio::test]
async fn a_uniform_instance_is_not_replaced_while_its_agent_is_installed() {
    let stage = Stage::new();
    let site = TestSite::new(&stage, json!({})).await;
    let rule = rule(&site, "all", None).await;
    let (set, first) = (set(&site, Uniform, Some(&rule)), version(1));
    let seen = site.deploy(&site.worker, &set, &first, "first").await;
    let (fleets, again) = (&site.worker.fleets, target("again", Some(&seen)));
    let early = fleets.reimage(&again, &first).await.expect_err("too early");
    assert!(matches!(early.kind, ErrorKind::Throttled { .. }), "{early}");
    let replaced = site
        .retry(async || fleets.reimage(&again, &first).await)
        .await;
    assert_eq!(replaced.replaced, seen.replaced + 1);
}

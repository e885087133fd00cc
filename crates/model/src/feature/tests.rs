use std::collections::BTreeSet;

use super::*;
use crate::{pipeline, resource};

fn set<const N: usize>(features: [Feature; N]) -> FeatureSet {
    FeatureSet::from_iter(features)
}

fn pipeline_features(bake: &str, rest: &str) -> FeatureSet {
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: shop\nbake: {{ from: debian-12{bake} }}\npublish: {{ image: web, channel: stable }}\n{rest}"
    );
    let parsed = pipeline::parse_pipeline("oast.yaml", &text).into_result();
    parsed.expect("a valid pipeline").features()
}

#[test]
fn names_are_unique_and_released_versions_are_closed() {
    for feature in Feature::ALL {
        assert_eq!(Feature::from_name(feature.name()), Some(*feature));
    }
    let counts = [1, 2, 3, 4].map(|version| FeatureSet::up_to(version).iter().count());
    assert_eq!(counts, [0, 15, 45, 104]);
}

#[test]
fn a_pipeline_uses_the_features_of_the_keys_that_it_sets() {
    let rollout = |keys: &str| pipeline_features("", &format!("rollout: [{{ fleet: f, {keys} }}]"));
    let steps = |step: &str| pipeline_features(&format!(", steps: [{{ {step} }}]"), "");
    assert_eq!(steps("run: make, always: false"), FeatureSet::EMPTY);
    assert_eq!(
        steps("run: make, always: true"),
        set([Feature::AlwaysSteps])
    );
    assert_eq!(rollout("strategy: { maxSurge: 0 }"), FeatureSet::EMPTY);
    assert_eq!(
        rollout("strategy: { maxSurge: 1 }"),
        set([Feature::RolloutSteering])
    );
    assert_eq!(
        rollout("gates: [{ approval: {} }]"),
        set([Feature::ExtendedGates, Feature::ApprovalByOthers])
    );
    assert_eq!(
        pipeline_features("", "test: [{ boot: { in: azure } }]"),
        set([Feature::AzureMachines])
    );
}

#[test]
fn a_resource_uses_the_features_of_the_keys_that_it_sets() {
    let team = |member: &str| {
        let text = format!(
            "{{ apiVersion: oast/v1, kind: Team, name: shop, spec: {{ members: [{{ {member}, role: admin }}] }} }}"
        );
        let parsed = resource::parse_resources("farm.yaml", &text).into_result();
        parsed.expect("a valid team").features()
    };
    assert_eq!(team("user: ann"), FeatureSet::EMPTY);
    assert_eq!(team("group: owners"), set([Feature::TeamGroups]));
}

#[test]
fn the_newest_binding_feature_determines_the_cluster_version() {
    assert_eq!(FeatureSet::EMPTY.cluster_version(), 1);
    let approval = set([Feature::ExtendedGates, Feature::ApprovalByOthers]);
    assert_eq!(approval.cluster_version(), 2);
    assert_eq!(
        approval.union(set([Feature::TeamNames])).cluster_version(),
        4
    );
}

#[test]
fn a_released_worker_keeps_released_work_and_gets_nothing_newer() {
    let hello = |capabilities: &[&str]| {
        let capabilities = capabilities.iter().map(ToString::to_string).collect();
        WorkerFeatures::from_hello(&[], &capabilities)
    };
    let (either, second) = (hello(&["bake"]), hello(&["bake", "no-uefi-vm"]));
    for worker in [either, second] {
        assert!(worker.supports(FeatureSet::up_to(3)));
        assert!(worker.certainly_supports(FeatureSet::up_to(2)));
        for newer in FeatureSet::ALL.without(FeatureSet::up_to(3)).iter() {
            assert_eq!(worker.missing(set([newer])), set([newer]));
        }
    }
    assert!(!either.certainly_supports(set([Feature::AlwaysSteps])));
    assert!(second.certainly_supports(set([Feature::AlwaysSteps])));
}

#[test]
fn a_worker_has_exactly_the_features_that_it_announces() {
    let hello = |names: &[String]| WorkerFeatures::from_hello(names, &BTreeSet::new());
    let mut names = WorkerFeatures::announcement();
    names.push("of-a-later-version".to_owned());
    assert_eq!(hello(&names), WorkerFeatures::CURRENT);
    names.retain(|name| name != "always-steps");
    assert_eq!(
        hello(&names).missing(FeatureSet::ALL),
        set([Feature::AlwaysSteps])
    );
}

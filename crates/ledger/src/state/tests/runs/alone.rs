//! Runs that take nothing from the cache.

use crate::state::tests::*;

/// Its layers lie on layers that no other run has, so no other run may take them; a member of
/// version 1 would give them to all.
#[test]
fn layers_of_a_no_cache_run_are_not_shared_from_cluster_version_2() {
    for (version, alone) in [(1, false), (2, true)] {
        let mut world = World::new(1);
        for to in 1..=version {
            world.farm(Command::RaiseVersion { to });
        }
        let first = world.push("c1");
        let run = world.ledger.runs().get(&first).expect("there").clone();
        let again = world.farm(Command::SubmitRun(SubmitRun {
            team: run.team.clone(),
            repository: run.repository.clone(),
            origin: RunOrigin::Upload {
                tree: Digest::of(b"tree"),
                commit: None,
                dirty: true,
            },
            path: run.path.clone(),
            cause: "oast run --no-cache".into(),
            inputs: BTreeMap::new(),
            priority: None,
            no_cache: true,
            trace: None,
        }));
        let CommandReply::Run(again) = again else {
            panic!("no run: {again:?}")
        };
        assert_eq!(
            world.ledger.runs().get(&again).expect("there").no_cache,
            alone
        );
        // Only that one is left to bake.
        world.farm(Command::CancelRun {
            run: first,
            reason: "not wanted".into(),
        });
        world.settle();
        let record = world.ledger.layers().get(&Digest::of(b"key"));
        assert_eq!(record.is_none(), alone, "version {version}");
        assert!(world.ledger.versions().len() == 1, "it was published");
    }
}

//! Which changes of cleanup records a worker's leases allow.

use oast_model::cleanup::{CleanupRecord, attempt_record_name, copy_name};

use crate::state::tests::runs::revoked::STEPS;
use crate::state::tests::teams::boundary::two_teams;
use crate::state::tests::*;

const HOUR_MS: u64 = 60 * 60 * 1000;

/// A bake that is leased to `w1`, and the record of its VM.
struct Bake {
    run: RunId,
    token: LeaseToken,
    name: String,
    record: CleanupRecord,
}

fn bake(world: &mut World) -> Bake {
    let (run, token) = world.bake(STEPS);
    let task = world.ledger.leases().get(&token).expect("live").task;
    let record = CleanupRecord {
        run: run.to_string(),
        resources: vec![format!("/g/virtualMachines/oast-{token}-1?v=1")],
        parts: vec![format!("/g/disks/oast-{token}-1-os?v=1")],
        renewed_at: world.now.as_millis(),
        ..CleanupRecord::default()
    };
    Bake {
        run,
        token,
        name: attempt_record_name(task, token),
        record,
    }
}

/// Two bakes, of which the second is leased to `w2`.
fn two_bakes() -> (World, Bake, Bake) {
    let mut world = two_teams();
    let (one, other) = (bake(&mut world), bake(&mut world));
    let lease = world.ledger.leases.get_mut(&other.token).expect("live");
    lease.worker = name("w2");
    (world, one, other)
}

fn allows(world: &World, worker: &str, name: &str, change: [Option<&CleanupRecord>; 2]) -> bool {
    let [before, after] = change;
    let change = CleanupChange {
        name,
        before,
        after,
    };
    world.ledger.may_change_cleanup(worker, change, world.now)
}

fn changed(record: &CleanupRecord, change: impl FnOnce(&mut CleanupRecord)) -> CleanupRecord {
    let mut record = record.clone();
    change(&mut record);
    record
}

#[test]
fn a_worker_lists_only_the_resources_of_its_own_lease() {
    let (world, one, other) = two_bakes();
    let creates = |name: &str, record| allows(&world, "w2", name, [None, Some(&record)]);
    assert!(creates(&other.name, other.record.clone()));
    assert!(!creates(&one.name, other.record.clone()), "another's name");
    let tagged = changed(&other.record, |record| record.run = one.run.to_string());
    assert!(!creates(&other.name, tagged), "another run's tag");
    let token = other.token;
    for part in [
        one.record.parts[0].clone(),
        format!("/g/disks/data?v=1&x=/oast-{token}-1"),
        format!("/g/disks/data#/oast-{token}-1"),
        format!("/g/disks/data/oast-{token}-%2F..?v=1"),
    ] {
        let record = changed(&other.record, |record| record.parts.push(part.clone()));
        assert!(!creates(&other.name, record), "{part}");
    }
}

#[test]
fn other_workers_release_an_attempts_resources_only_after_its_lease() {
    let (mut world, one, _) = two_bakes();
    let over = changed(&one.record, |record| record.over = true);
    let aged = changed(&one.record, |record| record.renewed_at = 0);
    let expiring = changed(&one.record, |record| record.keep_ms = Some(0));
    for after in [Some(&over), Some(&aged), Some(&expiring), None] {
        let change = [Some(&one.record), after];
        assert!(allows(&world, "w1", &one.name, change), "{after:?}");
        assert!(!allows(&world, "w2", &one.name, change), "{after:?}");
    }
    world.farm(Command::ExpireLease {
        token: one.token,
        reason: "silent".into(),
    });
    let absent = changed(&over, |record| record.absent_since = Some(1));
    let idle = |change| allows(&world, "w3", &one.name, change);
    assert!(idle([Some(&one.record), Some(&over)]));
    assert!(idle([Some(&over), Some(&absent)]));
    assert!(idle([Some(&absent), None]));
    let more = changed(&over, |record| record.parts.push("/g/disks/data".into()));
    assert!(!idle([Some(&over), Some(&more)]));
}

#[test]
fn only_its_run_completes_a_gallery_version_and_any_worker_reaps_an_abandoned_one() {
    let (mut world, one, _) = two_bakes();
    let name = format!("{}-westeurope", copy_name(one.run));
    let (marker, done) = (format!("{name}.done"), CleanupRecord::default());
    for (name, change) in [
        (&name, [None, Some(&one.record)]),
        (&marker, [None, Some(&done)]),
        (&name, [Some(&one.record), None]),
    ] {
        assert!(allows(&world, "w1", name, change), "{name}");
        assert!(!allows(&world, "w2", name, change), "{name}");
    }
    world.now = Timestamp::from_millis(world.now.as_millis() + 6 * HOUR_MS);
    assert!(allows(&world, "w3", &name, [Some(&one.record), None]));
}

#[test]
fn any_bake_renews_a_snapshot_but_none_expires_it() {
    let (mut world, one, other) = two_bakes();
    let kept = changed(&one.record, |record| {
        (record.keep_ms, record.parts) = (Some(48 * HOUR_MS), Vec::new());
    });
    assert!(allows(&world, "w1", "oast-layer-1", [None, Some(&kept)]));
    let now = world.now.as_millis() + HOUR_MS;
    world.now = Timestamp::from_millis(now);
    let renews = |worker, at| {
        let renewed = changed(&kept, |record| record.renewed_at = at);
        allows(
            &world,
            worker,
            "oast-layer-1",
            [Some(&kept), Some(&renewed)],
        )
    };
    assert!(renews("w2", now));
    assert!(!renews("w2", 0));
    assert!(!renews("w3", now), "it has no lease");
    for over in [false, true] {
        let recreated = changed(&kept, |record| {
            (record.run, record.renewed_at, record.over) = (other.run.to_string(), now, over);
        });
        let change = [Some(&kept), Some(&recreated)];
        assert_eq!(allows(&world, "w2", "oast-layer-1", change), !over);
    }
}

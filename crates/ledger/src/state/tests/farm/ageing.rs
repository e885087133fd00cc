//! A farm that is used every working day for three years.

use oast_model::resource::GitHostKind;

use super::outbox::{Courier, ONE_RULE, notify, report_to};
use crate::retention::unused_layers;
use crate::state::tests::rollouts::releases::rotate;
use crate::state::tests::rollouts::script::*;
use crate::state::tests::sources::pull_requests::{self, pull, scan};
use crate::state::tests::*;

const DAY: Duration = Duration::from_secs(86_400);
const WEEKS_PER_YEAR: u64 = 52;

fn newest(world: &World) -> u32 {
    world.ledger.images().get("web").expect("published").newest
}

/// Pushes a commit that makes a new layer.
fn push(world: &mut World, courier: &mut Courier) {
    let commit = format!("{:040x}", world.now.as_millis());
    world.layer = (Digest::of(commit.as_bytes()), Digest::of(commit.as_bytes()));
    world.push(&commit);
    courier.settle(world);
}

/// What the leader does by itself.
fn clean_up(world: &mut World) {
    let mut running = RunningVersions::default();
    running.add(&name("web-prod"), Some(&world.seen));
    let expired = world.ledger.expired_versions(&running);
    if !expired.is_empty() {
        world.farm(Command::ExpireVersions {
            image: name("web"),
            numbers: expired.iter().map(|version| version.number).collect(),
        });
    }
    let keys = unused_layers(&world.ledger, 30 * DAY, world.now);
    world.farm(Command::ForgetLayers { keys });
}

/// A pull request, good and broken pushes, a rollback, new settings, a new secret and a restarted worker.
fn live_a_week(world: &mut World, week: u64) {
    let courier = &mut Courier::default();
    for day in 0..5 {
        match day {
            0 => drop(scan(
                world,
                &[pull(week + 1, &format!("{week:040x}"), false)],
            )),
            1 => world.bad = Some(world.version(newest(world) + 1)),
            2 => {
                let settings = format!("{{ WEEK: w{week:03}, DB: {{ secret: db }} }}");
                rotate(world, &format!("{week:03}"));
                declare(
                    world,
                    &format!("settings: {{ env: {settings} }}, hooks: {{ before: [migrate] }}"),
                );
            }
            3 => drop(scan(world, &[])),
            _ => {
                let join = Command::CreateJoinToken {
                    hash: format!("{week:064x}"),
                    worker: None,
                    ttl_ms: 3_600_000,
                    fleet: None,
                };
                act(world, "ann", join).expect("ann may");
                for incarnation in [2, 1] {
                    let worker = name("w1");
                    world.farm(Command::BeginIncarnation {
                        worker,
                        incarnation,
                    });
                }
            }
        }
        courier.settle(world);
        push(world, courier);
        world.now += DAY;
        clean_up(world);
    }
    move_to(world, newest(world) - 1, true);
    courier.settle(world);
    world.now += 2 * DAY;
    world.log.clear();
    world.ledger.drain();
}

/// The records and their bytes, by table.
fn sizes(world: &World) -> BTreeMap<u8, (usize, usize)> {
    let mut sizes: BTreeMap<u8, (usize, usize)> = BTreeMap::new();
    for (key, value) in world.ledger.records() {
        let (count, bytes) = sizes.entry(key[0]).or_default();
        *count += 1;
        *bytes += key.len() + value.len();
    }
    sizes
}

#[test]
fn after_three_years_a_busy_farm_works_and_its_state_has_stopped_growing() {
    let mut world = running(1);
    world.now = Timestamp::from_millis(1_800_000_000_000);
    world.keep = Some(10);
    pull_requests::declare(&mut world, |spec| spec.pull_requests = true);
    report_to(&mut world, GitHostKind::Github);
    notify(&mut world, ONE_RULE);
    world.is_batching = true;
    let mut years = Vec::new();
    for week in 0..3 * WEEKS_PER_YEAR {
        live_a_week(&mut world, week);
        if (week + 1).is_multiple_of(WEEKS_PER_YEAR) {
            years.push(sizes(&world));
        }
    }
    let has_grown = |(table, (count, bytes)): &(&u8, &(usize, usize))| {
        let (earlier_count, earlier_bytes) = years[1].get(table).copied().unwrap_or_default();
        // Larger numbers take more bytes, but less than one for each week.
        *count > earlier_count || *bytes > earlier_bytes + 32 * count
    };
    let grown: Vec<_> = years[2].iter().filter(has_grown).collect();
    assert_eq!(grown, [], "by table and year: {years:?}");
    push(&mut world, &mut Courier::default());
    assert_eq!(serving(&world), [newest(&world); 3]);
    assert!(u64::from(newest(&world)) > 3 * 5 * WEEKS_PER_YEAR);
}

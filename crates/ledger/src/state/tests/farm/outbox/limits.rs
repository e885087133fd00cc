//! Rate limits, in simulated time.

use super::*;

/// The most requests that arrived within any period of this length.
fn busiest(courier: &Courier, period: Duration) -> u32 {
    let all = &courier.received;
    let from = |first: usize| -> u32 {
        let within = |it: &&Received| it.at.since(all[first].at) <= period;
        all[first..]
            .iter()
            .take_while(within)
            .map(|it| it.requests)
            .sum()
    };
    (0..all.len()).map(from).max().unwrap_or(0)
}

/// Pushes 200 commits, of which every fifth fails. The leader changes after each 50. Returns the
/// longest time from a run's end to its status.
fn push_200(world: &mut World, courier: &mut Courier, interval: Duration) -> Duration {
    let start = world.now;
    for number in 0..200 {
        while world.now < start + interval * number {
            courier.wait(world, Duration::from_secs(2));
        }
        let run = world.push(&format!("c{number}"));
        if number % 5 == 4 {
            courier.deliver(world);
            end_with(world, run, failure("no", &[]));
        }
        courier.settle(world);
        if number % 50 == 49 {
            courier.planner = DeliveryPlanner::new(&world.ledger, world.now);
        }
    }
    assert!(world.now.since(start) <= 60 * MINUTE);
    courier.wait(world, 5 * MINUTE);
    courier.wait(world, 180 * MINUTE);
    for number in 0..200 {
        let expected = match number % 5 {
            4 => "Failed in source: no".to_owned(),
            _ => format!("Rolled out web:{}", number - number / 5 + 1),
        };
        assert_eq!(courier.status(&format!("c{number}")), expected);
    }
    assert!(world.ledger.outbox().iter().all(|(_, it)| !it.is_waiting));
    let (minute, hour) = (busiest(courier, MINUTE), busiest(courier, 60 * MINUTE));
    println!("busiest minute {minute}, busiest hour {hour}");
    assert!(minute <= 80 && hour <= 500, "{minute} and {hour}");
    let statuses = courier.received.iter();
    let statuses = statuses.filter(|it| it.key.destination.kind() == "statuses");
    let results = statuses.filter(|it| !it.entry.message.is_in_progress());
    let delays = results.map(|it| it.at.since(it.entry.changed_at));
    delays.max().expect("results")
}

#[test]
fn two_hundred_pushes_in_an_hour_stay_within_githubs_limits_and_no_result_waits() {
    for has_app in [false, true] {
        let (mut world, mut courier) = (World::of_version(4), Courier::default());
        match has_app {
            true => use_app(&mut world),
            false => report_to(&mut world, GitHostKind::Github),
        }
        let delay = push_200(&mut world, &mut courier, Duration::from_secs(18));
        println!("App {has_app}: a result waited at most {delay:?}");
        assert!(delay < Duration::from_secs(2), "{delay:?}");
        assert_eq!(courier.statuses("c0").len(), 5);
        assert!(
            courier.statuses("c100").len() <= 2,
            "intermediate states are dropped first"
        );
    }
}

#[test]
fn two_hundred_pushes_at_once_stay_within_githubs_limits() {
    let (mut world, mut courier) = (World::of_version(4), Courier::default());
    use_app(&mut world);
    world.rollouts[0].strategy.soak = TimeSpan::from_millis(1);
    push_200(&mut world, &mut courier, Duration::ZERO);
}

#[test]
fn a_requested_wait_holds_back_everything_that_shares_the_limit() {
    let (mut world, mut courier) = (World::of_version(4), Courier::default());
    report_to(&mut world, GitHostKind::Github);
    courier.failure = Some(DeliveryFailure::Throttled(300_000));
    world.push("c1");
    courier.deliver(&mut world);
    courier.failure = None;
    courier.settle(&mut world);
    courier.wait(&mut world, 4 * MINUTE);
    assert_eq!(courier.attempts, 1);
    courier.wait(&mut world, 2 * MINUTE);
    assert_eq!(courier.statuses("c1"), ["Rolled out web:1"]);
    assert_eq!(courier.received.len(), 2, "the deployment follows too");
}

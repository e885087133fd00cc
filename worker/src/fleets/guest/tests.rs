//! Tickets and reports. The tests of batches cover connections and streams.

use std::sync::atomic::Ordering;

use oast_daemon::clock::ManualClock;
use oast_guest_protocol::{GuestExit, GuestReleaseId, GuestService, ProcessEnd};
use oast_model::time::Timestamp;

use super::report::guest_report;
use super::testing::{FakeLeader, TICKET_LIFE};
use super::*;

#[tokio::test]
async fn a_ticket_is_renewed_early_and_outlasts_an_absent_leader_until_it_expires() {
    let (clock, leader) = (ManualClock::default(), Arc::new(FakeLeader::default()));
    let request = TicketRequest {
        fleet: "web".parse().unwrap(),
        lease: None,
        holder: GuestKeyPair::generate().public(),
    };
    let cache = TicketCache::new(leader.clone(), request, Arc::new(clock.clone()));
    cache.current().await.unwrap();
    cache.current().await.unwrap();
    assert_eq!(leader.issued.load(Ordering::SeqCst), 1);
    clock.advance(TICKET_LIFE / 2);
    cache.current().await.unwrap();
    assert_eq!(leader.issued.load(Ordering::SeqCst), 2);

    leader.is_down.store(true, Ordering::SeqCst);
    clock.advance(TICKET_LIFE / 2);
    cache.current().await.unwrap();
    clock.advance(TICKET_LIFE / 2);
    let expired = cache.current().await;
    assert_eq!(expired, Err(GuestError::NoTicket("no leader".to_owned())));
}

#[test]
fn a_report_dates_exits_by_the_workers_clock_and_bounds_what_an_instance_sends() {
    let status = |restarts: u32, uptime_ms: u64, cpu_micros: u64| GuestStatus {
        release: Some(GuestReleaseId::default()),
        uptime_ms,
        services: vec![GuestService {
            restarts,
            oom_kills: restarts,
            cpu_micros,
            last_exit: Some(GuestExit {
                at_micros: 5_000,
                end: Some(ProcessEnd::Signal(9)),
                result: "oom-kill".to_owned(),
                cause: Some("long\n".repeat(10_000)),
                lines: Vec::new(),
            }),
            ..GuestService::default()
        }],
        ..GuestStatus::default()
    };
    let at = Timestamp::from_millis;
    let first = guest_report(&status(1, 1_000, 0), None, at(100));
    let same = guest_report(&status(1, 3_000, 500_000), Some(&first), at(200));
    let again = guest_report(&status(2, 3_010, 500_000), Some(&same), at(300));
    let times = [&first, &same, &again].map(|report| report.services[0].restarted_at);
    assert_eq!(times, [Some(at(5)), Some(at(5)), Some(at(300))]);
    let kills = [&first, &same, &again].map(|report| report.services[0].oom_killed_at);
    assert_eq!(kills, times);
    assert_eq!([same.cpu_millicores, again.cpu_millicores], [Some(250); 2]);
    assert!(first.has_same_state(&same) && !same.has_same_state(&again));
    let cause = again.services[0].cause();
    assert!(cause.starts_with(" (out of memory): long long") && cause.len() < 400);
}

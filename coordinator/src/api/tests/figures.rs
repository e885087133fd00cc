//! The history of a fleet's figures, in the API and on its page.

use oast_artifacts::FigureSegment;
use oast_proto::v1;
use oast_proto::worker::v1::{FigureMinute, ReleaseMinute};
use prost::Message as _;
use tonic::Code;

use super::{ADMIN, FLEET, Member, http, refusal};

fn store_minute(member: &Member, ago: u64, team: &str, release: &str, error: &str) {
    let minute = member.farm.clock().wall().as_millis() / 60_000 - ago;
    let record = FigureMinute {
        minute,
        team: team.to_owned(),
        seq: member.farm.view().seq().as_u64(),
        releases: vec![ReleaseMinute {
            release: release.to_owned(),
            covered_ms: 60_000,
            requests: Some(600),
            failed_requests: 60 / ago,
            error_kinds: vec![error.to_owned()],
            ..ReleaseMinute::default()
        }],
        resumed_ms: 0,
    };
    let mut segment = FigureSegment {
        day: minute / (24 * 60),
        writer: ago,
        length: 0,
    };
    let bytes = record.encode_length_delimited_to_vec().into();
    let store = &member.artifacts;
    store
        .append_figures("web-prod", &mut segment, bytes)
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_shows_a_week_of_its_own_teams_figures_with_errors_as_text() {
    let member = Member::start().await;
    member.apply(FLEET).await.unwrap();
    store_minute(&member, 8 * 24 * 60, "payments", "web:1", "too old");
    store_minute(&member, 6 * 24 * 60, "payments", "web:2", "order 7 is late");
    store_minute(&member, 3, "former-owner", "theirs:1", "their secret");
    store_minute(&member, 2, "payments", "web:3", "order 9 is late");
    store_minute(&member, 1, "payments", "web:3", "<b>no\u{1b}[2J price");
    let request = |hours: u32| v1::GetFleetOverviewRequest {
        fleet: "web-prod".to_owned(),
        hours,
    };
    let mut service = member.diagnosis(ADMIN);
    for (hours, expected) in [(0, &["web:3"][..]), (168, &["web:2", "web:3"])] {
        let overview = service.get_fleet_overview(request(hours)).await;
        let points = overview.unwrap().into_inner().points.into_iter();
        let mut releases: Vec<String> = points.map(|point| point.release).collect();
        releases.dedup();
        assert_eq!(releases, expected);
    }
    let too_long = service.get_fleet_overview(request(169)).await;
    assert_eq!(refusal(too_long).0, Code::InvalidArgument);
    let (code, page) = http(&member, "GET", "/fleets/web-prod", &[], "").await;
    assert_eq!(code, 200, "{page}");
    for part in [
        "after web:2",
        "7.5 %",
        "was 0 %",
        "&lt;b&gt;no",
        "No figures for",
    ] {
        assert!(page.contains(part), "{part} in {page}");
    }
    for part in ["order 9", "too old", "their", "\u{1b}"] {
        assert!(!page.contains(part), "{part} in {page}");
    }
}

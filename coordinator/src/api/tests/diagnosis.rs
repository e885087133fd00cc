//! Logs, commands, usage and pages through a follower. The test plays the worker.

use futures_util::StreamExt as _;
use oast_artifacts::{LogStream, SegmentKey};
use oast_ledger::state::{Command, VERSION};
use oast_model::fleet::{GuestReport, InstanceState, InstanceView, ObservedFleet, ServiceReport};
use oast_proto::v1;
use oast_proto::v1::exec_input::Input;
use oast_proto::v1::exec_output::Output;
use oast_proto::worker::v1 as wire;
use oast_proto::worker::v1::open_shell::Diagnosis as Order;
use oast_proto::worker::v1::shell_from_worker::Message as Up;
use oast_proto::worker::v1::shell_to_worker::Message as Down;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::group::{PIPELINE, publish, publish_pipeline};
use super::{ADMIN, FLEET, Member, http, refusal};
use crate::leader::shells::ShellEnd;

/// A worker whose instances log one line, and whose commands echo their input and exit with 3.
pub(super) fn scripted_worker(order: Order) -> ShellEnd {
    let (to, input) = mpsc::channel::<Result<wire::ShellToWorker, tonic::Status>>(4);
    let messages = match order {
        Order::Logs(asked) => {
            let line = v1::FleetLogLine {
                at_us: 1_000,
                text: format!("<b>{}</b> {:?}", asked.fleet, asked.tail),
                ..v1::FleetLogLine::default()
            };
            let lines = v1::FleetLogLines {
                lines: vec![line],
                ..v1::FleetLogLines::default()
            };
            futures_util::stream::iter([Up::Lines(lines), Up::Exit(0)]).boxed()
        }
        Order::Exec(_) => {
            let echo = ReceiverStream::new(input).map(|one| match one.unwrap().message {
                Some(Down::Typed(bytes)) => Up::Printed(bytes),
                _ => Up::Exit(3),
            });
            let started = Up::Started(wire::ShellStarted::default());
            futures_util::stream::iter([started]).chain(echo).boxed()
        }
    };
    let wrap = |message| {
        Ok(wire::ShellFromWorker {
            message: Some(message),
        })
    };
    ShellEnd {
        worker: "w1".to_owned(),
        from: messages.map(wrap).boxed(),
        to,
    }
}

fn instance(name: &str, unreachable: Option<&str>) -> InstanceView {
    InstanceView {
        name: name.parse().unwrap(),
        version: "web:1".parse().ok(),
        state: InstanceState::Running,
        healthy: true,
        in_rotation: true,
        direct: None,
        replaced: 0,
        note: String::new(),
        zone: None,
        protected: None,
        logs: Default::default(),
        guest: Some(GuestReport {
            unreachable: unreachable.map(str::to_owned),
            revision: Some(2),
            modified: true,
            services: vec![ServiceReport {
                name: "queue".to_owned(),
                ..ServiceReport::default()
            }],
            ..GuestReport::default()
        }),
        may_join: false,
    }
}

fn logs(instance: &str) -> v1::TailFleetLogsRequest {
    v1::TailFleetLogsRequest {
        fleet: "web-prod".into(),
        instances: vec![instance.into()],
        ..v1::TailFleetLogsRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_without_the_daemon_says_what_it_lacks() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let mut service = member.diagnosis(ADMIN);
    let empty = service.tail_fleet_logs(logs("a-0")).await.unwrap_err();
    assert!(empty.message().contains("a version yet"), "{empty}");
    publish(&member, 'a', b"disk").await;
    let plain = service.tail_fleet_logs(logs("a-0")).await;
    assert!(
        plain
            .as_ref()
            .unwrap_err()
            .message()
            .contains("declare `app.services`")
    );
    assert_eq!(
        refusal(plain),
        (Code::FailedPrecondition, "NO_DAEMON".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_logs_usage_pages_and_audited_commands() {
    let members = Member::farm_of(2).await;
    let (leader, follower) = (&members[0], &members[1]);
    for to in 1..=VERSION {
        leader.lead(Command::RaiseVersion { to }).await;
    }
    leader.apply(FLEET).await.unwrap();
    let pipeline = format!("{PIPELINE}app: {{ services: {{ queue: {{ command: work }} }} }}\n");
    publish_pipeline(leader, 'a', b"disk", &pipeline).await;
    let mut service = follower.diagnosis(ADMIN);
    let unobserved = service.tail_fleet_logs(logs("a-0")).await;
    assert_eq!(refusal(unobserved), (Code::Unavailable, "NO_WORKER".into()));
    *leader.eye.seen.lock().unwrap() = Some(ObservedFleet {
        instances: vec![instance("a-0", Some("timed out")), instance("a-1", None)],
        ..ObservedFleet::default()
    });

    let mut lines = service
        .tail_fleet_logs(logs("a-1"))
        .await
        .unwrap()
        .into_inner();
    let first = lines.message().await.unwrap().unwrap();
    assert_eq!(first.lines[0].text, "<b>web-prod</b> Some(10000)");
    assert!(lines.message().await.unwrap().is_none());
    assert_eq!(
        refusal(service.tail_fleet_logs(logs("a-7")).await).0,
        Code::NotFound
    );

    let fleet = || "web-prod".to_owned();
    let usage = service.get_fleet_usage(v1::GetFleetUsageRequest { fleet: fleet() });
    let usage = usage.await.unwrap().into_inner();
    assert_eq!(
        (
            usage.releases[0].release.as_str(),
            usage.releases[0].instances
        ),
        ("web:1+2", 2)
    );
    assert_eq!(usage.instances[0].unreachable, "timed out");

    let open = Input::Open(v1::ExecRequest {
        fleet: fleet(),
        command: vec!["cat".into(), "a b".into()],
        ..v1::ExecRequest::default()
    });
    let input = [open, Input::Stdin("hello".into()), Input::StdinEnd(true)]
        .map(|one| v1::ExecInput { input: Some(one) });
    let output = service
        .exec_command(tokio_stream::iter(input))
        .await
        .unwrap();
    // The record is committed when the call returns, without the audit queue's delay.
    let records = super::audited::records(leader).await;
    let record = records
        .iter()
        .find(|one| one.what == "used exec in")
        .unwrap();
    assert_eq!(record.object, "instance a-1 of fleet web-prod: cat \"a b\"");
    let output = output.into_inner().map(|one| one.unwrap().output.unwrap());
    let started = Output::Started(v1::ExecStarted {
        instance: "a-1".into(),
        release: "web:1+2".into(),
    });
    let wanted = [started, Output::Stdout("hello".into()), Output::Exit(3)];
    assert_eq!(output.collect::<Vec<_>>().await, wanted);

    let (_, page) = http(follower, "GET", "/fleets/web-prod/instances/a-1", &[], "").await;
    for part in [
        "&lt;b&gt;web-prod&lt;/b&gt; Some(200)",
        ">queue<",
        ">modified<",
    ] {
        assert!(page.contains(part), "{part} in {page}");
    }
    let (_, page) = http(follower, "GET", "/fleets/web-prod", &[], "").await;
    assert!(page.contains("/fleets/web-prod/instances/a-1") && page.contains("OOM kills"));
    let absent = http(follower, "GET", "/fleets/web-prod/instances/a-7", &[], "").await;
    assert_eq!(absent.0, 404);
}

/// Stores what a batch does, with a torn document at the end.
fn store_tails(member: &Member, tails: &[(&str, &str)]) {
    let key = SegmentKey::of_tails("web-prod", member.farm.view().seq().as_u64());
    let mut log = member.artifacts.write_log(&key).unwrap();
    for (team, instance) in tails {
        let tail = wire::InstanceLogTail {
            team: (*team).to_owned(),
            instance: (*instance).to_owned(),
            release: "web:1".to_owned(),
            lines: vec![v1::FleetLogLine {
                unit: "retired".to_owned(),
                text: format!("<i>last words of {instance}"),
                ..v1::FleetLogLine::default()
            }],
            ..wire::InstanceLogTail::default()
        };
        let bytes = tail.encode_length_delimited_to_vec();
        log.append(1, 0, LogStream::Stdout, &bytes).unwrap();
    }
    log.append(1, 0, LogStream::Stdout, &[90, 10]).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lines_of_a_deleted_instance_are_read_and_shown_to_its_team_alone() {
    let member = Member::with_two_teams().await;
    member.apply(FLEET).await.unwrap();
    let pipeline = format!("{PIPELINE}app: {{ services: {{ queue: {{ command: work }} }} }}\n");
    publish_pipeline(&member, 'a', b"disk", &pipeline).await;
    *member.eye.seen.lock().unwrap() = Some(ObservedFleet {
        instances: vec![instance("a-0", None)],
        ..ObservedFleet::default()
    });
    let view = member.farm.view();
    let team = view.fleets().get("web-prod").unwrap().spec.team.as_str();
    store_tails(&member, &[(team, "a-5"), ("former-owner", "a-6")]);

    let mut service = member.diagnosis(ADMIN);
    let of_former_unit = v1::TailFleetLogsRequest {
        instances: Vec::new(),
        units: vec!["retired".to_owned()],
        follow: true,
        ..logs("")
    };
    for request in [logs("a-5"), of_former_unit] {
        let mut parts = service.tail_fleet_logs(request).await.unwrap().into_inner();
        let lines = parts.message().await.unwrap().unwrap().lines;
        let origins: Vec<(&str, bool)> =
            lines.iter().map(|it| (&*it.instance, it.stored)).collect();
        assert_eq!(origins, [("a-5", true), ("", false)]);
        assert!(parts.message().await.unwrap().is_none());
    }
    let foreign = service.tail_fleet_logs(logs("a-6")).await;
    assert_eq!(refusal(foreign).0, Code::NotFound);
    let (_, page) = http(&member, "GET", "/fleets/web-prod/instances/a-5", &[], "").await;
    for part in [
        "no longer exists",
        "web:1, stored",
        "&lt;i&gt;last words of a-5",
    ] {
        assert!(page.contains(part), "{part} in {page}");
    }
}

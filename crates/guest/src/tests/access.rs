//! Tickets, proofs and limits.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::*;

#[test]
fn only_a_current_ticket_of_this_farm_fleet_and_worker_is_accepted() {
    let daemon = TestDaemon::start(image());
    let other = GuestKeyPair::generate();
    let sign = |ticket: GuestTicket| ticket.sign(&authority());
    for (signed, words) in [
        (ticket().sign(&other), "another farm"),
        (
            sign(GuestTicket {
                fleet: "blog".to_owned(),
                ..ticket()
            }),
            "another fleet",
        ),
        (
            sign(GuestTicket {
                holder: other.public(),
                ..ticket()
            }),
            "another worker",
        ),
        (
            sign(GuestTicket {
                expires: 1,
                ..ticket()
            }),
            "expired",
        ),
        (String::new(), "malformed"),
    ] {
        let refusal = refusal_in(daemon.connect(&signed));
        assert_eq!(refusal.kind, GuestRefusalKind::Denied);
        assert!(refusal.message.contains(words), "{refusal}");
    }
    daemon.connect(&sign(ticket())).unwrap();
}

#[test]
fn a_ticket_for_status_and_logs_changes_nothing() {
    let daemon = TestDaemon::start(image());
    let rights = vec![GuestRight::Status, GuestRight::Logs];
    let signed = GuestTicket { rights, ..ticket() }.sign(&authority());
    let check = GuestCheck::Command {
        argv: shell_argv("true"),
        interval_ms: 1,
        timeout_ms: 1,
    };
    let probes = Some(GuestProbes {
        check: Some(check),
        metrics: None,
    });
    for request in [
        GuestRequest::Install {
            release: Box::new(release()),
            mode: GuestMode::Serving,
        },
        GuestRequest::SetMode {
            mode: GuestMode::Stopped,
        },
        GuestRequest::Exec(GuestExec::default()),
        GuestRequest::Run(commands::operation("true")),
        GuestRequest::Watch {
            interval_ms: 500,
            probes,
        },
    ] {
        let mut client = daemon.connect(&signed).unwrap();
        client.send(&request).unwrap();
        assert_eq!(refusal_in(client.receive()).kind, GuestRefusalKind::Denied);
    }
    let status = daemon.ask(&GuestRequest::Status).unwrap();
    assert_eq!((status.release, status.modified), (None, false));
}

#[test]
fn a_proof_holds_only_for_its_instance_and_its_session() {
    let daemon = TestDaemon::start(image());
    let signed = ticket().sign(&authority());
    let mut sessions = Vec::new();
    for _ in 0..2 {
        let verify = |binding: &SessionBinding, proof: &InstanceProof| {
            sessions.push((*binding, proof.clone()));
            binding.verify_local(&[8; 32], proof)
        };
        assert!(TestClient::connect(daemon.socket(), &worker(), &signed, verify).is_err());
    }
    assert!(sessions[0].0.verify_local(INSTANCE_SECRET, &sessions[0].1));
    assert!(!sessions[1].0.verify_local(INSTANCE_SECRET, &sessions[0].1));
    let (commitment, random) = (
        ProofChallenge::generate().commitment(),
        WireBytes::default(),
    );
    let (reveal, _) = ProofChallenge::generate().reveal(&[0; 32], &random);
    assert_eq!(
        SessionBinding::accept(&[0; 32], &commitment, &random, &reveal),
        None
    );
}

#[test]
fn on_azure_the_identity_is_user_data_and_the_proof_is_the_attested_document() {
    let metadata = http_server(|head| {
        assert!(head.contains("\r\nMetadata: true\r\n"));
        match head.split_once("&nonce=") {
            Some((_, rest)) => format!(r#"{{"signature":"{}"}}"#, rest.split(' ').next().unwrap()),
            None => STANDARD.encode(format!(
                "#cloud-config\n{USER_DATA_PREFIX}{}\n",
                identity().to_json()
            )),
        }
    });
    let (root, machine) = image();
    fs::remove_dir_all(machine.provided("")).unwrap();
    write(
        &machine.provided(layout::METADATA_FILE),
        format!("{metadata}\n"),
    );
    let daemon = TestDaemon::start((root, machine));
    let verify = |binding: &SessionBinding, proof: &InstanceProof| {
        let signature = binding.azure_nonce();
        signature.len() == 10 && *proof == InstanceProof::Azure { signature }
    };
    TestClient::connect(
        daemon.socket(),
        &worker(),
        &ticket().sign(&authority()),
        verify,
    )
    .unwrap();
}

/// Only the choice is examined. Nothing connects.
#[test]
fn the_real_metadata_service_is_chosen_only_in_an_azure_vm_without_a_local_identity() {
    let (_root, machine) = image();
    let source = || IdentitySource::of(&machine, None).unwrap();
    let tag = machine.path("/sys/class/dmi/id/chassis_asset_tag");
    write(&tag, "7783-7084-3265-9085-8269-3286-77\n");
    assert_eq!(source(), IdentitySource::Files);
    fs::remove_file(machine.provided(layout::IDENTITY_FILE)).unwrap();
    assert!(matches!(source(), IdentitySource::Metadata(address) if !address.ip().is_loopback()));
    assert!(IdentitySource::of(&machine, Some("192.0.2.1:80".to_owned())).is_err());
    write(&machine.path("/run/systemd/container"), "oast");
    assert_eq!(source(), IdentitySource::Absent);
    fs::remove_file(machine.path("/run/systemd/container")).unwrap();
    write(&tag, "Default string\n");
    assert_eq!(source(), IdentitySource::Absent);
}

#[test]
fn idle_connections_are_displaced_and_streams_are_limited() {
    let daemon = TestDaemon::start(image());
    let mut idle: Vec<TcpStream> = (0..crate::server::MAX_ANONYMOUS)
        .map(|_| daemon.socket())
        .collect();
    daemon.ask(&GuestRequest::Status).unwrap();
    assert_eq!(idle[0].read(&mut [0]).unwrap(), 0);
    let mut watchers = Vec::new();
    let refusal = loop {
        let mut client = daemon.call(&GuestRequest::Watch {
            interval_ms: 60_000,
            probes: None,
        });
        match client.receive() {
            Ok(_) => watchers.push(client),
            refused => break refusal_in(refused),
        }
    };
    assert_eq!(
        (refusal.kind, watchers.len()),
        (GuestRefusalKind::Unavailable, 12)
    );
    daemon.install(release()).unwrap();
}

#[test]
fn an_unknown_or_oversized_request_is_refused_without_being_quoted() {
    let daemon = TestDaemon::start(image());
    let mut client = daemon.connect(&ticket().sign(&authority())).unwrap();
    client.send(&SECRET).unwrap();
    let refusal = refusal_in(client.receive());
    assert_eq!(refusal.kind, GuestRefusalKind::Unsupported);
    assert!(!refusal.message.contains(SECRET));
    let mut release = release();
    release.id.commit = "c".repeat(frame::MAX_REQUEST);
    assert!(
        refusal_in(daemon.install(release))
            .message
            .contains("exceeds the limit")
    );
}

//! A recorded log and a recorded state: old bytes keep their meaning.
//!
//! `crates/ledger/testdata/ledger/` holds what an earlier build wrote: every command of a farm's life as it
//! stood in the log, the records in the middle of it, and the digests along the way. Replaying it
//! with this build must give the same digests, or an upgraded member and an old one would part.
//! What to do when it does not: CONTRIBUTING, "Change what is replicated".
//!
//! ```text
//! log-N.bin      { u64 now_ms | u32 kind | u32 length | MessagePack of Request }*
//! state-N.bin    { u32 length | key | u32 length | value }*      after HALF of the commands
//! digests-N.txt  number of commands applied, digest
//! ```

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::PathBuf;

use oast_model::audit::AuditRecord;
use oast_model::codec;
use oast_model::principal::TeamRole;

use super::workers::pool::pool;
use super::*;
use crate::state::tests::farm::{export, outbox, placement};
use crate::state::tests::fleets::{hooks, scaling, service_health};
use crate::state::tests::images::{expiry, rescans, sharing};
use crate::state::tests::rollouts::{releases, soaks};
use crate::state::tests::sources::{hosted, pull_requests};
use crate::state::tests::teams::{members, reorganize, secret_values, users};
use crate::state::tests::workers::sites;

/// Recordings, oldest first. Each release closes one, and the last belongs to this version.
const RECORDINGS: [u32; 4] = [1, 2, 3, 4];
/// A digest is recorded every so many commands.
const STRIDE: usize = 20;

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("testdata/ledger")
        .join(name)
}

fn read(name: &str) -> Vec<u8> {
    std::fs::read(path(name)).expect("the recording is part of the repository")
}

fn hex(digest: StateDigest) -> String {
    let bytes = digest.to_bytes();
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn number<const N: usize>(bytes: &mut &[u8]) -> [u8; N] {
    let (head, rest) = bytes.split_first_chunk().expect("a whole number");
    *bytes = rest;
    *head
}

fn field(bytes: &mut &[u8]) -> Vec<u8> {
    let length = u32::from_le_bytes(number(bytes)) as usize;
    let (head, rest) = bytes.split_at(length);
    *bytes = rest;
    head.to_vec()
}

struct Recorded {
    now: Timestamp,
    kind: u32,
    body: Vec<u8>,
}

fn log(recording: u32) -> Vec<Recorded> {
    let bytes = read(&format!("log-{recording}.bin"));
    let mut rest = &bytes[..];
    let mut log = Vec::new();
    while !rest.is_empty() {
        log.push(Recorded {
            now: Timestamp::from_millis(u64::from_le_bytes(number(&mut rest))),
            kind: u32::from_le_bytes(number(&mut rest)),
            body: field(&mut rest),
        });
    }
    log
}

fn apply(ledger: &mut Ledger, recorded: &Recorded) {
    let request: CommandRequest =
        codec::decode(&recorded.body).expect("an old command is understood");
    assert_eq!(request.command.kind(), recorded.kind);
    ledger.apply(recorded.now, request);
    ledger.drain();
}

fn digests(recording: u32) -> BTreeMap<usize, String> {
    let text = String::from_utf8(read(&format!("digests-{recording}.txt"))).expect("text");
    text.lines()
        .map(|line| line.split_once(' ').expect("two words"))
        .map(|(count, digest)| (count.parse().expect("a number"), digest.to_owned()))
        .collect()
}

#[test]
fn the_recorded_log_still_means_the_same() {
    for recording in RECORDINGS {
        let expected = digests(recording);
        let mut ledger = Ledger::new();
        let mut compared = 0;
        for (count, recorded) in (1..).zip(log(recording)) {
            apply(&mut ledger, &recorded);
            if let Some(digest) = expected.get(&count) {
                assert_eq!(
                    &hex(ledger.digest()),
                    digest,
                    "recording {recording} after command {count}, of kind {}",
                    recorded.kind
                );
                compared += 1;
            }
        }
        assert_eq!(compared, expected.len());
    }
}

#[test]
fn the_recorded_state_still_loads_and_goes_on_the_same_way() {
    for recording in RECORDINGS {
        let bytes = read(&format!("state-{recording}.bin"));
        let mut rest = &bytes[..];
        let mut ledger = Ledger::for_loading();
        while !rest.is_empty() {
            let key = field(&mut rest);
            ledger
                .load(&key, &field(&mut rest))
                .expect("an old record is understood");
        }
        ledger.finish_loading();
        let log = log(recording);
        let half = log.len() / 2;
        let expected = digests(recording);
        assert_eq!(hex(ledger.digest()), expected[&half]);
        for recorded in &log[half..] {
            apply(&mut ledger, recorded);
        }
        assert_eq!(hex(ledger.digest()), expected[&log.len()]);
    }
}

#[test]
fn every_kind_of_command_is_in_a_recording() {
    let kinds: BTreeSet<u32> = RECORDINGS
        .iter()
        .flat_map(|recording| log(*recording))
        .map(|recorded| recorded.kind)
        .collect();
    let all: BTreeSet<u32> = (1..=Command::LAST_KIND).collect();
    let missing: Vec<_> = all.difference(&kinds).collect();
    assert!(
        missing.is_empty(),
        "kinds {missing:?} are in no recording: extend `everything()`, then `cargo xtask record`"
    );
}

fn admin() -> Principal {
    Principal::user("ann", TeamRole::Admin, None)
}

/// A farm's life with every command in it.
fn everything() -> World {
    let mut world = World::new(4);
    let request = |world: &mut World, id: &str, command: Command| {
        world.ask(admin(), Some(id), command).expect("ann may")
    };
    let create = |who: &str| Command::CreateToken {
        hash: format!("hash of {who}"),
        name: who.into(),
        role: TeamRole::Operator,
        team: Some(name("payments")),
        ttl_ms: None,
        person: None,
    };
    request(&mut world, "t1", create("bob"));
    request(&mut world, "t2", create("cy"));
    request(
        &mut world,
        "t3",
        Command::RevokeToken {
            name: "bob".into(),
            force: false,
        },
    );
    request(
        &mut world,
        "s1",
        Command::SetSecret {
            team: name("payments"),
            name: name("key"),
            branches: None,
            pipelines: None,
        },
    );
    let ads = resource::TeamSpec {
        name: name("ads"),
        description: Some("about to go".into()),
        members: Vec::new(),
        weight: 1,
        quota: None,
        retention: None,
        notifications: Vec::new(),
        placement: None,
    };
    let resource = Box::new(Resource::Team(ads));
    request(
        &mut world,
        "r1",
        Command::ApplyResource {
            resource,
            expected: Some(0),
        },
    );
    request(
        &mut world,
        "r2",
        Command::DeleteResource {
            kind: resource::ResourceKind::Team,
            name: "ads".into(),
        },
    );
    for hash in ["j1", "j2"] {
        let token = Command::CreateJoinToken {
            hash: hash.into(),
            worker: None,
            ttl_ms: 3_600_000,
            fleet: None,
        };
        request(&mut world, hash, token);
    }
    let joins = Command::JoinWorker(JoinWorker {
        token: "j1".into(),
        worker: name("w1"),
        request_id: "j".into(),
        key: Digest::of(b"key"),
        chain: vec![vec![1, 2, 3]],
    });
    world.farm(joins);
    let id = JoinToken::id("j2").to_owned();
    request(&mut world, "j3", Command::RevokeJoinToken { id });
    request(&mut world, "v1", Command::HoldVersion { held: true });
    assert!(
        world
            .ask(Principal::farm(), None, Command::RaiseVersion { to: 1 })
            .is_err()
    );
    request(&mut world, "v2", Command::HoldVersion { held: false });
    world.farm(Command::RaiseVersion { to: 1 });

    // Pushes: two good ones, a bad one that is rolled back.
    world.push("c1");
    world.settle();
    world.push("c2");
    world.settle();
    world.bad = Some(world.version(3));
    world.push("c3");
    world.settle();
    world.bad = None;

    // By hand: begun, begun again while one is open, aborted.
    let begin = |version| Command::BeginRollout {
        fleet: name("web-prod"),
        version,
        by_hand: ByHand::default(),
    };
    let (first, second) = (world.version(1), world.version(2));
    request(&mut world, "b1", begin(Some(first)));
    world.settle();
    let begun = request(&mut world, "b2", begin(Some(second)));
    world.reconcile();
    if let CommandReply::Rollout(Some(rollout)) = begun {
        let reason = "changed my mind".to_owned();
        request(
            &mut world,
            "a1",
            Command::AbortRollout {
                rollout,
                reason: reason.into(),
                errored: false,
            },
        );
    }
    world.settle();

    // Uploads, asked twice; one is cancelled, one loses its worker twice.
    let submit = || {
        Command::SubmitRun(SubmitRun {
            team: name("payments"),
            repository: None,
            origin: RunOrigin::Upload {
                tree: Digest::of(b"upload"),
                commit: Some("c0".into()),
                dirty: true,
            },
            path: "oast.yaml".into(),
            cause: "by hand".into(),
            inputs: BTreeMap::from([("size".to_owned(), "small".to_owned())]),
            priority: None,
            no_cache: false,
            trace: None,
        })
    };
    let first = request(&mut world, "u1", submit());
    assert_eq!(request(&mut world, "u1", submit()), first);
    let CommandReply::Run(run) = request(&mut world, "u2", submit()) else {
        panic!("no run")
    };
    let reason = "enough".to_owned();
    request(&mut world, "u3", Command::CancelRun { run, reason });
    // It is tried again, and what it was is not kept for long.
    let Command::SubmitRun(again) = submit() else {
        panic!("a submission")
    };
    let retry = RetryRun {
        run,
        submit: again,
        source: None,
        steps: Vec::new(),
        baked: None,
    };
    request(&mut world, "u4", Command::RetryRun(Box::new(retry)));
    let gone = PrunedRecord {
        number: 1,
        kind: RUN,
        id: run.0,
        team: name("payments"),
    };
    world.farm(Command::PruneHistory {
        records: vec![gone],
    });
    let CommandReply::Run(run) = first else {
        panic!("no run: {first:?}")
    };
    let task = world.ledger.runs().get(&run).expect("open").tasks[0];
    let grant = |incarnation| Command::GrantLease {
        task,
        worker: name("w1"),
        incarnation,
    };
    let CommandReply::Lease(token) = world.farm(grant(1)) else {
        panic!("no lease")
    };
    let reason = "silent for 3 s".to_owned();
    world.farm(Command::ExpireLease {
        token,
        reason: reason.into(),
    });
    world.now += Duration::from_secs(600);
    world.farm(grant(1));
    world.farm(Command::BeginIncarnation {
        worker: name("w1"),
        incarnation: 2,
    });
    let late = TaskReport::Finished(AttemptOutcome::Released);
    assert!(world.worker(token, late).is_err());
    let cron = Command::FireCron {
        pipeline: name("web"),
        team: name("payments"),
        due: world.now,
    };
    // Nobody declared a calendar: a refusal is recorded too.
    let _ = world.ask(Principal::farm(), None, cron);

    // A day later the answers are forgotten.
    world.now += REQUEST_MEMORY + Duration::from_secs(1);
    for _ in 0..5 {
        world.farm(Command::RaiseVersion { to: 1 });
    }

    // Version 2.
    world.farm(Command::RaiseVersion { to: 2 });
    let freeze = |reason: Option<&str>| Command::Freeze {
        fleet: None,
        reason: reason.map(str::to_owned),
    };
    request(&mut world, "f1", freeze(Some("a holiday")));
    let first = world.version(1);
    let begun = request(&mut world, "b3", begin(Some(first)));
    let CommandReply::Rollout(Some(rollout)) = begun else {
        panic!("no rollout: {begun:?}")
    };
    let steer = |what| Command::SteerRollout {
        rollout,
        what,
        reason: "to look at it".to_owned(),
    };
    request(&mut world, "p1", steer(RolloutControl::Pause));
    request(&mut world, "p2", steer(RolloutControl::Resume));
    request(&mut world, "f2", freeze(None));
    let channel = Command::MoveChannel {
        image: name("web"),
        channel: name("stable"),
        number: Some(1),
        pinned: true,
    };
    request(&mut world, "c1", channel);
    let version = world.version(3);
    let revoke = |reason: Option<&str>| Command::RevokeVersion {
        version: version.clone(),
        reason: reason.map(str::to_owned),
    };
    // The images of this life are all the same, so one stands for all of them.
    request(&mut world, "w1", revoke(Some("it leaks")));
    request(&mut world, "w2", revoke(None));
    let delete = Command::DeleteVersion {
        version: version.clone(),
        keep_copies: false,
    };
    // Whatever is said: a refusal is recorded as well.
    let _ = world.ask(admin(), Some("d1"), delete);
    let revoke = Command::RevokeLayer {
        layer: Digest::of(b"key"),
        reason: "poisoned".to_owned(),
    };
    request(&mut world, "l1", revoke);
    world.farm(Command::ForgetLayers {
        keys: vec![Digest::of(b"key"), Digest::of(b"another key")],
    });
    world.farm(pool(1, 5));
    world.farm(Command::ResizeSet {
        fleet: name("build"),
        set: name("a"),
        generation: 0,
        count: 3,
    });
    let Command::SubmitRun(last) = submit() else {
        panic!("a submission")
    };
    for (id, incarnation) in [("x1", 2), ("x2", 1)] {
        let start = Command::StartRun {
            submit: Box::new(last.clone()),
            worker: name("w1"),
            incarnation,
        };
        request(&mut world, id, start);
    }

    // Version 3.
    world.farm(Command::RaiseVersion { to: 3 });
    let create = Command::CreateToken {
        hash: "hash of di".into(),
        name: "di".into(),
        role: TeamRole::Admin,
        team: None,
        ttl_ms: Some(60_000),
        person: None,
    };
    request(&mut world, "k1", create);
    let (team, secret) = (name("payments"), name("npm"));
    let set = Command::SetSecret {
        team,
        name: secret,
        branches: Some(vec!["main".to_owned()]),
        pipelines: None,
    };
    request(&mut world, "k2", set);
    let delete = Command::DeleteSecret {
        team: name("payments"),
        name: name("key"),
    };
    request(&mut world, "k3", delete);
    for (id, reason) in [("k4", Some("stolen")), ("k5", None)] {
        let remove = Command::RemoveWorker {
            worker: name("w1"),
            reason: reason.map(str::to_owned),
        };
        request(&mut world, id, remove);
    }
    for teams in [BTreeSet::from([name("payments")]), BTreeSet::new()] {
        let reserve = Command::ReserveWorker {
            worker: name("w1"),
            teams,
        };
        request(&mut world, "k6", reserve);
    }
    for reason in [Some("a new kernel".to_owned()), None] {
        let drain = Command::DrainWorker {
            worker: name("w1"),
            reason,
        };
        request(&mut world, "k7", drain);
    }
    let release = Command::ReleaseName {
        kind: RetainedKind::Repository,
        name: "site".into(),
        keep_copies: false,
    };
    request(&mut world, "k8", release);
    world.farm(Command::GrantShell {
        worker: name("w1"),
        run: RunId(Seq::from_u64(1)),
        scope: None,
    });
    let refused = AuditRecord {
        who: "eve".to_owned(),
        what: "called Runs.SubmitRun".to_owned(),
        refused: "it needs the role operator".to_owned(),
        ..AuditRecord::default()
    };
    world.farm(Command::NoteAudit {
        records: vec![refused],
    });
    let newest = world.ledger.farm().audit.expect("there is a record").number;
    world.farm(Command::SealAudit {
        number: newest,
        seal: "{}".to_owned(),
    });
    let mut again = Ledger::new();
    for (now, request) in &world.log {
        again.apply(*now, request.clone());
    }
    let history = again.drain().history;
    let oldest = history.iter().position(|record| record.kind == AUDIT);
    world.farm(Command::TrimAudit {
        records: vec![oldest.expect("there is one") as u64 + 1],
        last: 1,
    });
    // Version 4: a run in stages, whose source an outdated worker hands over.
    world.farm(Command::RaiseVersion { to: 4 });
    world.farm(Command::RecordStore {
        identity: StoreIdentity {
            artifacts: "1f".to_owned(),
            git: "2e".to_owned(),
        },
    });
    world.farm(Command::BeginIncarnation {
        worker: name("w1"),
        incarnation: 1,
    });
    // The usual layer has been revoked.
    world.layer = (Digest::of(b"new key"), Digest::of(b"new layer"));
    let run = world.push("staged");
    let grant = Command::GrantLease {
        task: world.ledger.runs().get(&run).expect("open").tasks[0],
        worker: name("w1"),
        incarnation: 1,
    };
    let CommandReply::Lease(token) = world.farm(grant) else {
        panic!("no lease")
    };
    let missing = [Feature::TeamNames].into_iter().collect();
    let handover = TaskReport::Finished(AttemptOutcome::Outdated { missing });
    world.worker(token, handover).expect("accepted");
    world.settle();
    let restart = Command::RestartFleet {
        fleet: name("web-prod"),
        instances: BTreeSet::new(),
        reason: "a leak".to_owned(),
    };
    // A refusal is recorded as well.
    let _ = world.ask(admin(), Some("rs"), restart);
    world.settle();
    let first = KeyChangeCause::First;
    world.farm(secret_values::signing_key("one", "k", first));
    let stored = secret_values::store("k", "ciphertext", Some("main"));
    request(&mut world, "encrypted", stored);
    world.farm(secret_values::withdraw());
    world.farm(service_health::authority("one", None));
    users::sign_in(&mut world, "ann@example.com", "17").expect("a free name");
    let release = Command::ReleaseUser {
        name: "ann@example.com".into(),
    };
    request(&mut world, "n1", release);
    let delete = Command::DeleteChannel {
        image: name("web"),
        channel: name("stable"),
    };
    world.farm(delete);
    world.farm(Command::RecordGallery);
    releases::record(&mut world);
    scaling::record(&mut world);
    export::record(&mut world);
    for _ in 0..3 {
        expiry::upload(&mut world, &expiry::text("tool", "debian-12", Some(1)));
    }
    world.farm(Command::ExpireVersions {
        image: name("tool"),
        numbers: BTreeSet::from([1]),
    });
    hooks::run_commands(&mut world);
    rescans::record(&mut world);
    sharing::record(&mut world);
    pull_requests::record(&mut world);
    outbox::record(&mut world);
    sites::record(&mut world);
    placement::record(&mut world);
    hosted::record(&mut world);
    members::record(&mut world);
    reorganize::record(&mut world);
    world.farm(Command::RaiseVersion { to: 5 });
    soaks::record(&mut world);
    farm::restore::record(&mut world);
    outbox::failures::record(&mut world);
    world
}

/// The files of a recording.
struct Recording {
    log: Vec<u8>,
    state: Vec<u8>,
    digests: String,
}

fn record(world: &World) -> Recording {
    let mut recording = Recording {
        log: Vec::new(),
        state: Vec::new(),
        digests: String::new(),
    };
    let mut ledger = Ledger::new();
    let half = world.log.len() / 2;
    for (count, (now, request)) in (1..).zip(&world.log) {
        recording.log.extend(now.as_millis().to_le_bytes());
        recording.log.extend(request.command.kind().to_le_bytes());
        put(&mut recording.log, &codec::encode(request));
        ledger.apply(*now, request.clone());
        ledger.drain();
        if count % STRIDE == 0 || count == half || count == world.log.len() {
            let _ = writeln!(recording.digests, "{count} {}", hex(ledger.digest()));
        }
        if count == half {
            for (key, value) in ledger.records() {
                put(&mut recording.state, &key);
                put(&mut recording.state, &value);
            }
        }
    }
    assert_eq!(hex(ledger.digest()), hex(world.ledger.digest()));
    recording
}

fn put(bytes: &mut Vec<u8>, field: &[u8]) {
    let length = u32::try_from(field.len()).expect("short");
    bytes.extend(length.to_le_bytes());
    bytes.extend(field);
}

/// With `OAST_RECORD=1`, as `cargo xtask record` sets it, this replaces the newest recording.
#[test]
fn recording_the_same_commands_gives_the_same_bytes() {
    let recorded = record(&everything());
    let again = record(&everything());
    assert_eq!(recorded.digests, again.digests);
    assert!(recorded.log == again.log && recorded.state == again.state);
    if std::env::var_os("OAST_RECORD").is_some() {
        let number = RECORDINGS[RECORDINGS.len() - 1];
        let write = |name: &str, bytes: &[u8]| std::fs::write(path(name), bytes).expect("written");
        write(&format!("log-{number}.bin"), &recorded.log);
        write(&format!("state-{number}.bin"), &recorded.state);
        write(
            &format!("digests-{number}.txt"),
            recorded.digests.as_bytes(),
        );
    }
}

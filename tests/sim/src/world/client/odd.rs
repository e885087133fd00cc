//! Rare client requests: everything except submissions, registers and pushes.

use std::collections::BTreeSet;

use oast_ledger::state::{
    ByHand, Ciphertext, Command, JoinToken, JoinWorker, KeyChangeCause, Ledger, MemberAction,
    MemberName, PruneTarget, RetryRun, RolloutControl, RunRecord, ScopedKind, SecretScope,
    SigningKeyChange, StoreSecret, SubmitRun, TeamMemberChange,
};
use oast_model::digest::Digest;
use oast_model::feature::Feature;
use oast_model::fleet::VersionRef;
use oast_model::ids::{RolloutId, RunId, Seq};
use oast_model::names::{FleetName, TeamName};
use oast_model::principal::TeamRole;
use oast_model::resource::{FleetSpec, Resource, ResourceKind};
use oast_model::task::RunOrigin;

use super::{TEAMS, fleet, init, limited, repository};
use crate::plan::Plan;
use crate::recipe::name;
use crate::rng::Rng;
use crate::world::World;

/// An id that is never used.
fn unused_id() -> Seq {
    Seq::from_u64(1 << 40)
}

/// Retries a finished, open or nonexistent run.
fn retry(rng: &mut Rng, finished: &[RunRecord], open: &[RunId], team: TeamName) -> Command {
    let from = rng.chance(300).then_some("1");
    let old = match finished.is_empty() || rng.chance(200) {
        true => None,
        false => RetryRun::of(rng.pick(finished), from).ok(),
    };
    let retry = old.unwrap_or_else(|| RetryRun {
        run: match open.is_empty() || rng.chance(500) {
            true => RunId(unused_id()),
            false => *rng.pick(open),
        },
        submit: SubmitRun {
            team,
            repository: None,
            origin: RunOrigin::Upload {
                tree: Digest::of(b"again"),
                commit: None,
                dirty: false,
            },
            path: "oast.yaml".to_owned(),
            cause: "retry".to_owned(),
            inputs: [].into(),
            priority: None,
            no_cache: false,
            trace: None,
        },
        source: None,
        steps: Vec::new(),
        baked: None,
    });
    Command::RetryRun(Box::new(retry))
}

/// Revokes or forgets a known layer, a layer of a version, or a nonexistent one.
fn revoke(rng: &mut Rng, ledger: &Ledger) -> Command {
    // Revoking needs a layer's key, and forgetting needs its index.
    let known = ledger.layers().iter();
    let known = known.flat_map(|(index, layer)| [*index, layer.key]);
    let versions = ledger.versions().iter().map(|(_, version)| version);
    let published = versions.flat_map(|version| version.image.layers.clone());
    let revoked = ledger.revoked().keys().copied();
    let layers: Vec<Digest> = match rng.below(6) {
        0 => Vec::new(),
        1 => revoked.collect(),
        2 => published.collect(),
        _ => known.collect(),
    };
    let layer = match layers.is_empty() {
        true => Digest::of(b"no layer"),
        false => *rng.pick(&layers),
    };
    match rng.chance(300) {
        true => Command::ForgetLayers { keys: vec![layer] },
        false => Command::RevokeLayer {
            layer,
            reason: "it was poisoned".to_owned(),
        },
    }
}

/// Restarts a fleet, or one of its instances.
fn restart(rng: &mut Rng, fleet: FleetName) -> Command {
    Command::RestartFleet {
        fleet,
        instances: rng.chance(300).then(|| name("a-0")).into_iter().collect(),
        reason: String::new(),
    }
}

/// User commands for rollouts, channels and versions. Freezes are short, because the healing phase
/// lifts them.
fn release(rng: &mut Rng, plan: &Plan, ledger: &Ledger) -> Command {
    let open: Vec<RolloutId> = ledger.rollouts().keys().copied().collect();
    let versions: Vec<VersionRef> = ledger.versions().keys().cloned().collect();
    let number = rng.below(TEAMS + 1);
    let version = match versions.is_empty() || rng.chance(100) {
        true => "none:7".parse().expect("a version"),
        false => rng.pick(&versions).clone(),
    };
    if ledger.has(Feature::InstanceReplacement) && rng.chance(200) {
        return restart(rng, name(&plan.key_of(ledger, ScopedKind::Fleet, number)));
    }
    // A random version is almost never a revoked one.
    let mut all = ledger.versions().iter();
    if let Some((revoked, _)) = all.find(|(_, record)| record.revoked.is_some())
        && rng.chance(300)
    {
        return Command::RevokeVersion {
            version: revoked.clone(),
            reason: None,
        };
    }
    match rng.below(10) {
        0..5 => Command::SteerRollout {
            rollout: match open.is_empty() || rng.chance(100) {
                true => RolloutId(unused_id()),
                false => *rng.pick(&open),
            },
            what: *rng.pick(&[
                RolloutControl::Pause,
                RolloutControl::Resume,
                RolloutControl::Promote,
                RolloutControl::PromoteAll,
                RolloutControl::Approve,
            ]),
            reason: String::new(),
        },
        5 | 6 => Command::Freeze {
            fleet: rng
                .chance(700)
                .then(|| name(&plan.key_of(ledger, ScopedKind::Fleet, number))),
            reason: rng.chance(400).then(|| "a holiday".to_owned()),
        },
        7 => Command::MoveChannel {
            image: version.image.clone(),
            channel: name("candidate"),
            number: rng.chance(600).then_some(version.number),
            pinned: rng.chance(100),
        },
        8 => Command::RevokeVersion {
            reason: rng.chance(500).then(|| "it leaks".to_owned()),
            version,
        },
        _ if ledger.has(Feature::Rescans) && rng.chance(200) => Command::StartRescan { version },
        _ if ledger.has(Feature::ImageRetirement) && rng.chance(300) => Command::DeleteChannel {
            image: version.image,
            channel: name("candidate"),
        },
        _ => Command::DeleteVersion {
            version,
            keep_copies: false,
        },
    }
}

/// Creates join tokens, or joins workers with them. There are few tokens, so that they get used
/// twice.
fn join(rng: &mut Rng, ledger: &Ledger) -> Command {
    // Joins are too rare for a repetition or a removal to follow by chance.
    let mut tokens = ledger.join_tokens().iter();
    let joined = tokens.find_map(|(hash, token)| Some((hash, token.used.as_ref()?)));
    if let Some((hash, used)) = joined
        && rng.chance(600)
    {
        let worker = used.worker.clone();
        if ledger.has(Feature::TeamBoundaries) && rng.chance(500) {
            let reason = Some("stolen".to_owned());
            return Command::RemoveWorker { worker, reason };
        }
        return Command::JoinWorker(JoinWorker {
            token: hash.clone(),
            worker,
            request_id: used.request_id.clone(),
            key: used.key,
            chain: used.chain.clone(),
        });
    }
    let slot = rng.below(4);
    let token = Digest::of(&[slot as u8]).to_string();
    match rng.below(5) {
        0 | 1 => Command::CreateJoinToken {
            hash: token,
            worker: None,
            ttl_ms: rng.range(1_000, 60_000),
            fleet: None,
        },
        2 if slot == 3 && ledger.has(Feature::WorkerControls) => Command::RemoveWorker {
            worker: name("joiner-1"),
            reason: ledger
                .why_removed("joiner-1")
                .is_none()
                .then(|| "stolen".to_owned()),
        },
        2 if slot == 2 && ledger.has(Feature::WorkerControls) => Command::ReserveWorker {
            worker: name("joiner-0"),
            teams: match ledger.teams().keys().next() {
                Some(team) if rng.chance(500) => [team.clone()].into(),
                _ => BTreeSet::new(),
            },
        },
        2 => Command::RevokeJoinToken {
            id: JoinToken::id(&token).to_owned(),
        },
        _ => {
            let worker = rng.below(2);
            Command::JoinWorker(JoinWorker {
                token,
                worker: name(&format!("joiner-{worker}")),
                request_id: format!("join-{worker}"),
                key: Digest::of(b"key"),
                chain: vec![vec![1, 2, 3]],
            })
        }
    }
}

/// Changes a member, sends a command of the leader, or prunes a repository that has changed.
fn administration(rng: &mut Rng, ledger: &Ledger, team: TeamName, token: String) -> Command {
    let action = match rng.below(12) {
        0 if ledger.has(Feature::SoakInterruptions) => {
            return Command::InterruptSoak {
                rollout: RolloutId(unused_id()),
                batch: 0,
                ongoing: false,
            };
        }
        0 | 1 => {
            let hashes = [format!("hash-{token}")].into();
            return Command::RecordTokenUse { hashes };
        }
        2 | 3 => {
            return Command::PruneResource(PruneTarget {
                kind: ResourceKind::Repository,
                key: "web".to_owned(),
                team,
                revision: 0,
            });
        }
        4 | 5 => MemberAction::RemoveAndRevoke,
        _ => MemberAction::Grant(TeamRole::Operator),
    };
    Command::ChangeMember(TeamMemberChange {
        team,
        member: MemberName::User(format!("user-{}", rng.below(2))),
        action,
    })
}

/// Stores a secret or a signing key. A secret's ciphertext is the name of its owner.
fn encrypted_change(rng: &mut Rng, team: TeamName) -> Command {
    let encrypted = |data: String| Ciphertext {
        key: "key".to_owned(),
        data,
        sealed_for: None,
    };
    if rng.below(4) > 0 {
        return Command::StoreSecret(Box::new(StoreSecret {
            value: encrypted(team.to_string()),
            scope: SecretScope::Team(team),
            name: name("key"),
            branches: None,
            pipelines: None,
            pull_requests: None,
            origin: None,
        }));
    }
    let id = format!("signing-{}", rng.below(8));
    Command::SetSigningKey(Box::new(SigningKeyChange {
        pem: id.clone(),
        private_key: encrypted(id.clone()),
        id,
        cause: KeyChangeCause::Rotation {
            reason: "due".to_owned(),
            force: true,
        },
    }))
}

impl World {
    /// Picks a rare command.
    pub fn rare_command(&mut self, client: usize) -> (TeamRole, Command) {
        let open: Vec<RunId> = self.oracle.ledger().runs().keys().copied().collect();
        let rollouts: Vec<RolloutId> = self.oracle.ledger().rollouts().keys().copied().collect();
        let versions: Vec<_> = self.oracle.ledger().versions().keys().cloned().collect();
        let (records, finished) = (self.oracle.prunable(), self.oracle.finished().cloned());
        let finished: Vec<RunRecord> = finished.collect();
        let supported = self.members.iter().map(|member| member.supports).min();
        // A member of the previous version would halt on this command.
        let revocable = self.oracle.ledger().has(Feature::Revocations);
        let newest = self.oracle.ledger().has(Feature::TeamRevocations);
        let encrypts = self.oracle.ledger().has(Feature::ReplicatedSecrets);
        let plan = &self.plan;
        let client = &mut self.clients[client];
        let rng = &mut client.rng;
        let role = match rng.below(10) {
            0 => TeamRole::Viewer,
            1 => TeamRole::Operator,
            _ => TeamRole::Admin,
        };
        let number = rng.below(TEAMS + 1);
        let team: TeamName = name(&format!("team-{number}"));
        let written_name = |kind: &str| match plan.shares_names {
            true => format!("team-{number}/web"),
            false => plan.name_of(kind, number),
        };
        let token = format!("token-{}", rng.below(6));
        // A random team almost never has a secret.
        let secret = self.oracle.ledger().secrets().keys().next().cloned();
        if let Some((team, name)) = secret.filter(|_| newest && rng.chance(100)) {
            return (role, Command::DeleteSecret { team, name });
        }
        if plan.runs_commands()
            && rng.chance(350)
            && let Some(command) = crate::world::commands::user_command(rng, self.oracle.ledger())
        {
            return (role, command);
        }
        if plan.shares_images() && rng.chance(300) {
            let command = crate::world::sharing::user_command(rng, plan, self.oracle.ledger());
            return (role, command);
        }
        // A random fleet is almost never both deployed and idle.
        let ledger = self.oracle.ledger();
        let mut fleets = ledger.fleets().iter();
        let idle = fleets.find(|(_, fleet)| ledger.restart_version(fleet).is_ok());
        if let Some((fleet, _)) = idle.filter(|_| rng.chance(250)) {
            return (role, restart(rng, fleet.clone()));
        }
        if encrypts && rng.chance(50) {
            return (role, encrypted_change(rng, team));
        }
        if self.oracle.ledger().has(Feature::TeamMembers) && rng.chance(60) {
            return (role, administration(rng, self.oracle.ledger(), team, token));
        }
        let command = match rng.below(42) {
            32 if revocable => revoke(rng, self.oracle.ledger()),
            33..42 if revocable => release(rng, plan, self.oracle.ledger()),
            0 => Command::CreateToken {
                hash: format!("hash-{token}"),
                name: token,
                role: TeamRole::Viewer,
                team: None,
                ttl_ms: None,
                person: None,
            },
            1 => Command::CreateToken {
                hash: format!("hash-{}", rng.below(1000)),
                name: token,
                role: TeamRole::Viewer,
                team: None,
                ttl_ms: None,
                person: None,
            },
            2 | 3 => Command::RevokeToken {
                name: token,
                force: false,
            },
            // Otherwise no team could ever be deleted.
            4 if number == 0 && newest => Command::DeleteSecret {
                team,
                name: name("key"),
            },
            4 => Command::SetSecret {
                team,
                name: name("key"),
                branches: None,
                pipelines: None,
            },
            5..8 => Command::CancelRun {
                run: match (rng.below(4), open.is_empty(), client.runs.last()) {
                    (0, _, Some(run)) => *run,
                    (1, ..) | (_, true, _) => RunId(unused_id()),
                    _ => *rng.pick(&open),
                },
                reason: "not needed".to_owned(),
            },
            8..10 => Command::BeginRollout {
                fleet: name(&plan.key_of(self.oracle.ledger(), ScopedKind::Fleet, number)),
                version: match (rng.below(4), versions.is_empty()) {
                    (0, _) => None,
                    (1, _) | (_, true) => Some("none:7".parse().expect("a version")),
                    _ => Some(rng.pick(&versions).clone()),
                },
                by_hand: ByHand {
                    again: revocable && rng.chance(300),
                    rollback: newest && number.is_multiple_of(2),
                    ..ByHand::default()
                },
            },
            10..13 => Command::AbortRollout {
                rollout: match (rng.below(4), rollouts.is_empty()) {
                    (0, _) | (_, true) => RolloutId(unused_id()),
                    _ => *rng.pick(&rollouts),
                },
                reason: "a person looked".into(),
                errored: false,
            },
            13 => Command::ApplyResource {
                resource: Box::new(fleet(plan, number, 2 + rng.below(3) as u32, 1_000)),
                expected: None,
            },
            14 => Command::ApplyResource {
                resource: Box::new(repository(plan, number, "main")),
                expected: Some(rng.below(3)),
            },
            15 => Command::ApplyResource {
                // Two fleets on one address.
                resource: Box::new(match fleet(plan, rng.below(TEAMS), 2, 1_000) {
                    Resource::Fleet(spec) => Resource::Fleet(FleetSpec {
                        name: name("intruder"),
                        ..spec
                    }),
                    other => other,
                }),
                expected: None,
            },
            16 => Command::DeleteResource {
                kind: ResourceKind::Fleet,
                // A fleet without a good version could really be deleted, and the plan needs it.
                name: {
                    let ledger = self.oracle.ledger();
                    let key = plan.key_of(ledger, ScopedKind::Fleet, number);
                    let fleet = ledger.fleets().get(key.as_str());
                    match fleet.is_some_and(|fleet| fleet.good.is_some()) {
                        true => written_name("fleet"),
                        false => "absent".to_owned(),
                    }
                },
            },
            17 => Command::DeleteResource {
                kind: ResourceKind::Repository,
                name: written_name("repository"),
            },
            18 => Command::DeleteResource {
                kind: ResourceKind::Team,
                name: format!("team-{number}"),
            },
            19 | 20 => retry(rng, &finished, &open, team),
            21 | 22 => Command::PruneHistory { records },
            23..26 => join(rng, self.oracle.ledger()),
            29 => Command::ApplyResource {
                resource: Box::new(limited(rng.range(1, 3) as u32, rng.below(2) as u32)),
                expected: None,
            },
            26 | 27 => Command::HoldVersion {
                held: rng.chance(700),
            },
            // Pick a version that every member supports, as the leader would.
            28 | 30 => Command::RaiseVersion {
                to: supported.unwrap_or(0),
            },
            _ => match rng.chance(500) {
                true => init(),
                false => Command::InitFarm {
                    name: "other".to_owned(),
                    admin: "x".to_owned(),
                    worker: "y".to_owned(),
                },
            },
        };
        (role, command)
    }
}

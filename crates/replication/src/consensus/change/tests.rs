use super::*;

/// Voters 1 to 3, a learner 4 that joined, a learner 5 that did not; we are 1; 2 was at most 10
/// entries behind.
struct Scene {
    members: MemberTable,
    conf: ConfState,
}

fn address(id: u64) -> String {
    format!("m{id}:1")
}

fn scene() -> Scene {
    let founders = (1..=3).map(|id| (id, address(id))).collect();
    let mut members = MemberTable::founders(&founders);
    members.add(4, address(4));
    members.add(5, address(5));
    for id in 1..=4 {
        members.known.get_mut(&id).unwrap().stamp = 100 + id;
    }
    let conf = ConfState {
        voters: vec![1, 2, 3],
        learners: vec![4, 5],
        ..ConfState::default()
    };
    Scene { members, conf }
}

impl Scene {
    fn change_context(&self, answered: &[u64]) -> ChangeContext<'_> {
        ChangeContext {
            us: 1,
            members: &self.members,
            conf: &self.conf,
            answered: answered.iter().copied().collect(),
            matched: BTreeMap::from([(2, 990), (3, 1_000), (4, 1_000)]),
            skewed: BTreeMap::new(),
            last: 1_000,
            promote_lag: 100,
            whole: true,
        }
    }

    fn plan(&self, change: &MembershipChange, answered: &[u64]) -> Result<ChangePlan, ChangeError> {
        plan_change(change, "call", &self.change_context(answered))
    }

    /// What a planned change does when it is committed.
    fn carry_out(&mut self, plan: Result<ChangePlan, ChangeError>) -> Result<(), String> {
        let context = match plan.expect("a change that is not refused") {
            ChangePlan::Configure(conf, _) => conf.context.to_vec(),
            ChangePlan::Note(context, _) => context,
            other => panic!("no entry: {other:?}"),
        };
        self.members =
            validate_committed(&decode_group_change(&context)?, &self.members, &self.conf)?;
        Ok(())
    }
}

const ALL: &[u64] = &[1, 2, 3, 4];

fn refusal(change: &MembershipChange, answered: &[u64]) -> String {
    scene().plan(change, answered).unwrap_err().to_string()
}

fn promote_4(replaces: Option<u64>) -> MembershipChange {
    MembershipChange::Promote {
        member: 4,
        replaces,
        disk_lost: false,
    }
}

fn remove(member: u64) -> MembershipChange {
    MembershipChange::Remove {
        member,
        disk_lost: false,
    }
}

#[test]
fn every_refusal_suggests_a_fix() {
    let table: &[(MembershipChange, &[u64], &str)] = &[
        (
            remove(2),
            &[1, 2],
            "start the others first, or remove the dead ones",
        ),
        (promote_4(None), &[1, 4], "start the others first"),
        (
            promote_4(None),
            &[1, 2, 3],
            "start it, and check that the other members can reach it at m4:1",
        ),
        (remove(9), ALL, "its members are 1, 2, 3, 4, 5"),
        (
            MembershipChange::AddLearners(vec!["here".into()]),
            ALL,
            "host:port",
        ),
        (
            MembershipChange::AddLearners(vec![address(2)]),
            ALL,
            "remove that member first",
        ),
        (
            MembershipChange::AddLearners(vec!["x:1".into(), "x:1".into()]),
            ALL,
            "member 6 already has this address",
        ),
        (MembershipChange::Transfer(Some(4)), ALL, "promote it first"),
        (MembershipChange::Transfer(Some(3)), &[1, 2], "start it"),
        (
            MembershipChange::Transfer(None),
            &[1],
            "start another voter first",
        ),
        (promote_4(Some(5)), ALL, "it is a learner"),
        (
            MembershipChange::Join {
                address: "x:1".into(),
                stamp: 7,
            },
            ALL,
            "oast operator raft add-learner x:1",
        ),
        (
            MembershipChange::Join {
                address: address(4),
                stamp: 7,
            },
            ALL,
            "oast operator raft remove-peer 4",
        ),
        (
            MembershipChange::Join {
                address: address(3),
                stamp: 7,
            },
            ALL,
            "a different data directory",
        ),
    ];
    for (change, answered, part) in table {
        let said = refusal(change, answered);
        assert!(said.contains(part), "{change:?}: {said}");
    }
}

#[test]
fn a_learner_that_lags_is_not_promoted_and_the_lag_is_named() {
    let scene = scene();
    let mut change_context = scene.change_context(ALL);
    change_context.matched.insert(4, 100);
    let refused = plan_change(&promote_4(None), "", &change_context).unwrap_err();
    assert_eq!(
        refused,
        ChangeError::Lags {
            member: 4,
            lag: 900,
            allowed: 100
        }
    );
    change_context.matched.insert(4, 900);
    assert!(matches!(
        plan_change(&promote_4(None), "", &change_context),
        Ok(ChangePlan::Configure(..))
    ));
}

#[test]
fn the_last_voter_stays() {
    let mut scene = scene();
    scene.conf.voters = vec![1];
    let refused = scene.plan(&remove(1), ALL).unwrap_err();
    assert_eq!(refused, ChangeError::LastVoter { member: 1 });
    // Learners can be removed regardless of which members respond.
    assert!(scene.plan(&remove(4), &[1]).is_ok());
}

#[test]
fn a_dead_voter_can_be_removed_while_the_rest_is_a_majority() {
    let scene = scene();
    assert!(matches!(
        scene.plan(&remove(3), &[1, 2]),
        Ok(ChangePlan::Configure(..))
    ));
    let replace = promote_4(Some(3));
    let Ok(ChangePlan::Configure(conf, _)) = scene.plan(&replace, &[1, 2, 4]) else {
        panic!("it is one joint change");
    };
    assert_eq!(conf.changes.len(), 2);
    assert_eq!(conf.enter_joint(), Some(true));
}

#[test]
fn nobody_leaves_while_the_leader_lacks_history_unless_the_disk_is_gone() {
    let scene = scene();
    let mut change_context = scene.change_context(ALL);
    change_context.whole = false;
    for change in [promote_4(Some(3)), remove(3), remove(5)] {
        let refused = plan_change(&change, "", &change_context).unwrap_err();
        let ChangeError::History { member } = refused else {
            panic!("{change:?}: {refused}");
        };
        assert!(refused.to_string().contains("--disk-lost"), "{refused}");
        let gone = match change {
            MembershipChange::Remove { .. } => MembershipChange::Remove {
                member,
                disk_lost: true,
            },
            _ => MembershipChange::Promote {
                member: 4,
                replaces: Some(member),
                disk_lost: true,
            },
        };
        assert!(matches!(
            plan_change(&gone, "", &change_context),
            Ok(ChangePlan::Configure(..))
        ));
    }
    // Adding a member loses nothing, and the leader itself leaves only when another one leads.
    assert!(plan_change(&promote_4(None), "", &change_context).is_ok());
    assert_eq!(
        plan_change(&remove(1), "", &change_context),
        Ok(ChangePlan::HandOverFirst(3))
    );
}

#[test]
fn the_leader_hands_over_before_it_leaves() {
    let scene = scene();
    // Member 3 has more than member 2.
    let planned = scene.plan(&remove(1), ALL);
    assert_eq!(planned, Ok(ChangePlan::HandOverFirst(3)));
    // A clock that is wrong rules it out.
    let mut change_context = scene.change_context(ALL);
    change_context.skewed.insert(3, 9_000);
    assert_eq!(
        plan_change(&remove(1), "", &change_context),
        Ok(ChangePlan::HandOverFirst(2))
    );
    let named = plan_change(&MembershipChange::Transfer(Some(3)), "", &change_context).unwrap_err();
    assert_eq!(
        named,
        ChangeError::SkewedHeir {
            member: 3,
            offset_ms: 9_000
        }
    );
}

#[test]
fn an_id_is_never_used_again() {
    let mut scene = scene();
    let planned = scene.plan(&remove(5), ALL);
    scene.carry_out(planned).unwrap();
    scene.conf.learners = vec![4];
    scene.members.keep(&scene.conf);
    let again = plan_change(&remove(5), "again", &scene.change_context(ALL));
    assert_eq!(again.unwrap_err(), ChangeError::Retired { member: 5 });
    // Its address is free again, and gets another id.
    let planned = plan_change(
        &MembershipChange::AddLearners(vec![address(5)]),
        "other",
        &scene.change_context(ALL),
    );
    scene.carry_out(planned).unwrap();
    assert_eq!(scene.members.at(&address(5)), Some(6));
    // Two leaders that chose the same id: all members pass over the second.
    let late = wire::GroupChange {
        request_id: String::new(),
        change: Some(Wire::AddLearners(wire::AddLearners {
            members: vec![wire::NewMember {
                member: 6,
                address: "z:1".to_owned(),
            }],
        })),
    };
    let verdict = validate_committed(&late, &scene.members, &scene.conf).unwrap_err();
    assert!(verdict.contains("ID 6 was used before"), "{verdict}");
}

#[test]
fn a_repeated_call_gets_the_first_answer_and_takes_effect_once() {
    let mut scene = scene();
    let add = MembershipChange::AddLearners(vec!["x:1".to_owned()]);
    let first = scene.plan(&add, ALL);
    let twin = first.clone();
    scene.carry_out(first).unwrap();
    let again = scene.plan(&add, ALL);
    assert_eq!(
        again,
        Ok(ChangePlan::Done(ChangeOutcome { members: vec![6] }))
    );
    // The first entry of a leader that was deposed comes after the second one's.
    assert_eq!(scene.carry_out(twin).unwrap_err(), "it was already applied");
}

#[test]
fn joining_is_idempotent_for_the_same_data_directory_only() {
    let mut scene = scene();
    let ask = |stamp| MembershipChange::Join {
        address: address(5),
        stamp,
    };
    let planned = plan_change(&ask(7), "", &scene.change_context(ALL));
    scene.carry_out(planned).unwrap();
    let again = plan_change(&ask(7), "", &scene.change_context(ALL));
    assert_eq!(
        again,
        Ok(ChangePlan::Done(ChangeOutcome { members: vec![5] }))
    );
    let wiped = plan_change(&ask(8), "", &scene.change_context(ALL)).unwrap_err();
    assert!(matches!(
        wiped,
        ChangeError::AnotherDirectory { member: 5, .. }
    ));
    // Two directories asked at the same time: the second entry is passed over.
    let late = plan_bind(5, 8, &address(5));
    assert!(
        scene
            .carry_out(Ok(late))
            .unwrap_err()
            .contains("a different data directory")
    );
}

#[test]
fn a_member_that_moved_is_found_at_its_new_address() {
    let mut scene = scene();
    scene.carry_out(Ok(plan_bind(2, 102, "moved:1"))).unwrap();
    assert_eq!(scene.members.at("moved:1"), Some(2));
    let taken = scene
        .carry_out(Ok(plan_bind(3, 103, "moved:1")))
        .unwrap_err();
    assert!(taken.contains("belongs to member 2"), "{taken}");
}

#[test]
fn a_change_of_a_newer_binary_is_not_understood() {
    assert!(decode_group_change(&[]).is_err());
    assert!(decode_group_change(&[0xff; 9]).is_err());
}

#[test]
fn addresses_are_host_and_port() {
    for good in ["a:1", "10.0.0.1:7443", "[::1]:7443", "host.example:65535"] {
        assert!(is_address(good), "{good}");
    }
    for bad in [
        "",
        "a",
        ":1",
        "a:0",
        "a:65536",
        "a b:1",
        "http://a:1",
        "a:x",
        "u@a:1",
    ] {
        assert!(!is_address(bad), "{bad}");
    }
}

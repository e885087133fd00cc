//! `oast operator recover`: recovers a farm after permanent loss of quorum.

use oast_client::command::farm::operator::recover::Args;
use oast_client::output::{OutputArgs, format_facts, print_note};
use oast_coordinator::operations::recover::{SurvivorState, inspect_survivor, recover_member};
use oast_coordinator::operations::restore::hold_notice;
use oast_daemon::clock::SystemClock;
use oast_daemon::exit::ProcessExit;

use super::ownership::keeping_owner;

pub fn run(args: &Args, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    if !args.i_accept_that_acknowledged_writes_may_be_lost {
        let survivor = keeping_owner(&args.data_dir, || {
            inspect_survivor(&args.data_dir, &SystemClock)
        })?;
        let json = serde_json::json!({
            "cluster": survivor.cluster,
            "member": survivor.member,
            "term": survivor.last.term,
            "last": survivor.last.index,
            "commit": survivor.commit,
            "voters": survivor.voters,
        });
        output.one(&survivor.member.to_string(), &json, || {
            format_facts(&survivor_facts(&survivor))
        })?;
        print_note(
            "Nothing was changed. Compare all remaining members, then recover the one with the \
             highest last entry (term first) with --i-accept-that-acknowledged-writes-may-be-lost.",
        );
        return Ok(ProcessExit::Ok);
    }
    let recovery = keeping_owner(&args.data_dir, || {
        recover_member(&args.data_dir, &SystemClock)
    })?;
    let cluster = recovery.cluster.to_string();
    let json = serde_json::json!({
        "cluster": cluster,
        "member": recovery.found.member,
        "before": recovery.found.cluster,
        "epoch": recovery.cluster.epoch,
        "kept": recovery.kept.to_string(),
        "begun": recovery.begun.to_string(),
        "historyLost": recovery.history_lost,
    });
    output.one(&cluster, &json, || {
        let mut rows = survivor_facts(&recovery.found);
        rows.push(("new cluster", cluster.clone()));
        rows.push(("continues from", format!("number {}", recovery.begun)));
        format_facts(&rows)
    })?;
    if output.is_text() {
        if recovery.history_lost > 0 {
            print_note(format!(
                "{} records of finished work existed only on the lost members.",
                recovery.history_lost
            ));
        }
        print_note(format!(
            "Member {} is now the only voter. Start it, then add new members: oast operator raft add-learner HOST:PORT",
            recovery.found.member
        ));
        print_note(hold_notice(recovery.is_held));
    }
    Ok(ProcessExit::Ok)
}

fn survivor_facts(survivor: &SurvivorState) -> Vec<(&'static str, String)> {
    let voters: Vec<String> = survivor.voters.iter().map(ToString::to_string).collect();
    vec![
        ("cluster", survivor.cluster.clone()),
        ("member", survivor.member.to_string()),
        (
            "last entry",
            format!("{} of term {}", survivor.last.index, survivor.last.term),
        ),
        ("known committed", survivor.commit.to_string()),
        ("voters", voters.join(", ")),
    ]
}

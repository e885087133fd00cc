//! `oast operator recover`: recovers a farm after permanent loss of quorum.

use std::path::PathBuf;

use oast_coordinator::operations::recover::{SurvivorState, inspect_survivor, recover};
use oast_daemon::clock::SystemClock;
use oast_daemon::exit::ProcessExit;

use super::ownership::keeping_owner;
use crate::output::{OutputArgs, facts, note};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Make this the only member, permanently losing writes that only the lost members had
    #[arg(long)]
    i_accept_that_acknowledged_writes_may_be_lost: bool,
}

pub fn run(args: &Args, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    if !args.i_accept_that_acknowledged_writes_may_be_lost {
        let found = keeping_owner(&args.data_dir, || {
            inspect_survivor(&args.data_dir, &SystemClock)
        })?;
        let json = serde_json::json!({
            "cluster": found.cluster,
            "member": found.member,
            "term": found.last.term,
            "last": found.last.index,
            "commit": found.commit,
            "voters": found.voters,
        });
        output.one(&found.member.to_string(), &json, || facts(&lines(&found)))?;
        note(
            "Nothing was changed. Compare all remaining members, then recover the one with the \
             highest last entry (term first) with --i-accept-that-acknowledged-writes-may-be-lost.",
        );
        return Ok(ProcessExit::Ok);
    }
    let done = keeping_owner(&args.data_dir, || recover(&args.data_dir, &SystemClock))?;
    let cluster = done.cluster.to_string();
    let json = serde_json::json!({
        "cluster": cluster,
        "member": done.found.member,
        "before": done.found.cluster,
        "epoch": done.cluster.epoch,
        "kept": done.kept.to_string(),
        "begun": done.begun.to_string(),
        "historyLost": done.history_lost,
    });
    output.one(&cluster, &json, || {
        let mut shown = lines(&done.found);
        shown.push(("new cluster", cluster.clone()));
        shown.push(("continues from", format!("number {}", done.begun)));
        facts(&shown)
    })?;
    if output.is_text() {
        if done.history_lost > 0 {
            note(format!(
                "{} records of finished work were only on the lost members.",
                done.history_lost
            ));
        }
        note(format!(
            "Member {} is now the only voter. Start it, then add new members: oast operator raft add-learner HOST:PORT",
            done.found.member
        ));
    }
    Ok(ProcessExit::Ok)
}

fn lines(found: &SurvivorState) -> Vec<(&'static str, String)> {
    let voters: Vec<String> = found.voters.iter().map(ToString::to_string).collect();
    vec![
        ("cluster", found.cluster.clone()),
        ("member", found.member.to_string()),
        (
            "last entry",
            format!("{} of term {}", found.last.index, found.last.term),
        ),
        ("known committed", found.commit.to_string()),
        ("voters", voters.join(", ")),
    ]
}

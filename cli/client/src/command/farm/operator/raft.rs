//! `oast operator raft`: inspects and changes membership and leadership.

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;

use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    ColumnRules, DECLINED, OutputArgs, confirm_action, format_facts, or_dash, print_note,
    table_with,
};

/// Raft membership commands.
#[derive(Debug, clap::Subcommand)]
pub enum RaftCommand {
    /// List the members with their roles, replication progress and versions
    #[command(visible_alias = "list")]
    ListPeers,
    /// Show one member's view of itself and the cluster
    Status,
    /// Add non-voting members; start them with `join` in their configuration
    AddLearner {
        /// Peer address of each new member, host:port
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
    },
    /// Promote a learner to voter; refused until it has caught up
    Promote {
        /// The member's ID
        #[arg(value_name = "ID")]
        member: u64,
        /// Voter to remove in the same change
        #[arg(long, value_name = "ID")]
        replace: Option<u64>,
        /// Remove the replaced member even if the leader is missing history; use this if its disk
        /// is lost
        #[arg(long, requires = "replace")]
        disk_lost: bool,
    },
    /// Remove a member permanently; its ID is never reused
    RemovePeer {
        /// The member's ID
        #[arg(value_name = "ID")]
        member: u64,
        /// Skip the confirmation
        #[arg(long)]
        yes: bool,
        /// Remove the member even if the leader is missing history; use this if its disk is lost
        #[arg(long)]
        disk_lost: bool,
    },
    /// Transfer leadership to another member
    TransferLeader {
        /// The member's ID [default: the leader chooses]
        #[arg(value_name = "ID")]
        member: Option<u64>,
    },
}

/// Runs an `oast operator raft` subcommand.
pub async fn run(
    connect: &ConnectArgs,
    output: OutputArgs,
    raft: &RaftCommand,
) -> anyhow::Result<ProcessExit> {
    match raft {
        RaftCommand::ListPeers => list_peers(connect, output).await,
        RaftCommand::Status => show_raft_status(connect, output).await,
        RaftCommand::AddLearner { addresses } => add_learners(connect, output, addresses).await,
        RaftCommand::Promote {
            member,
            replace,
            disk_lost,
        } => promote_member(connect, output, *member, *replace, *disk_lost).await,
        RaftCommand::RemovePeer {
            member,
            yes,
            disk_lost,
        } => remove_member(connect, output, *member, *yes, *disk_lost).await,
        RaftCommand::TransferLeader { member } => {
            transfer_leadership(connect, output, *member).await
        }
    }
}

async fn list_peers(connect: &ConnectArgs, output: OutputArgs) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request = v1::ListPeersRequest { from_leader: true };
    let response = client
        .call(|member| async move { member.operator().list_peers(request).await })
        .await?;
    let response = json::ListPeersResponse::from(response);
    output.one(&response.leader.to_string(), &response, || {
        let leader = match response.leader {
            0 => "no leader".to_owned(),
            leader => format!("member {leader} is the leader"),
        };
        format!(
            "{}\nterm {}: {leader}\n",
            peer_table(&response.peers),
            response.term
        )
    })?;
    Ok(ProcessExit::Ok)
}

fn peer_table(peers: &[json::Peer]) -> String {
    let rows = peers.iter().map(|peer| {
        let votes = match (peer.voter, peer.joined) {
            (true, _) => "voter",
            (false, true) => "learner",
            (false, false) => "not joined",
        };
        [
            peer.id.to_string(),
            peer.address.clone(),
            peer.role.clone(),
            votes.to_owned(),
            format_known_number(peer.matched),
            match (peer.snapshot, peer.matched) {
                (true, _) => "snapshot".to_owned(),
                (false, 0) => "-".to_owned(),
                (false, _) => peer.lag.to_string(),
            },
            if peer.answers { "yes" } else { "no" }.to_owned(),
            peer.clock_ms
                .map_or_else(|| "-".to_owned(), |ms| format!("{ms:+}ms")),
            or_dash(&peer.version),
            or_dash(&peer.commit),
        ]
    });
    table_with(
        ColumnRules {
            optional: &["COMMIT", "MATCHED"],
            truncated: &[],
        },
        [
            "MEMBER",
            "ADDRESS",
            "ROLE",
            "VOTES",
            "MATCHED",
            "LAG",
            "REACHABLE",
            "CLOCK",
            "VERSION",
            "COMMIT",
        ],
        rows,
    )
}

/// 0 means that this member does not know the value.
fn format_known_number(number: u64) -> String {
    match number {
        0 => "-".to_owned(),
        number => number.to_string(),
    }
}

fn format_member_ids(members: &[u64]) -> String {
    let members: Vec<String> = members.iter().map(u64::to_string).collect();
    members.join(", ")
}

async fn show_raft_status(
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request = v1::GetRaftStatusRequest {};
    let raft_status = client
        .call(|member| async move { member.operator().get_raft_status(request).await })
        .await?;
    let raft_status = json::RaftStatus::from(raft_status);
    output.one(&raft_status.role, &raft_status, || {
        let clock = match raft_status.skew_ms {
            None => "not measured: too few members responded".to_owned(),
            Some(ms) if raft_status.barred => {
                format!("{ms:+}ms: too far from the other clocks, so this member cannot lead")
            }
            Some(ms) => format!("{ms:+}ms relative to most voters"),
        };
        let facts = format_facts(&[
            ("Member", raft_status.member.to_string()),
            ("Farm", raft_status.farm.clone()),
            ("Role", raft_status.role.clone()),
            (
                "Leader",
                match raft_status.leader {
                    0 => "none".to_owned(),
                    leader => leader.to_string(),
                },
            ),
            ("Term", raft_status.term.to_string()),
            ("Voters", format_member_ids(&raft_status.voters)),
            ("Learners", format_member_ids(&raft_status.learners)),
            (
                "Change",
                match (raft_status.changing, raft_status.outgoing.is_empty()) {
                    (false, _) => "none".to_owned(),
                    (true, true) => "in progress".to_owned(),
                    (true, false) => {
                        format!(
                            "in progress (previous voters: {})",
                            format_member_ids(&raft_status.outgoing)
                        )
                    }
                },
            ),
            (
                "Log",
                format!("{} to {}", raft_status.first, raft_status.last),
            ),
            ("Committed", raft_status.commit.to_string()),
            ("Applied", raft_status.applied.to_string()),
            ("Snapshot", format_known_number(raft_status.snapshot)),
            ("Compared", format_known_number(raft_status.compared)),
            (
                "History",
                match raft_status.history_missing {
                    0 => String::new(),
                    missing => format!("{missing} records are still being fetched"),
                },
            ),
            ("Clock", clock),
        ]);
        format!("{facts}\n{}", peer_table(&raft_status.peers))
    })?;
    Ok(ProcessExit::Ok)
}

async fn add_learners(
    connect: &ConnectArgs,
    output: OutputArgs,
    addresses: &[String],
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request = v1::AddLearnersRequest {
        request_id: random::request_id(),
        addresses: addresses.to_vec(),
    };
    let response = client
        .call(|member| {
            let request = request.clone();
            async move { member.operator().add_learners(request).await }
        })
        .await?;
    let json: Vec<_> = response
        .members
        .iter()
        .zip(addresses)
        .map(|(id, address)| serde_json::json!({ "id": id, "address": address }))
        .collect();
    output.one(&format_member_ids(&response.members), &json, || {
        let lines = response.members.iter().zip(addresses);
        lines
            .map(|(id, address)| format!("member {id} at {address}\n"))
            .collect()
    })?;
    if output.is_text() {
        print_note(
            "Set `join` and this address in the member's configuration, start it, then run: oast \
             operator raft promote ID",
        );
    }
    Ok(ProcessExit::Ok)
}

async fn promote_member(
    connect: &ConnectArgs,
    output: OutputArgs,
    member: u64,
    replace: Option<u64>,
    disk_lost: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request = v1::PromoteMemberRequest {
        request_id: random::request_id(),
        member,
        replaces: replace.unwrap_or(0),
        disk_lost,
    };
    client
        .call(|peer| {
            let request = request.clone();
            async move { peer.operator().promote_member(request).await }
        })
        .await?;
    let json = serde_json::json!({ "member": member, "replaced": replace });
    output.one(&member.to_string(), &json, || match replace {
        None => format!("member {member} is now a voter\n"),
        Some(old) => format!("member {member} replaced member {old} as a voter\n"),
    })?;
    Ok(ProcessExit::Ok)
}

async fn remove_member(
    connect: &ConnectArgs,
    output: OutputArgs,
    member: u64,
    yes: bool,
    disk_lost: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    if !confirm_action(&format!("Remove member {member} permanently?"), yes)? {
        return Ok(DECLINED);
    }
    let request = v1::RemoveMemberRequest {
        request_id: random::request_id(),
        member,
        disk_lost,
    };
    client
        .call(|peer| {
            let request = request.clone();
            async move { peer.operator().remove_member(request).await }
        })
        .await?;
    let json = serde_json::json!({ "removed": member });
    output.one(&member.to_string(), &json, || {
        format!("member {member} was removed\n")
    })?;
    Ok(ProcessExit::Ok)
}

async fn transfer_leadership(
    connect: &ConnectArgs,
    output: OutputArgs,
    member: Option<u64>,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let request = v1::TransferLeadershipRequest {
        request_id: random::request_id(),
        member: member.unwrap_or(0),
    };
    let response = client
        .call(|peer| {
            let request = request.clone();
            async move { peer.operator().transfer_leadership(request).await }
        })
        .await?;
    let json = serde_json::json!({ "leader": response.leader });
    output.one(&response.leader.to_string(), &json, || {
        format!("member {} is the leader\n", response.leader)
    })?;
    Ok(ProcessExit::Ok)
}

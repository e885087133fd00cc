//! `/cluster`: the members, the leader, replication progress and the store.

mod data;

use maud::{Html, html};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::operator_server::Operator;
use tonic::{Code, Status};

use crate::api::ApiService;
use crate::web::page::PageContent;
use crate::web::teams::visitor::PageVisitor;
use crate::web::words;

/// A member that lags by this many entries is highlighted.
const BEHIND: u64 = 1000;

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
) -> Result<PageContent, Status> {
    let request = v1::GetRaftStatusRequest {};
    let own = api
        .operator
        .get_raft_status(visitor.api_request(request))
        .await?
        .into_inner();
    let request = v1::ListPeersRequest { from_leader: true };
    let peers = match api.operator.list_peers(visitor.api_request(request)).await {
        Ok(peers) => peers.into_inner().peers,
        Err(status) if status.code() == Code::Unavailable => own.peers.clone(),
        Err(status) => return Err(status),
    };
    let request = v1::GetVersionRequest {};
    let version = api.operator.get_version(visitor.api_request(request)).await;
    let version = version.map(tonic::Response::into_inner).unwrap_or_default();
    let store = api
        .operator
        .get_store_status(visitor.api_request(v1::GetStoreStatusRequest {}));
    let store = store.await?.into_inner();
    let content = html! { (member_table(&own, &peers, &version)) (shared_folders(&store)) };
    let page = PageContent::new("Cluster", "/cluster").with("members", content);
    if visitor.caller.may(AccessVerb::Manage, None).is_err() {
        return Ok(page);
    }
    Ok(page.with("data", data::load_section(api, visitor).await))
}

fn shared_folders(store: &v1::StoreStatus) -> Html {
    html! {
        h2 { "Shared store" }
        @for folder in store.folders.iter().filter(|folder| !folder.problem.is_empty()) {
            p.problem role="alert" { "✖ On member " (store.member) ", " (folder.problem) }
        }
        dl.facts {
            dt { "Location" }
            @match store.folders.iter().find(|folder| !folder.account.is_empty()) {
                Some(folder) => { dd { "The storage account " code { (folder.account) } } }
                None => { dd { "A shared folder" } }
            }
            @for member in &store.members { dt { "Member " (member.member) } dd { (member.state) } }
        }
    }
}

fn member_table(own: &v1::RaftStatus, peers: &[v1::Peer], version: &v1::FarmVersion) -> Html {
    let answer = peers
        .iter()
        .filter(|peer| peer.voter && peer.answers)
        .count();
    let voters = peers.iter().filter(|peer| peer.voter).count();
    html! {
        h1 { "Cluster" }
        @if own.leader == 0 {
            p.problem role="alert" { "✖ There is no leader: nothing can change until a majority of the members is available. "
                "Running work continues." }
        } @else {
            p.quiet { "Member " (own.leader) " is the leader in term " (own.term) ". Voters responding: "
                (answer) " of " (voters) ". A majority requires " (voters / 2 + 1) "." }
        }
        @if own.changing { p.note { "A membership change is in progress." } }
        table.rows {
            thead { tr {
                th { "State" } th { "Member" } th { "Address" } th.number { "Behind" } th.number { "Clock" }
                th.number { "Version" }
            } }
            tbody { @for peer in peers { (member_row(peer, version)) } }
        }
        h2 { "This member" }
        dl.facts {
            dt { "Member" } dd { (own.member) ", " (own.role) }
            dt { "Log" } dd { "entries " (own.first) " to " (own.last) ", applied up to " (own.applied) }
            dt { "Snapshot" } dd { @if own.snapshot == 0 { "none yet" } @else { "at entry " (own.snapshot) } }
            @if own.history_missing > 0 { dt { "History" } dd { (own.history_missing) " records are still being fetched" } }
            dt { "State" } dd { @if own.compared == 0 { "not verified yet" } @else { "verified up to entry " (own.compared) } }
            dt { "Cluster version" } dd {
                (version.version)
                @if version.held { ", held by an administrator" }
                @else if version.next > version.version { ", " (version.next) " as soon as every member supports it" }
            }
            dt { "Metrics" } dd { a href="/metrics" { "for Prometheus" } }
        }
    }
}

fn member_row(peer: &v1::Peer, version: &v1::FarmVersion) -> Html {
    let supported = version
        .members
        .iter()
        .find(|member| member.member == peer.id);
    let leads = peer.role == "leader";
    html! {
        tr {
            td {
                @if !peer.answers && !leads { span.state.bad { "✖ not responding" } }
                @else if peer.snapshot { span.state.busy { "● catching up" } }
                @else if leads { span.state.good { "★ leader" } }
                @else { span.state.good { "✔ " (words::phase_text(&peer.role)) } }
            }
            th scope="row" { "member " (peer.id) @if !peer.voter { " " span.tag { "does not vote" } } }
            td { code { (peer.address) } }
            td.number.bad[peer.lag > BEHIND] data-label="Behind" { (words::format_count(usize::try_from(peer.lag).unwrap_or(usize::MAX), "entry")) }
            td.number data-label="Clock" { @match peer.clock_ms { Some(ms) => { (ms) " ms" } None => { "–" } } }
            td.number data-label="Version" { @match supported { Some(found) if found.supported > 0 => { (found.supported) } _ => { "–" } } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_without_a_leader_says_what_that_means() {
        let text = member_table(&v1::RaftStatus::default(), &[], &v1::FarmVersion::default());
        assert!(text.into_string().contains("nothing can change"));
    }

    #[test]
    fn a_store_in_an_account_is_shown_with_its_url() {
        let folder = v1::StoreFolder {
            account: "https://acme.blob.invalid/store".into(),
            ..v1::StoreFolder::default()
        };
        let store = v1::StoreStatus {
            folders: vec![folder],
            ..v1::StoreStatus::default()
        };
        let text = shared_folders(&store).into_string();
        assert!(
            text.contains("account <code>https://acme.blob.invalid/store"),
            "{text}"
        );
    }

    #[test]
    fn an_unresponsive_member_is_marked() {
        let peer = v1::Peer {
            id: 3,
            role: "follower".into(),
            voter: true,
            ..v1::Peer::default()
        };
        let text = member_row(&peer, &v1::FarmVersion::default()).into_string();
        assert!(text.contains("✖ not responding"), "{text}");
    }
}

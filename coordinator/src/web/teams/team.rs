//! `/teams` and `/teams/NAME`: a team's members and, for its administrators, its tokens.

use maud::{Html, html};
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use oast_proto::v1::operator_server::Operator;
use oast_proto::v1::resources_server::Resources;
use tonic::Status;

use super::visitor::PageVisitor;
use crate::api::ApiService;
use crate::web::list::{ListQuery, TABLE_ROWS};
use crate::web::page::PageContent;
use crate::web::words;

pub(crate) async fn load_all(
    api: &ApiService,
    visitor: &PageVisitor,
    list: &ListQuery,
) -> Result<PageContent, Status> {
    let request = v1::ListResourcesRequest {
        kind: "Team".to_owned(),
    };
    let teams = api
        .resources
        .list_resources(visitor.api_request(request))
        .await?;
    let teams = teams.into_inner().resources;
    let page = list.select(&teams, TABLE_ROWS, |team| {
        format!("{} {}", team.name, team.former_team_names.join(" "))
    });
    let table = html! {
        div.title { h1 { "Teams" } (page.controls("Team")) }
        @if teams.is_empty() {
            p.quiet { "There are no teams. " code { "oast apply -f FILE" } " creates one." }
        } @else {
            table.rows {
                thead { tr { th { "Team" } th { "Former names" } th { "Revision" } } }
                tbody { @for team in &page.items { tr {
                    th scope="row" { a href={ "/teams/" (team.name) } { (team.name) } }
                    td data-label="Former names" { (team.former_team_names.join(", ")) }
                    td data-label="Revision" { (team.revision) }
                } } }
            }
            (page.footer())
        }
    };
    Ok(PageContent::new("Teams", "/teams").with("teams", table))
}

pub(crate) async fn load_page(
    api: &ApiService,
    visitor: &PageVisitor,
    team: &str,
) -> Result<PageContent, Status> {
    let mut team = team.to_owned();
    api.follow_rename(&visitor.caller, &mut team);
    let team = team.as_str();
    let request = v1::ListTeamMembersRequest {
        team: team.to_owned(),
    };
    let response = api
        .resources
        .list_team_members(visitor.api_request(request))
        .await?;
    let page = PageContent::new(format!("Team {team}"), "/teams");
    let page = page.with(
        "members",
        members_section(team, &response.into_inner().members),
    );
    if !visitor.may(AccessVerb::Manage, team) {
        return Ok(page);
    }
    let response = api
        .operator
        .list_tokens(visitor.api_request(v1::ListTokensRequest {}));
    let mut own = response.await?.into_inner().tokens;
    own.retain(|token| token.team == team);
    Ok(page.with("tokens", tokens_section(&own)))
}

fn members_section(team: &str, members: &[v1::TeamMember]) -> Html {
    html! {
        h1 { "Team " (team) }
        h2 { "Members" }
        @if !members.is_empty() {
            table.rows {
                thead { tr { th { "Name" } th { "Kind" } th { "Role" } } }
                tbody { @for member in members { tr {
                    th scope="row" { (member.user) (member.group) }
                    td { @if member.group.is_empty() { "user" } @else { "group" } }
                    td { (member.role) }
                } } }
            }
        }
        p.quiet { "A team administrator can add one with "
            code { "oast team add-member " (team) " USER --role ROLE" } "." }
    }
}

fn tokens_section(tokens: &[v1::AccessToken]) -> Html {
    html! {
        h2 { "Tokens" }
        @if tokens.is_empty() {
            p.quiet { "No token is restricted to this team." }
        } @else {
            table.rows {
                thead { tr {
                    th { "Token" } th { "User" } th { "Role" } th { "Created by" } th { "Created" }
                    th { "Last used" }
                } }
                tbody { @for token in tokens { tr {
                    th scope="row" { (token.name) }
                    td data-label="User" { (token.user) }
                    td data-label="Role" { (token.current_role) }
                    td data-label="Created by" { (token.created_by) }
                    td data-label="Created" { (words::past_time(token.created_at_ms)) }
                    td data-label="Last used" { @if token.last_used_at_ms > 0 { (words::past_time(token.last_used_at_ms)) } }
                } } }
            }
        }
    }
}

//! The team that a caller acts for, which decides what its bare names mean.

use axum::http::HeaderMap;
use oast_ledger::state::Ledger;
use oast_model::feature::Feature;
use oast_model::names::TeamName;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::status;

/// Request header: a bare name means this team's object and no other.
const TEAM: &str = "oast-team";
/// Request header: a bare name means this team's object, if it has one.
const DEFAULT_TEAM: &str = "oast-default-team";

/// The team that a request's headers name.
#[derive(Clone, Debug, Default)]
pub(super) enum TeamHeader {
    #[default]
    Absent,
    Only(TeamName),
    Preferred(TeamName),
}

impl TeamHeader {
    pub(super) fn read(headers: &HeaderMap) -> Result<TeamHeader, Status> {
        let team = |header: &'static str| {
            let parse = |value| std::str::from_utf8(value).ok()?.parse().ok();
            let invalid = || status::invalid_field(header, "the value must be a team name");
            let value = headers.get(header);
            value.map(|value| parse(value.as_bytes()).ok_or_else(invalid))
        };
        Ok(match (team(TEAM), team(DEFAULT_TEAM)) {
            (Some(team), _) => TeamHeader::Only(team?),
            (None, Some(team)) => TeamHeader::Preferred(team?),
            (None, None) => TeamHeader::Absent,
        })
    }

    /// Adds the header to a request that is forwarded to the leader.
    pub(super) fn forward(&self, metadata: &mut MetadataMap) {
        let (header, team) = match self {
            TeamHeader::Absent => return,
            TeamHeader::Only(team) => (TEAM, team),
            TeamHeader::Preferred(team) => (DEFAULT_TEAM, team),
        };
        let value = team.as_str().parse().expect("a name is a header value");
        metadata.insert(header, value);
    }

    /// Turns a bare name into `TEAM/NAME` if it means the team's object. `exists` tells whether the
    /// caller can see an object of that qualified name.
    pub(super) fn qualify(
        &self,
        view: &Ledger,
        name: &str,
        exists: impl Fn(&str) -> bool,
    ) -> String {
        let qualified = match self {
            _ if name.contains('/') || !view.has(Feature::TeamNames) => None,
            TeamHeader::Absent => None,
            TeamHeader::Only(team) => Some(format!("{team}/{name}")),
            TeamHeader::Preferred(team) => {
                Some(format!("{team}/{name}")).filter(|name| exists(name))
            }
        };
        qualified.unwrap_or_else(|| name.to_owned())
    }
}

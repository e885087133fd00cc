//! A member's configuration of trusted identity providers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use oast_daemon::config::{ConfigProblems, TimeSpan};
use oast_model::names::TeamName;
use oast_model::principal::TeamRole;
use serde::Deserialize;

/// Maximum number of providers and CI job kinds in one configuration.
const WORKLOADS_MAX: usize = 1_000;

/// User sign-in through an OpenID Connect provider, such as Entra ID, Keycloak or Okta.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcConfig {
    /// Issuer URL in the provider's tokens, such as
    /// `https://login.microsoftonline.com/TENANT/v2.0`.
    pub issuer: String,
    /// The farm's OAuth client id.
    pub client_id: String,
    /// File with the OAuth client secret, if the provider issued one.
    #[serde(default)]
    pub client_secret_file: Option<PathBuf>,
    /// Scopes to request. Default: `openid`, `profile`, `email`.
    #[serde(default = "default_scopes")]
    pub scopes: Vec<String>,
    /// Claim that holds the user name. Default: the first present of `email`, `preferred_username`
    /// and `sub`. If `email` is unverified, no address is used.
    #[serde(default)]
    pub user_claim: Option<String>,
    /// Claims that hold the user's groups; all are combined. Default: `groups` and `roles` (Entra
    /// app roles).
    #[serde(default = "group_claims")]
    pub group_claims: Vec<String>,
    /// Administrators of the whole farm, each as `user:NAME` or `group:NAME`. Without a prefix, an
    /// entry with `@` is a user and any other is a group; on a farm that ran 0.1.1, the first sign-in
    /// that matches it decides.
    #[serde(default)]
    pub admins: Vec<String>,
    /// Users and groups with the operator role for every team, written as in `admins`.
    #[serde(default)]
    pub operators: Vec<String>,
    /// Users and groups with read access to everything, written as in `admins`.
    #[serde(default)]
    pub viewers: Vec<String>,
    /// Session lifetime. Default 12h; 1m to 30d.
    #[serde(default = "people_life")]
    pub life: TimeSpan,
}

/// CI jobs that authenticate with a workload identity instead of a stored token.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkloadConfig {
    /// Issuer URL in the CI system's tokens, such as `https://token.actions.githubusercontent.com`.
    pub issuer: String,
    /// Required token audience. Default: `oast`.
    #[serde(default = "default_audience")]
    pub audience: String,
    /// Required claims, each with a value or pattern: `ref = "refs/heads/release/*"`. At least one
    /// is needed, because a public CI system issues tokens to anyone. Prefer ids to reusable names.
    pub claims: BTreeMap<String, String>,
    /// The team that the jobs act for.
    #[serde(default)]
    pub team: Option<TeamName>,
    /// The team's id. Needed only if it has the name of a deleted team; the job's error names it.
    #[serde(default)]
    pub team_id: Option<u64>,
    /// Role granted to the jobs. Default: `operator`.
    #[serde(default = "default_role")]
    pub role: TeamRole,
    /// Lifetime of a job's access token. Default 1h; 1m to 30d.
    #[serde(default = "workload_life")]
    pub life: TimeSpan,
}

fn default_scopes() -> Vec<String> {
    ["openid", "profile", "email"].map(str::to_owned).to_vec()
}

fn group_claims() -> Vec<String> {
    ["groups", "roles"].map(str::to_owned).to_vec()
}

fn default_audience() -> String {
    "oast".to_owned()
}

const fn default_role() -> TeamRole {
    TeamRole::Operator
}

const fn people_life() -> TimeSpan {
    TimeSpan::from_secs(12 * 3600)
}

const fn workload_life() -> TimeSpan {
    TimeSpan::from_secs(3600)
}

/// Whether the issuer cannot be impersonated: it uses `https` or is on this host.
fn is_trusted(issuer: &str) -> bool {
    let here = ["http://127.0.0.1:", "http://localhost:", "http://[::1]:"];
    issuer.starts_with("https://") || here.iter().any(|here| issuer.starts_with(here))
}

fn validate_lifetime(field: &str, life: TimeSpan, problems: &mut ConfigProblems) {
    let good = (60..=30 * 24 * 3600).contains(&life.duration().as_secs());
    problems.require(good, field, "must be between 1m and 30d");
}

/// Checks the constraints that the types cannot express.
pub fn validate_identity_config(
    people: Option<&OidcConfig>,
    workloads: &[WorkloadConfig],
    problems: &mut ConfigProblems,
) {
    let issuer = "must begin with https:// and match the issuer in the tokens";
    if let Some(people) = people {
        problems.require(is_trusted(&people.issuer), "sign_in.issuer", issuer);
        let id = !people.client_id.is_empty();
        problems.require(id, "sign_in.client_id", "must not be empty");
        let openid = people.scopes.iter().any(|scope| scope == "openid");
        problems.require(openid, "sign_in.scopes", "must contain `openid`");
        validate_lifetime("sign_in.life", people.life, problems);
    }
    let few = workloads.len() <= WORKLOADS_MAX;
    problems.require(
        few,
        "workloads",
        format!("must have at most {WORKLOADS_MAX} entries"),
    );
    for (place, workload) in workloads.iter().enumerate() {
        let field = |name: &str| format!("workloads[{place}].{name}");
        let trusted = is_trusted(&workload.issuer);
        problems.require(trusted, &field("issuer"), issuer);
        problems.require(
            !workload.claims.is_empty(),
            &field("claims"),
            "must specify at least one claim, such as `repository_id`: a public CI system issues \
             tokens to anyone",
        );
        let somewhere = workload.team.is_some() || workload.role != TeamRole::Admin;
        problems.require(
            somewhere,
            &field("team"),
            "is required for the admin role: a job cannot administer the whole farm",
        );
        validate_lifetime(&field("life"), workload.life, problems);
    }
}

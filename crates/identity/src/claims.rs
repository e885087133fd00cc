//! The claims of an ID token.

use jsonwebtoken::dangerous::insecure_decode;
use oast_ledger::state::GROUPS_MAX;
use oast_oidc::claims::{claim_strings, has_claim};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::IdentityError;

/// Maximum length of a user or job name.
const NAME_MAX: usize = 200;
/// Claims that identify the jobs of common CI systems in messages.
const TELLING: [&str; 6] = [
    "sub",
    "repository",
    "ref",
    "environment",
    "project_path",
    "ref_protected",
];

/// Claims of a token whose signature was verified.
#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
pub(crate) struct VerifiedClaims(Map<String, Value>);

/// The token's unverified issuer. Use it only to select the verification keys.
pub(crate) fn unverified_issuer(token: &str) -> Result<String, IdentityError> {
    let refused = |why: &str| IdentityError::Refused(why.to_owned());
    let decoded = insecure_decode::<VerifiedClaims>(token);
    let VerifiedClaims(claims) = decoded
        .map_err(|_| refused("this is not an ID token: expected three parts separated by dots"))?
        .claims;
    let issuer = claims.get("iss").and_then(Value::as_str);
    issuer
        .map(str::to_owned)
        .ok_or_else(|| refused("this token has no issuer (claim `iss`)"))
}

impl VerifiedClaims {
    fn text(&self, name: &str) -> Option<&str> {
        let text = self.0.get(name)?.as_str()?.trim();
        (!text.is_empty()).then_some(text)
    }

    /// Merges in further claims about the same subject. The signed token's claims take precedence.
    pub(crate) fn merge(mut self, more: VerifiedClaims) -> VerifiedClaims {
        if self.0.get("sub") == more.0.get("sub") {
            for (name, value) in more.0 {
                self.0.entry(name).or_insert(value);
            }
        }
        self
    }

    /// The claim that users are named by, if it is absent.
    pub(crate) fn missing_name<'c>(&self, claim: Option<&'c str>) -> Option<&'c str> {
        Some(claim.unwrap_or("email")).filter(|claim| self.text(claim).is_none())
    }

    /// Whether every claim that decides a user's name and groups is present.
    pub(crate) fn is_complete(&self, user_claim: Option<&str>, group_claims: &[String]) -> bool {
        let is_address = user_claim.is_none_or(|claim| claim == "email");
        self.missing_name(user_claim).is_none()
            && (!is_address || self.0.contains_key("email_verified"))
            && group_claims.iter().all(|claim| self.0.contains_key(claim))
    }

    /// Whether a claim equals a value that we sent.
    pub(crate) fn claim_equals(&self, name: &str, value: &str) -> bool {
        self.text(name) == Some(value)
    }

    /// Whether the provider says that it has not verified the address. Some send the flag as text,
    /// and some, such as Entra ID, never send it.
    fn is_unverified(&self) -> bool {
        match self.0.get("email_verified") {
            None | Some(Value::Null | Value::Bool(true)) => false,
            Some(Value::String(text)) => !text.eq_ignore_ascii_case("true"),
            Some(_) => true,
        }
    }

    /// Explains why the address is not the user's name, if it would be had it been verified.
    pub(crate) fn unverified_address(&self, claim: Option<&str>) -> Option<String> {
        let is_used = claim.is_none_or(|claim| claim == "email");
        let address = self
            .text("email")
            .filter(|_| is_used && self.is_unverified())?;
        Some(format!(
            "the provider has not verified the address `{}`, so it does not grant a role",
            address.escape_debug()
        ))
    }

    /// The user's name, from the configured claim or the default ones.
    pub(crate) fn name(&self, claim: Option<&str>) -> Result<String, IdentityError> {
        let (login, subject) = (self.text("preferred_username"), self.text("sub"));
        let name = match claim {
            // Where users choose an address freely, they can choose a login that looks like one.
            None if self.is_unverified() => login.filter(|login| !login.contains('@')).or(subject),
            None => self.text("email").or(login).or(subject),
            Some("email") if self.is_unverified() => subject,
            Some(claim) => self.text(claim),
        };
        let claim = claim.unwrap_or("email");
        let missing =
            || IdentityError::Refused(format!("the provider's token has no `{claim}` claim"));
        validate_name(name.ok_or_else(missing)?)
    }

    /// The provider's ID for the subject.
    pub(crate) fn subject(&self) -> Result<String, IdentityError> {
        let missing = || IdentityError::Refused("the token has no `sub` claim".to_owned());
        validate_name(self.text("sub").ok_or_else(missing)?)
    }

    /// The groups in these claims, and an explanation if the provider sends none.
    pub(crate) fn groups(&self, claims: &[String]) -> (Vec<String>, Option<String>) {
        let group_claims = claims.iter().filter_map(|claim| self.0.get(claim));
        let mut groups: Vec<String> = group_claims.flat_map(claim_strings).collect();
        groups.sort_unstable();
        groups.dedup();
        groups.truncate(GROUPS_MAX);
        let is_absent = groups.is_empty() && self.group_overage(claims).is_none();
        let claims = claims.join("` or `");
        let why = is_absent.then(|| format!("the provider's token has no `{claims}` claim"));
        (groups, why)
    }

    /// Explains that the provider left out one of these claims because of its size.
    pub(crate) fn group_overage(&self, claims: &[String]) -> Option<String> {
        let is_left_out = |claim: &&String| {
            let names = self.0.get("_claim_names");
            let is_elsewhere = names.is_some_and(|names| names.get(claim.as_str()).is_some());
            let is_flagged = *claim == "groups" && self.0.contains_key("hasgroups");
            (is_elsewhere || is_flagged) && !self.0.contains_key(claim.as_str())
        };
        let claim = claims.iter().find(is_left_out)?;
        Some(format!(
            "the provider omitted the claim `{claim}` because it has too many values (Entra ID: \
             more than 200): use app roles, or limit the token to groups that are assigned to the \
             application"
        ))
    }

    /// Whether any value of a claim matches a pattern.
    pub(crate) fn has(&self, name: &str, pattern: &str) -> bool {
        has_claim(&self.0, name, pattern)
    }

    /// The rejection message for a job, quoting its identifying claims. It does not reveal what
    /// other jobs may do.
    pub(crate) fn rejection_message(&self) -> String {
        let claim_texts = TELLING.iter().filter_map(|name| {
            let value = claim_strings(self.0.get(*name)?);
            Some(format!("{name} = `{}`", value.join(", ")))
        });
        let claim_texts: Vec<String> = claim_texts.collect();
        format!(
            "no rule under `[[workloads]]` matches this job: {}",
            claim_texts.join(", ")
        )
    }
}

/// Checks that a name is suitable for lists and logs.
fn validate_name(name: &str) -> Result<String, IdentityError> {
    if name.len() > NAME_MAX || name.chars().any(char::is_control) {
        let why = format!("your user name at the provider is longer than {NAME_MAX} characters");
        return Err(IdentityError::Refused(why));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claims(value: Value) -> VerifiedClaims {
        serde_json::from_value(value).expect("an object")
    }

    #[test]
    fn a_person_is_known_by_a_verified_address_or_by_the_configured_claim() {
        let ann = claims(json!({
            "sub": "17", "email": "ann@example.com", "preferred_username": "ann", "upn": "a@corp"
        }));
        let name = |of: &VerifiedClaims, claim| of.name(claim).map_err(|err| err.to_string());
        assert_eq!(name(&ann, None), Ok("ann@example.com".into()));
        assert_eq!(name(&ann, Some("upn")), Ok("a@corp".into()));
        let missing = name(&ann, Some("oid")).expect_err("it is not there");
        assert!(missing.contains("no `oid` claim"), "{missing}");
        let claimed =
            claims(json!({ "sub": "9", "email": "ann@example.com", "email_verified": false }));
        assert_eq!(name(&claimed, None), Ok("9".into()), "anybody can say so");
    }

    #[test]
    fn an_unverified_address_is_never_the_name() {
        for flag in [
            json!(false),
            json!("false"),
            json!("False"),
            json!(0),
            json!(""),
        ] {
            let token = |login: &str| {
                claims(json!({
                    "sub": "9", "email": "ann@example.com", "email_verified": flag,
                    "preferred_username": login
                }))
            };
            let name = |login: &str, claim: Option<&str>| token(login).name(claim).expect("a name");
            assert_eq!(name("bob@example.com", None), "9", "{flag}");
            assert_eq!(name("eve", Some("email")), "9", "{flag}");
            assert_eq!(name("eve", None), "eve", "{flag}");
            assert!(token("eve").unverified_address(None).is_some());
        }
        let text = claims(json!({ "sub": "9", "email": "a@b.example", "email_verified": "true" }));
        assert_eq!(text.name(None).expect("a name"), "a@b.example");
    }

    /// Entra ID sends groups as ids, app roles by name, and of more than 200 groups only where the
    /// list is.
    #[test]
    fn groups_come_from_all_claims_and_a_missing_list_is_named() {
        let both = ["groups".to_owned(), "roles".to_owned()];
        let few = claims(json!({ "groups": ["0f1-22", "0f1-23"], "roles": ["Oast.Admin"] }));
        assert_eq!(few.groups(&both).0, ["0f1-22", "0f1-23", "Oast.Admin"]);
        let many = claims(json!({
            "_claim_names": { "groups": "src1" },
            "_claim_sources": { "src1": { "endpoint": "https://graph.example/getMemberObjects" } }
        }));
        assert_eq!(many.groups(&both), (Vec::new(), None));
        let with_role = claims(json!({ "_claim_names": { "groups": "src1" }, "roles": ["Read"] }));
        let flagged = claims(json!({ "hasgroups": true, "roles": ["Read"] }));
        for overfull in [many, with_role, flagged] {
            let why = overfull.group_overage(&both).expect("a reason");
            assert!(
                why.contains("`groups`") && why.contains("app roles"),
                "{why}"
            );
        }
        assert_eq!(few.group_overage(&both), None);
        let none = claims(json!({ "sub": "1" })).groups(&both).1;
        let none = none.expect("a reason");
        assert!(none.contains("`groups` or `roles`"), "{none}");
    }

    #[test]
    fn jobs_are_told_apart_by_their_claims() {
        let job = claims(json!({
            "sub": "repo:acme/web:ref:refs/heads/release/7", "repository": "acme/web",
            "ref": "refs/heads/release/7", "ref_protected": "true", "run_attempt": 1
        }));
        assert!(job.has("repository", "acme/web") && job.has("run_attempt", "1"));
        assert!(job.has("ref", "refs/heads/release/*"));
        assert!(!job.has("ref", "refs/heads/*"), "one star is one part");
        assert!(!job.has("repository", "acme/we") && !job.has("environment", "*"));
        let why = job.rejection_message();
        assert!(why.contains("repository = `acme/web`"), "{why}");
    }
}

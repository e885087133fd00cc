//! Authenticates users and CI jobs with OpenID Connect.
//!
//! ```text
//! user:    device code or browser -> ID token -.
//! CI job:  the CI system's token --------------+-> verified here -> AdmittedIdentity -> farm token
//! ```
//!
//! This crate handles provider discovery and keys, the sign-in flows, and token claims. It does not
//! issue the farm's own tokens or decide permissions, which come from teams (`oast_ledger::state`).
//! Every call blocks, so the caller provides the threads.
//!
//! Start reading at [`SignIn`].

mod claims;
pub mod config;
mod flow;
mod job_names;
mod provider;
mod roles;
mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oast_daemon::secret::Secret;
use oast_ledger::state::{Ledger, ListedKinds, ProviderAccount, UserIdentity};
use oast_model::feature::Feature;
use oast_model::names::TeamName;
use oast_model::principal::{TeamRole, same_user};

use claims::VerifiedClaims;
use config::{OidcConfig, WorkloadConfig};
pub use flow::{DeviceCode, RedirectFlow};
pub use oast_oidc::IdentityError;
use provider::OidcProvider;

/// The audience of Azure Pipelines' tokens, which a job cannot choose.
const AZURE_AUDIENCE: &str = "api://AzureADTokenExchange";
/// The same audience as an application id, which is how Entra ID writes it.
const AZURE_AUDIENCE_ID: &str = "fb60f99c-7a34-4190-8149-302f77469936";

/// A successful authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmittedIdentity {
    /// The authenticated identity.
    pub person: UserIdentity,
    /// The highest role that the token grants.
    pub role: TeamRole,
    /// The team that the token is restricted to.
    pub team: Option<TeamName>,
    /// That team's id in the configuration.
    pub team_id: Option<u64>,
    /// The token's lifetime.
    pub life: Duration,
    /// Reasons why the user may lack a role that they expect.
    pub warnings: Vec<String>,
    /// Why the provider returned no groups, if groups were expected.
    pub groupless: Option<String>,
}

/// The user sign-in configuration, the farm's client secret and the provider.
type OurPart<'s> = (&'s OidcConfig, Option<&'s Secret<String>>, &'s OidcProvider);

/// The credentials that this member accepts besides the farm's own tokens.
#[derive(Debug, Default)]
pub struct SignIn {
    people: Option<(OidcConfig, Option<Secret<String>>)>,
    workloads: Vec<WorkloadConfig>,
    /// The providers by issuer.
    providers: BTreeMap<String, Arc<OidcProvider>>,
}

impl SignIn {
    /// Builds it from the configuration, without contacting any provider.
    pub fn new(
        people: Option<OidcConfig>,
        secret: Option<Secret<String>>,
        workloads: Vec<WorkloadConfig>,
    ) -> SignIn {
        let issuers = people.iter().map(|people| &people.issuer);
        let issuers = issuers.chain(workloads.iter().map(|workload| &workload.issuer));
        let providers = issuers
            .map(|issuer| (issuer.clone(), Arc::new(OidcProvider::new(issuer))))
            .collect();
        SignIn {
            people: people.map(|people| (people, secret)),
            workloads,
            providers,
        }
    }

    /// The provider that people sign in with, if there is one.
    pub fn issuer(&self) -> Option<&str> {
        self.people
            .as_ref()
            .map(|(people, _)| people.issuer.as_str())
    }

    /// Authenticates an ID token, either a user's from the provider or a job's from its CI system.
    /// `now` is monotonic.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn exchange(&self, token: &str, now: Duration) -> Result<AdmittedIdentity, IdentityError> {
        let issuer = claims::unverified_issuer(token)?;
        let Some(provider) = self.providers.get(&issuer) else {
            return Err(IdentityError::Refused(format!(
                "this farm does not accept tokens from {issuer}: a CI job needs a rule under `[[workloads]]` with that `issuer`"
            )));
        };
        let mut azure = [AZURE_AUDIENCE, AZURE_AUDIENCE_ID].into_iter();
        let azure = azure.find(|audience| oast_oidc::claims::names_audience(token, audience));
        if let Some(audience) = azure {
            return self.admit_azure_job(&issuer, &provider.verify(token, audience, now)?);
        }
        if let Some((people, _)) = self.people.as_ref().filter(|(of, _)| of.issuer == issuer) {
            let claims = provider.verify(token, &people.client_id, now);
            match claims {
                Ok(claims) => return people.admit(&claims),
                Err(err) if self.workloads.iter().all(|of| of.issuer != issuer) => return Err(err),
                // It may be a job's token, depending on its audience.
                Err(_) => {}
            }
        }
        let mut refusal = None;
        for workload in self.workloads.iter().filter(|of| of.issuer == issuer) {
            match provider.verify(token, &workload.audience, now) {
                Ok(claims) if workload.matches_claims(&claims) => return workload.admit(&claims),
                Ok(claims) => refusal = Some(IdentityError::Refused(claims.rejection_message())),
                Err(err) => refusal = refusal.or(Some(err)),
            }
        }
        Err(refusal.unwrap_or(IdentityError::NotConfigured(
            "this farm has no CI system configured",
        )))
    }

    /// Admits a job of Azure Pipelines. Its issuer can be the users' provider too.
    fn admit_azure_job(
        &self,
        issuer: &str,
        claims: &VerifiedClaims,
    ) -> Result<AdmittedIdentity, IdentityError> {
        let is_azure = |audience: &str| [AZURE_AUDIENCE, AZURE_AUDIENCE_ID].contains(&audience);
        let rule = self.workloads.iter().find(|rule| {
            rule.issuer == issuer && is_azure(&rule.audience) && rule.matches_claims(claims)
        });
        match rule {
            Some(rule) => rule.admit(claims),
            None => Err(IdentityError::Refused(format!(
                "{}; the rule needs `issuer = \"{issuer}\"` and `audience = \"{AZURE_AUDIENCE}\"`",
                claims.rejection_message()
            ))),
        }
    }

    /// Completes an admission with what the farm knows: an account keeps the name that it is bound
    /// to, and the farm-wide role follows that name.
    ///
    /// # Errors
    /// [`IdentityError::Refused`] if the name belongs to another account or to a job, or if a job's
    /// team may be the successor of the configured one.
    pub fn recognize(
        &self,
        ledger: &Ledger,
        admission: &mut AdmittedIdentity,
    ) -> Result<(), IdentityError> {
        let AdmittedIdentity {
            person,
            team,
            team_id,
            warnings,
            ..
        } = admission;
        let (Some(account), Some((config, _))) = (&person.account, &self.people) else {
            if let Some(team) = team {
                ledger.follow_rename(team);
                let checked = ledger.check_team_id(team, *team_id, "workloads");
                checked.map_err(IdentityError::Refused)?;
            }
            person.name = job_names::name_for(ledger, &person.name);
            return Ok(());
        };
        if ledger.name_of(account).is_none() {
            job_names::check_user(ledger, &self.workloads, &person.name)?;
        }
        if let Some(bound) = ledger.name_of(account) {
            let reported = std::mem::replace(&mut person.name, bound.to_owned());
            if !same_user(&reported, bound) {
                warnings.push(format!(
                    "this account is now named `{reported}` at the provider, but it remains `{bound}` until a farm administrator runs `oast operator user release {bound}`"
                ));
            }
        }
        if !ledger.has(Feature::UserBindings) {
            person.account = None;
        }
        let checked = ledger.check_binding(person);
        checked.map_err(|rejection| IdentityError::Refused(rejection.to_string()))?;
        let settles = config.settled_by(ledger, person);
        let mut kinds = ledger.farm().listed.clone().unwrap_or_default();
        kinds.extend(settles.clone());
        if person.account.is_some() {
            person.settles = settles;
        }
        person.farm = config.farm_role(person, &kinds, ledger.role_before_upgrade(&person.name));
        warnings.extend(config.ambiguous_entry(person, &kinds));
        Ok(())
    }

    fn user_provider(&self) -> Result<OurPart<'_>, IdentityError> {
        let missing =
            "this farm has no sign-in provider: use an access token (`oast operator token create`)";
        let people = self.people.as_ref();
        let (people, secret) = people.ok_or(IdentityError::NotConfigured(missing))?;
        let provider = self.providers.get(&people.issuer);
        let provider = provider.ok_or(IdentityError::NotConfigured(missing))?;
        Ok((people, secret.as_ref(), provider))
    }
}

impl OidcConfig {
    fn admit(&self, claims: &VerifiedClaims) -> Result<AdmittedIdentity, IdentityError> {
        let claim = self.user_claim.as_deref();
        let (groups, groupless) = claims.groups(&self.group_claims);
        let mut person = UserIdentity {
            groups,
            account: Some(ProviderAccount {
                issuer: self.issuer.clone(),
                subject: claims.subject()?,
            }),
            ..UserIdentity::new(claims.name(claim)?)
        };
        person.farm = self.farm_role(&person, &ListedKinds::new(), None);
        let warnings = [
            claims.unverified_address(claim),
            claims.group_overage(&self.group_claims),
        ];
        Ok(AdmittedIdentity {
            person,
            role: TeamRole::Admin,
            team: None,
            team_id: None,
            life: self.life.duration(),
            warnings: warnings.into_iter().flatten().collect(),
            groupless,
        })
    }
}

impl WorkloadConfig {
    fn matches_claims(&self, claims: &VerifiedClaims) -> bool {
        let mut required_claims = self.claims.iter();
        required_claims.all(|(name, pattern)| claims.has(name, pattern))
    }

    fn admit(&self, claims: &VerifiedClaims) -> Result<AdmittedIdentity, IdentityError> {
        Ok(AdmittedIdentity {
            // The job's role comes from this configuration instead of a team. The token narrows its
            // scope accordingly.
            person: UserIdentity {
                farm: Some(self.role),
                ..UserIdentity::new(claims.subject()?)
            },
            role: self.role,
            team: self.team.clone(),
            team_id: self.team_id,
            life: self.life.duration(),
            warnings: Vec::new(),
            groupless: None,
        })
    }
}

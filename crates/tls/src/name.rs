//! A certificate's farm identity: the URI name `oast://FARM/member/NAME`.
//!
//! Host names change with the machine, so authorization uses this name instead. Parsing is strict:
//! each identity has one spelling.

use std::fmt;
use std::str::FromStr;

use oast_types::names::{self, NameError};

/// The prefix of every identity.
const SCHEME: &str = "oast://";

/// The role of a certificate's holder in the farm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CertificateRole {
    /// A coordinator of the group: speaks the peer protocol and serves users and workers.
    Member,
    /// Does leased work: speaks the worker protocol and nothing else.
    Worker,
    /// Signs certificates for its member and for workers. Never authenticates a connection.
    Issuer,
    /// The farm's root of trust. Never authenticates a connection.
    Authority,
}

impl CertificateRole {
    /// The form used in identities and messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            CertificateRole::Member => "member",
            CertificateRole::Worker => "worker",
            CertificateRole::Issuer => "issuer",
            CertificateRole::Authority => "authority",
        }
    }

    /// Whether a certificate of this role may authenticate a connection.
    #[must_use]
    pub const fn can_authenticate(self) -> bool {
        matches!(self, CertificateRole::Member | CertificateRole::Worker)
    }
}

impl fmt::Display for CertificateRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// One identity in one farm.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertificateName {
    farm: String,
    role: CertificateRole,
    name: String,
}

/// An invalid identity string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadName {
    /// The string does not have the form of an identity.
    #[error("`{0}` is not a valid identity; expected a URI such as oast://acme/member/m1")]
    Form(String),
    /// One of its parts is not a valid name.
    #[error("`{part}` cannot be used as {what}")]
    Part {
        /// Which part.
        what: &'static str,
        /// As written.
        part: String,
        #[source]
        err: NameError,
    },
}

impl CertificateName {
    /// Validates the parts and builds an identity.
    ///
    /// # Errors
    /// [`BadName::Part`] if the farm's or the holder's name is invalid.
    pub fn new(farm: &str, role: CertificateRole, name: &str) -> Result<CertificateName, BadName> {
        let part = |what, part: &str| match names::check(part) {
            Ok(()) => Ok(part.to_owned()),
            Err(err) => Err(BadName::Part {
                what,
                part: part.to_owned(),
                err,
            }),
        };
        Ok(CertificateName {
            farm: part("the farm's name", farm)?,
            role,
            name: part("a certificate's name", name)?,
        })
    }

    /// The farm's name.
    #[must_use]
    pub fn farm(&self) -> &str {
        &self.farm
    }

    /// The holder's role.
    #[must_use]
    pub fn role(&self) -> CertificateRole {
        self.role
    }

    /// The holder's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// "worker `w1`", for messages inside one farm.
    #[must_use]
    pub fn short(&self) -> String {
        format!("{} `{}`", self.role, self.name)
    }
}

impl fmt::Display for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.farm, self.role, self.name)
    }
}

impl FromStr for CertificateName {
    type Err = BadName;

    fn from_str(text: &str) -> Result<CertificateName, BadName> {
        let form = || BadName::Form(text.chars().take(names::NAME_MAX * 4).collect());
        let parts = text.strip_prefix(SCHEME).ok_or_else(form)?;
        let mut parts = parts.split('/');
        let (Some(farm), Some(role), Some(name), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(form());
        };
        let role = match role {
            "member" => CertificateRole::Member,
            "worker" => CertificateRole::Worker,
            "issuer" => CertificateRole::Issuer,
            "authority" => CertificateRole::Authority,
            _ => return Err(form()),
        };
        CertificateName::new(farm, role, name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_written_and_read_in_one_spelling() {
        let name = CertificateName::new("acme", CertificateRole::Member, "m1").expect("good names");
        assert_eq!(name.to_string(), "oast://acme/member/m1");
        assert_eq!("oast://acme/member/m1".parse(), Ok(name));
        for text in [
            "",
            "oast://acme/member",
            "oast://acme/member/m1/",
            "oast://acme/member/m1/x",
            "oast://acme/Member/m1",
            "oast://acme/leader/m1",
            "oast://ACME/member/m1",
            "oast:///member/m1",
            "oast://acme/member/",
            "OAST://acme/member/m1",
            "spiffe://acme/member/m1",
            "oast://acme/member/m1?x",
        ] {
            assert!(text.parse::<CertificateName>().is_err(), "{text}");
        }
    }
}

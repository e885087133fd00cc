//! Tickets: the leader's signed permission for one worker to use the daemons of one fleet.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::identity::InstanceIdentity;
use crate::keys::{GuestKeyPair, GuestPublicKey};

/// Precedes the signed text, so that a signature made for another purpose is not a ticket.
const CONTEXT: &[u8] = b"oast guest ticket 1\0";

/// What a ticket permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GuestRight {
    /// Read the status.
    Status,
    /// Read logs.
    Logs,
    /// Install a release and change the mode.
    Release,
    /// Run a hook or a job.
    Run,
    /// Run an interactive command.
    Exec,
    /// A right that a later version added. It permits nothing.
    #[serde(other)]
    Unknown,
}

/// The contents of a ticket. It is no secret: only the holder of the private key can use it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestTicket {
    /// As in [`InstanceIdentity::fleet`].
    pub fleet: String,
    pub rights: Vec<GuestRight>,
    /// The key with which the worker authenticates in TLS.
    pub holder: GuestPublicKey,
    /// Seconds since 1970. It is checked when a connection opens; open streams continue.
    pub expires: u64,
}

/// Why a daemon refuses a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuestTicketError {
    Malformed,
    OtherAuthority,
    OtherFleet,
    OtherHolder,
    Expired { seconds_ago: u64 },
}

impl fmt::Display for GuestTicketError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed => f.write_str("the ticket is malformed"),
            Self::OtherAuthority => f.write_str("the instance belongs to another farm"),
            Self::OtherFleet => f.write_str("the instance belongs to another fleet"),
            Self::OtherHolder => f.write_str("the ticket was issued to another worker"),
            Self::Expired { seconds_ago } => write!(
                f,
                "the ticket expired {seconds_ago} s ago according to the instance's clock"
            ),
        }
    }
}

impl std::error::Error for GuestTicketError {}

impl GuestTicket {
    /// Returns the signed ticket as text. The same input gives the same text.
    pub fn sign(&self, authority: &GuestKeyPair) -> String {
        let json = serde_json::to_vec(self).expect("it contains only text and numbers");
        let signature = authority.sign(&[CONTEXT, &json].concat());
        let parts = [json, signature].map(|part| URL_SAFE_NO_PAD.encode(part));
        parts.join(".")
    }

    /// Checks the ticket that the TLS peer `holder` presented, at `now` seconds since 1970.
    pub fn verify(
        signed: &str,
        identity: &InstanceIdentity,
        holder: GuestPublicKey,
        now: u64,
    ) -> Result<Self, GuestTicketError> {
        let decode = |part: &str| {
            URL_SAFE_NO_PAD
                .decode(part)
                .map_err(|_| GuestTicketError::Malformed)
        };
        let (json, signature) = signed.split_once('.').ok_or(GuestTicketError::Malformed)?;
        let (json, signature) = (decode(json)?, decode(signature)?);
        let message = [CONTEXT, &json].concat();
        let mut authorities = identity.authorities.iter();
        if !authorities.any(|key| key.signed(&message, &signature)) {
            return Err(GuestTicketError::OtherAuthority);
        }
        let ticket: Self =
            serde_json::from_slice(&json).map_err(|_| GuestTicketError::Malformed)?;
        if ticket.fleet != identity.fleet {
            Err(GuestTicketError::OtherFleet)
        } else if ticket.holder != holder {
            Err(GuestTicketError::OtherHolder)
        } else if ticket.expires < now {
            let seconds_ago = now - ticket.expires;
            Err(GuestTicketError::Expired { seconds_ago })
        } else {
            Ok(ticket)
        }
    }
}

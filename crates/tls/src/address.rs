//! The network address of a member.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};

/// `host:port`. A host name is resolved for each connection and must match the member's
/// certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberAddress(&'static str);

/// Each address is interned permanently, because a farm has few members.
static KNOWN: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

impl MemberAddress {
    fn intern(text: &str) -> MemberAddress {
        let mut interned_names = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(text) = interned_names.get(text) {
            return MemberAddress(text);
        }
        let text: &'static str = Box::leak(text.into());
        interned_names.insert(text);
        MemberAddress(text)
    }

    /// Resolves the address now. Empty if the name cannot be resolved.
    pub fn resolved(&self) -> Vec<SocketAddr> {
        self.0
            .to_socket_addrs()
            .map(Iterator::collect)
            .unwrap_or_default()
    }
}

impl fmt::Display for MemberAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl From<SocketAddr> for MemberAddress {
    fn from(address: SocketAddr) -> MemberAddress {
        MemberAddress::intern(&address.to_string())
    }
}

impl FromStr for MemberAddress {
    type Err = String;

    /// Parses the format of `--coordinator` and `OAST_ADDR`.
    fn from_str(text: &str) -> Result<MemberAddress, String> {
        let trimmed_text = text.trim();
        let address = trimmed_text
            .strip_prefix("https://")
            .or_else(|| trimmed_text.strip_prefix("http://"))
            .unwrap_or(trimmed_text)
            .trim_end_matches('/');
        let port = address.rsplit_once(':');
        let port = port.map(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if port != Some(true) || address.parse::<IpAddr>().is_ok() {
            return Err(format!(
                "`{trimmed_text}` has no port: use an address such as member-1.example.com:7444"
            ));
        }
        let plain =
            |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '[' | ']');
        match address.chars().all(plain) {
            true => Ok(MemberAddress::intern(address)),
            false => Err(format!(
                "`{trimmed_text}` is not a valid address: expected host:port"
            )),
        }
    }
}

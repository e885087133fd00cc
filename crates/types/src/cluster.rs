//! The ID of a restored cluster, and the form of a member's address.

/// Longest address of a member in bytes.
const MAX_ADDRESS: usize = 256;

/// The id of a restored or force-recovered cluster. Its members and those of the farm's previous
/// cluster reject each other.
///
/// Written as `farm.epoch.nonce`; the first cluster of a farm has the farm's name alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterId {
    /// The farm's name, which has no dots.
    pub farm: String,
    /// The epoch at which its numbering starts.
    pub epoch: u64,
    /// Distinguishes two restores within the same second.
    pub nonce: u32,
}

/// An invalid id for a restored cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid cluster ID; expected a value such as demo.28123456.9f3a11c2")]
pub struct ParseClusterIdError(String);

impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{:08x}", self.farm, self.epoch, self.nonce)
    }
}

impl std::str::FromStr for ClusterId {
    type Err = ParseClusterIdError;

    fn from_str(text: &str) -> Result<Self, ParseClusterIdError> {
        let mut parts = text.split('.');
        let (farm, epoch, nonce) = (parts.next(), parts.next(), parts.next());
        let parsed = || {
            Some(ClusterId {
                farm: farm.filter(|farm| !farm.is_empty())?.to_owned(),
                epoch: epoch?.parse().ok()?,
                nonce: u32::from_str_radix(nonce?, 16).ok()?,
            })
        };
        parsed()
            .filter(|id| parts.next().is_none() && id.to_string() == text)
            .ok_or_else(|| ParseClusterIdError(text.to_owned()))
    }
}

/// Whether the text is a host and a port.
#[must_use]
pub fn is_address(text: &str) -> bool {
    text.len() <= MAX_ADDRESS
        && text.rsplit_once(':').is_some_and(|(host, port)| {
            let plain = |c: char| c.is_ascii_graphic() && !matches!(c, '/' | '@' | '?' | '#');
            !host.is_empty()
                && host.chars().all(plain)
                && port.parse::<u16>().is_ok_and(|port| port > 0)
        })
}

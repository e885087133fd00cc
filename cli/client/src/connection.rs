//! Connects to a member: in plain text on loopback, otherwise with TLS.
//!
//! ```text
//! https://host:port   TLS, trusting the context's CA, or else the system's CAs
//! http://host:port    plaintext; loopback only, because requests carry a token
//! host:port           TLS if a CA is stored for the farm, otherwise plaintext
//! ```

use std::net::IpAddr;
use std::time::Duration;

use oast_daemon::clock::SystemClock;
use oast_tls::{Certificate, DialError, MemberDialer, PemBundle};
use tonic::transport::{Channel, Endpoint};

/// How long a member may take to accept a connection.
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);
/// The keep-alive interval and timeout for a connection with open streams, so that a stalled member
/// cannot block a watch.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// An address or a token that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No address was given.
    #[error("no farm is configured: use a context, --addr or OAST_ADDR")]
    NoAddress,
    /// An address is invalid.
    #[error("`{0}` is not a valid member address: use host:port or https://host:port")]
    Address(String),
    /// The token would be sent unencrypted.
    #[error("refusing to send a token to {0} without encryption; use https://")]
    Clear(String),
    /// The farm's saved CA certificate is unusable.
    #[error("the farm's CA file {0}")]
    Authority(&'static str),
    /// No trusted CA is available.
    #[error(transparent)]
    Trust(DialError),
    /// The token is malformed.
    #[error("the token contains invalid characters")]
    Token,
}

/// The trusted CAs. If empty, the system's trust store is used.
#[derive(Clone, Debug, Default)]
pub struct TlsTrust {
    authorities: Vec<Certificate>,
    /// The member's certificate may have expired.
    is_for_renewal: bool,
}

impl TlsTrust {
    /// Trusts the CAs in this PEM text.
    pub fn trusting(pem: &str) -> Result<TlsTrust, ClientError> {
        let bundle = PemBundle::parse(pem.as_bytes()).map_err(ClientError::Authority)?;
        if bundle.chain.is_empty() {
            return Err(ClientError::Authority("contains no certificate"));
        }
        Ok(TlsTrust {
            authorities: bundle.chain,
            is_for_renewal: false,
        })
    }

    /// See [`MemberDialer::for_renewal`].
    pub(crate) fn for_renewal(root: &Certificate) -> TlsTrust {
        TlsTrust {
            authorities: vec![root.clone()],
            is_for_renewal: true,
        }
    }

    /// Creates a channel that connects on first use.
    pub fn channel(&self, address: &str) -> Result<Channel, ClientError> {
        let bad = || ClientError::Address(address.to_owned());
        let (secured, place) = match address.split_once("://") {
            Some(("https", place)) => (true, place),
            Some(("http", place)) => (false, place),
            Some(_) => return Err(bad()),
            None => (!self.authorities.is_empty(), address),
        };
        let place = place.trim_end_matches('/');
        let (host, port) = place.rsplit_once(':').ok_or_else(bad)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(bad());
        }
        let endpoint = Endpoint::from_shared(format!("http://{place}")).map_err(|_| bad())?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_DEADLINE)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        if !secured {
            if !is_loopback(host) {
                return Err(ClientError::Clear(address.to_owned()));
            }
            return Ok(endpoint.connect_lazy());
        }
        let clock = SystemClock::shared();
        let dialer = match &self.authorities[..] {
            [] => MemberDialer::system(clock),
            [root] if self.is_for_renewal => MemberDialer::for_renewal(root, clock),
            roots => MemberDialer::trusting(roots, clock),
        };
        let dialer = dialer.map_err(ClientError::Trust)?;
        Ok(endpoint.connect_with_connector_lazy(dialer.connector()))
    }
}

fn is_loopback(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost"
        || bare
            .parse()
            .is_ok_and(|address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn plaintext_connections_are_allowed_only_to_loopback() {
        let reach = TlsTrust::default();
        for good in [
            "127.0.0.1:7443",
            "http://127.0.0.1:7443/",
            "[::1]:7443",
            "localhost:1",
        ] {
            assert!(reach.channel(good).is_ok(), "{good}");
        }
        for clear in [
            "10.0.0.1:7443",
            "http://farm.example:7443",
            "127.0.0.1.example:7443",
        ] {
            let error = reach.channel(clear).expect_err("in the clear");
            assert!(matches!(error, ClientError::Clear(_)), "{clear}: {error}");
        }
        for bad in ["farm", "ftp://x:1", "https://x", "https://:1", "x:99999"] {
            let error = reach.channel(bad).expect_err("no address");
            assert!(matches!(error, ClientError::Address(_)), "{bad}: {error}");
        }
        assert!(TlsTrust::trusting("rubbish").is_err());
    }
}

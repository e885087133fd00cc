//! Keeps calls away from link-local and metadata addresses, because a team chooses the API's URL.

use std::time::Duration;

use oast_http::{EgressPolicy, EgressRefusal, HttpClient, HttpDialError, HttpError, HttpOptions};
use url::{Host, Url};

use crate::error::GitHostError;

/// The time limit of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The connections to Git hosts.
#[derive(Clone, Debug)]
pub(super) struct HostConnections {
    /// For a host on the member's own machine.
    local: HttpClient,
    /// Checks the addresses that a name resolves to, and dials only those.
    checked: HttpClient,
}

impl HostConnections {
    pub(super) fn new() -> HostConnections {
        let options = HttpOptions::within(REQUEST_TIMEOUT);
        HostConnections {
            local: HttpClient::new(options.clone()),
            checked: HttpClient::new(HttpOptions {
                egress: Some(EgressPolicy::default()),
                ..options
            }),
        }
    }

    pub(super) fn client_for(&self, url: &Url) -> &HttpClient {
        match is_local(url) {
            true => &self.local,
            false => &self.checked,
        }
    }
}

/// Whether a URL leads to loopback whatever a name server says.
fn is_local(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        host => host == Some(Host::Domain("localhost")),
    }
}

/// The failure, if the request was not sent because of its address.
pub(super) fn refused_address(error: &HttpError) -> Option<GitHostError> {
    let HttpError::Connect { host, reason } = error else {
        return None;
    };
    let mut refusals = [
        EgressRefusal::Loopback,
        EgressRefusal::LinkLocal,
        EgressRefusal::Metadata,
        EgressRefusal::Multicast,
        EgressRefusal::Reserved,
    ]
    .into_iter();
    let refusal = refusals.find(|it| reason.contains(&HttpDialError::Blocked(*it).to_string()))?;
    let fix = match refusal {
        EgressRefusal::Loopback => "use `localhost` or `127.0.0.1` in `host.api`",
        _ => "correct `url` or `host.api`",
    };
    let message = format!("the Git host's API at {host} resolves to {refusal}: {fix}");
    Some(GitHostError::permission(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_as_it_is_written_skips_the_check() {
        for (host, expected) in [
            ("127.0.0.1", true),
            ("[::1]", true),
            ("LocalHost", true),
            ("localhost.example", false),
            ("127.0.0.1.example", false),
            ("10.1.2.3", false),
        ] {
            let url = Url::parse(&format!("http://{host}:3000/api/v1")).unwrap();
            assert_eq!(is_local(&url), expected, "{host}");
        }
    }
}

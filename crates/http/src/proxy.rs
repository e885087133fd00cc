//! Selects the proxy for a destination. Selection is a pure function of the settings.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::LazyLock;

use http::HeaderValue;
use oast_daemon::config::process_env;
use tracing::warn;
use url::Url;

use crate::no_proxy::NoProxyList;
use crate::request::basic_authorization;

/// The variables that [`ProxySettings::from_env`] reads, for passing them on to a child process.
pub const PROXY_VARIABLES: [&str; 8] = [
    "http_proxy",
    "HTTP_PROXY",
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "ALL_PROXY",
    "no_proxy",
    "NO_PROXY",
];

/// Azure's host agent. Like the link-local metadata service, it answers only the VM itself.
const AZURE_HOST_AGENT: Ipv4Addr = Ipv4Addr::new(168, 63, 129, 16);

/// An HTTP or HTTPS proxy. It is displayed without its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyServer {
    pub(crate) is_tls: bool,
    /// An IPv6 address has brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    authorization: Option<HeaderValue>,
}

/// An unusable proxy URL. The message omits the URL, because a malformed one cannot be redacted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidProxy {
    #[error("use the form http://[USER:PASSWORD@]HOST:PORT, and percent-encode the password")]
    Syntax,
    #[error("only http:// and https:// proxies are supported")]
    Scheme,
}

impl ProxyServer {
    /// Parses `[http[s]://][USER[:PASSWORD]@]HOST[:PORT]`.
    ///
    /// # Errors
    /// See [`InvalidProxy`].
    pub fn parse(text: &str) -> Result<Self, InvalidProxy> {
        let text = text.trim();
        let url = match text.contains("://") {
            true => Url::parse(text),
            false => Url::parse(&format!("http://{text}")),
        };
        let url = url.map_err(|_| InvalidProxy::Syntax)?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(InvalidProxy::Scheme);
        }
        // An unencoded `/`, `?` or `#` in the password would turn the user name into the host.
        if text.contains('@') && url.username().is_empty() && url.password().is_none() {
            return Err(InvalidProxy::Syntax);
        }
        Ok(Self {
            is_tls: url.scheme() == "https",
            host: url.host_str().ok_or(InvalidProxy::Syntax)?.to_owned(),
            port: url.port_or_known_default().ok_or(InvalidProxy::Syntax)?,
            authorization: basic_authorization(&url),
        })
    }

    /// The value of `Proxy-Authorization`, if the proxy has credentials.
    #[must_use]
    pub fn authorization(&self) -> Option<&HeaderValue> {
        self.authorization.as_ref()
    }
}

impl fmt::Display for ProxyServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The proxies of a client, and the destinations that bypass them. The default uses no proxy.
#[derive(Clone, Debug, Default)]
pub struct ProxySettings {
    http: Option<ProxyServer>,
    https: Option<ProxyServer>,
    /// `None` if nothing bypasses the proxy, not even loopback.
    exceptions: Option<NoProxyList>,
}

impl ProxySettings {
    /// The settings of this process's proxy variables.
    #[must_use]
    pub fn from_env() -> Self {
        // Reading them once warns once about an invalid value.
        static SETTINGS: LazyLock<ProxySettings> =
            LazyLock::new(|| ProxySettings::from_variables(&process_env));
        SETTINGS.clone()
    }

    /// Reads [`PROXY_VARIABLES`]. Lower case wins, and an invalid value is ignored with a warning.
    #[must_use]
    pub fn from_variables(lookup: &dyn Fn(&str) -> Option<String>) -> Self {
        let read = |variable: &str| {
            let value = lookup(variable).filter(|value| !value.trim().is_empty())?;
            ProxyServer::parse(&value)
                .inspect_err(|error| warn!(variable, %error, "Ignoring an invalid proxy variable."))
                .ok()
        };
        let first = |variables: [&str; 2]| variables.into_iter().find_map(read);
        let all = first(["all_proxy", "ALL_PROXY"]);
        let mut exceptions = NoProxyList::default();
        for list in ["no_proxy", "NO_PROXY"].into_iter().filter_map(lookup) {
            exceptions.extend(&list);
        }
        Self {
            http: first(["http_proxy", "HTTP_PROXY"]).or_else(|| all.clone()),
            https: first(["https_proxy", "HTTPS_PROXY"]).or(all),
            exceptions: Some(exceptions),
        }
    }

    /// Sends everything through `proxy`, whatever the variables say. A proxy that enforces an
    /// address policy must also see the requests for loopback and metadata addresses.
    #[must_use]
    pub fn always(proxy: ProxyServer) -> Self {
        Self {
            http: Some(proxy.clone()),
            https: Some(proxy),
            exceptions: None,
        }
    }

    /// Lets a scheme without a proxy use that of the other scheme.
    #[must_use]
    pub fn for_both_schemes(mut self) -> Self {
        self.http = self.http.or_else(|| self.https.clone());
        self.https = self.https.or_else(|| self.http.clone());
        self
    }

    /// Sends plain HTTP directly, for services that use it only within the farm's network.
    #[must_use]
    pub fn for_https_only(mut self) -> Self {
        self.http = None;
        self
    }

    /// The proxy for a destination, or `None` to connect directly. `resolved` has the host's
    /// addresses if the caller has looked them up.
    #[must_use]
    pub fn select(
        &self,
        is_tls: bool,
        host: &str,
        port: u16,
        resolved: &[IpAddr],
    ) -> Option<&ProxyServer> {
        let proxy = if is_tls { &self.https } else { &self.http }.as_ref()?;
        let Some(exceptions) = &self.exceptions else {
            return Some(proxy);
        };
        let name = host.trim_matches(['[', ']']).trim_end_matches('.');
        let name = name.to_ascii_lowercase();
        let addresses = resolved.iter().copied().chain(name.parse().ok());
        let addresses: Vec<IpAddr> = addresses.map(|address| address.to_canonical()).collect();
        let is_direct = name == "localhost"
            || name.ends_with(".localhost")
            || addresses.iter().any(is_host_local)
            || exceptions.matches(&name, &addresses, port);
        (!is_direct).then_some(proxy)
    }
}

/// Whether an address would mean another machine to a proxy than it does here.
fn is_host_local(address: &IpAddr) -> bool {
    address.is_loopback()
        || address.is_unspecified()
        || match address {
            IpAddr::V4(v4) => v4.is_link_local() || *v4 == AZURE_HOST_AGENT,
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(variables: &[(&str, &str)]) -> ProxySettings {
        ProxySettings::from_variables(&|name| {
            let found = variables.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    /// The proxies for HTTP and HTTPS.
    fn proxies(settings: &ProxySettings) -> [String; 2] {
        [false, true].map(|is_tls| {
            let proxy = settings.select(is_tls, "example.com", 80, &[]);
            proxy.map_or_else(|| "direct".to_owned(), ToString::to_string)
        })
    }

    #[test]
    fn each_scheme_uses_its_own_variable_and_lower_case_wins() {
        let cases: [(&[(&str, &str)], _); 6] = [
            (&[], ["direct", "direct"]),
            (&[("HTTP_PROXY", "a:1")], ["a:1", "direct"]),
            (
                &[("https_proxy", "http://a:1/"), ("HTTPS_PROXY", "b:2")],
                ["direct", "a:1"],
            ),
            (
                &[("ALL_PROXY", "a"), ("https_proxy", "https://b")],
                ["a:80", "b:443"],
            ),
            (
                &[("http_proxy", ""), ("HTTP_PROXY", "[::1]:2")],
                ["[::1]:2", "direct"],
            ),
            (&[("all_proxy", "socks5://a:1")], ["direct", "direct"]),
        ];
        for (variables, expected) in cases {
            assert_eq!(proxies(&settings(variables)), expected, "{variables:?}");
        }
    }

    #[test]
    fn a_client_can_share_one_variable_or_keep_plain_http_direct() {
        for variable in ["http_proxy", "https_proxy"] {
            let shared = settings(&[(variable, "a:1")]).for_both_schemes();
            assert_eq!(proxies(&shared), ["a:1", "a:1"]);
            assert_eq!(proxies(&shared.for_https_only()), ["direct", "a:1"]);
        }
    }

    #[test]
    fn no_proxy_matches_names_ports_addresses_and_blocks() {
        for (list, host, port, is_direct) in [
            ("*", "example.com", 80, true),
            ("example.com", "EXAMPLE.com.", 80, true),
            ("example.com", "a.example.com", 80, true),
            ("example.com", "notexample.com", 80, false),
            ("example.com", "example.com.evil.test", 80, false),
            (".example.com", "example.com", 80, true),
            ("Example.com.", "a.example.com", 80, true),
            ("*.example.com", "a.example.com", 80, true),
            ("*.example.com", "example.com", 80, false),
            ("a.test, b.test c.test", "b.test", 80, true),
            (",,", "example.com", 80, false),
            ("example.com:8080", "example.com", 8080, true),
            ("example.com:8080", "example.com", 80, false),
            ("10.0.0.0/8", "10.1.2.3", 80, true),
            ("10.0.0.0/8", "11.1.2.3", 80, false),
            ("10.1.2.3:81", "10.1.2.3", 81, true),
            ("10.1.2.3", "110.1.2.3", 80, false),
            ("192.168.*", "192.168.0.1", 80, true),
            ("192.168.", "192.168.0.1", 80, true),
            ("fd00::/8", "[fd12::1]", 80, true),
            ("fd00::1", "[fd00:0::1]", 80, true),
            ("[fd00::1]:81", "[fd00::1]", 81, true),
            ("[fd00::1]:81", "[fd00::1]", 80, false),
        ] {
            for variable in ["no_proxy", "NO_PROXY"] {
                let settings = settings(&[("http_proxy", "a:1"), (variable, list)]);
                let proxy = settings.select(false, host, port, &[]);
                assert_eq!(proxy.is_none(), is_direct, "{list} {host}:{port}");
            }
        }
    }

    #[test]
    fn local_addresses_bypass_the_variables_but_not_a_mandatory_proxy() {
        let variables = settings(&[("all_proxy", "a:1")]);
        let mandatory = ProxySettings::always(ProxyServer::parse("a:1").unwrap());
        for host in [
            "localhost",
            "a.localhost",
            "127.0.0.2",
            "[::1]",
            "[::ffff:127.0.0.1]",
            "169.254.0.1",
            "[fe80::1]",
        ] {
            assert_eq!(variables.select(false, host, 80, &[]), None, "{host}");
            assert!(mandatory.select(false, host, 80, &[]).is_some(), "{host}");
        }
    }

    #[test]
    fn resolved_addresses_count_as_the_host() {
        let settings = settings(&[("http_proxy", "a:1"), ("no_proxy", "10.0.0.0/8")]);
        for (address, is_direct) in [("127.0.1.1", true), ("10.1.1.1", true), ("11.1.1.1", false)] {
            let proxy = settings.select(false, "mirror", 80, &[address.parse().unwrap()]);
            assert_eq!(proxy.is_none(), is_direct, "{address}");
        }
    }

    #[test]
    fn credentials_are_decoded_and_never_shown() {
        let proxy = ProxyServer::parse("http://ada:p%40ss@proxy:3128").unwrap();
        assert_eq!(proxy.authorization().unwrap(), "Basic YWRhOnBAc3M=");
        assert_eq!(ProxyServer::parse("ada:p@ss@proxy:3128").unwrap(), proxy);
        let text = format!("{proxy} {proxy:?}");
        assert!(!text.contains("YWRh") && !text.contains("ada"), "{text}");
        for malformed in ["http://ada:12/34@proxy", "http://ada:a#b@proxy", "http://"] {
            assert_eq!(ProxyServer::parse(malformed), Err(InvalidProxy::Syntax));
        }
    }
}

//! Azure cloud environments: endpoints and token audiences.
//!
//! The public, US Government and China clouds are known by name. Every endpoint can be overridden,
//! for a private cloud or a simulator. Tokens are sent only to these endpoints, so they are
//! validated when the configuration is read. They must use https, unless the host is this machine
//! or the metadata service. They may have only a host and a port, because the generated requests
//! drop any path.

use std::net::IpAddr;

use serde::Deserialize;
use url::{Host, Url};

/// The addresses of a cloud.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloudEndpoints {
    /// The Resource Manager.
    pub manager: Url,
    /// What tokens for the Resource Manager are for, without a slash at the end.
    pub manager_audience: String,
    /// The directory that gives tokens.
    pub authority: Url,
    /// What the names of blob accounts end with: `core.windows.net`.
    pub storage_suffix: String,
    /// What tokens for blobs are for.
    pub storage_audience: String,
    /// What tokens for logs are for.
    pub monitor_audience: String,
    /// What tokens for key vaults are for.
    pub vault_audience: String,
    /// Answers queries of logs.
    pub analytics: Url,
    /// What tokens for those are for.
    pub analytics_audience: String,
    /// The metadata service of the machine that we run on.
    pub metadata: Url,
}

/// A named Azure cloud with optional endpoint overrides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CloudSettings {
    /// `public` (the default), `us-government` or `china`.
    pub name: Option<String>,
    /// Overrides the Resource Manager endpoint.
    pub manager: Option<String>,
    /// Token audience for Resource Manager. Defaults to `manager` if that is set.
    pub manager_audience: Option<String>,
    /// Entra ID authority endpoint.
    pub authority: Option<String>,
    /// DNS suffix of blob storage accounts.
    pub storage_suffix: Option<String>,
    /// Token audience for blob storage.
    pub storage_audience: Option<String>,
    /// Token audience for log ingestion.
    pub monitor_audience: Option<String>,
    /// Token audience for Key Vault.
    pub vault_audience: Option<String>,
    /// Log Analytics query endpoint.
    pub analytics: Option<String>,
    /// Token audience for log queries. Defaults to `analytics` if that is set.
    pub analytics_audience: Option<String>,
    /// Instance Metadata Service endpoint.
    pub metadata: Option<String>,
}

/// Why a configured cloud cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloudConfigError {
    /// No such name.
    #[error(
        "unknown cloud '{name}': use public, us-government or china, and override individual endpoints if needed"
    )]
    Unknown {
        /// What was given.
        name: String,
    },
    /// Not an address at all.
    #[error("{field}: '{given}' is not a valid URL ({why}): use https://HOST or https://HOST:PORT")]
    Address {
        /// Which setting.
        field: &'static str,
        /// Its value.
        given: String,
        /// What is wrong.
        why: String,
    },
    /// Tokens would travel in the clear.
    #[error(
        "{field}: '{given}' must use https because it receives tokens: only loopback addresses may omit TLS"
    )]
    Clear {
        /// Which setting.
        field: &'static str,
        /// Its value.
        given: String,
    },
}

/// The metadata service is available only at this address, without TLS. Its traffic never leaves
/// the host.
const METADATA: &str = "http://169.254.169.254";

struct KnownCloud {
    name: &'static str,
    manager: &'static str,
    authority: &'static str,
    storage_suffix: &'static str,
    monitor_audience: &'static str,
    vault_audience: &'static str,
    analytics: &'static str,
    signer: &'static str,
}

const CLOUDS: [KnownCloud; 3] = [
    KnownCloud {
        name: "public",
        manager: "https://management.azure.com",
        authority: "https://login.microsoftonline.com",
        storage_suffix: "core.windows.net",
        monitor_audience: "https://monitor.azure.com",
        vault_audience: "https://vault.azure.net",
        analytics: "https://api.loganalytics.io",
        signer: "metadata.azure.com",
    },
    KnownCloud {
        name: "us-government",
        manager: "https://management.usgovcloudapi.net",
        authority: "https://login.microsoftonline.us",
        storage_suffix: "core.usgovcloudapi.net",
        monitor_audience: "https://monitor.azure.us",
        vault_audience: "https://vault.usgovcloudapi.net",
        analytics: "https://api.loganalytics.us",
        signer: "metadata.azure.us",
    },
    KnownCloud {
        name: "china",
        manager: "https://management.chinacloudapi.cn",
        authority: "https://login.chinacloudapi.cn",
        storage_suffix: "core.chinacloudapi.cn",
        monitor_audience: "https://monitor.azure.cn",
        vault_audience: "https://vault.azure.cn",
        analytics: "https://api.loganalytics.azure.cn",
        signer: "metadata.azure.cn",
    },
];

/// Blobs have the same audience in every cloud.
const STORAGE_AUDIENCE: &str = "https://storage.azure.com";

impl CloudSettings {
    /// The host name in the certificates that sign this cloud's attested documents.
    pub(crate) fn signer(&self) -> &'static str {
        let is_named = |known_cloud: &&KnownCloud| Some(known_cloud.name) == self.name.as_deref();
        CLOUDS.iter().find(is_named).unwrap_or(&CLOUDS[0]).signer
    }

    /// Resolves the settings to endpoints.
    ///
    /// # Errors
    /// The cloud name is unknown, or an address is not safe to send tokens to.
    pub fn resolve(&self) -> Result<CloudEndpoints, CloudConfigError> {
        let name = self.name.as_deref().unwrap_or("public");
        let known_cloud = CLOUDS.iter().find(|known_cloud| known_cloud.name == name);
        let known_cloud = known_cloud.ok_or_else(|| CloudConfigError::Unknown {
            name: name.to_owned(),
        })?;
        let or = |override_url: &Option<String>, usual: &str| {
            let text = override_url.as_deref().unwrap_or(usual);
            text.trim_end_matches('/').to_owned()
        };
        let manager = or(&self.manager, known_cloud.manager);
        let analytics = or(&self.analytics, known_cloud.analytics);
        Ok(CloudEndpoints {
            manager_audience: or(&self.manager_audience, &manager),
            manager: parse_endpoint_url("cloud.manager", &manager)?,
            authority: parse_endpoint_url(
                "cloud.authority",
                &or(&self.authority, known_cloud.authority),
            )?,
            storage_suffix: or(&self.storage_suffix, known_cloud.storage_suffix),
            storage_audience: or(&self.storage_audience, STORAGE_AUDIENCE),
            monitor_audience: or(&self.monitor_audience, known_cloud.monitor_audience),
            vault_audience: or(&self.vault_audience, known_cloud.vault_audience),
            analytics_audience: or(&self.analytics_audience, &analytics),
            analytics: parse_endpoint_url("cloud.analytics", &analytics)?,
            metadata: parse_endpoint_url("cloud.metadata", &or(&self.metadata, METADATA))?,
        })
    }
}

impl CloudEndpoints {
    /// Whether a link from a response points to Resource Manager, the only place that its token may
    /// be sent to.
    #[must_use]
    pub fn is_manager(&self, link: &Url) -> bool {
        link.origin() == self.manager.origin()
    }
}

/// Whether the URL points to this machine or its metadata service.
fn is_local_url(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(address)) => address.is_loopback() || address.is_link_local(),
        Some(Host::Ipv6(address)) => IpAddr::from(address).is_loopback(),
        Some(Host::Domain(name)) => name == "localhost",
        None => false,
    }
}

pub(crate) fn parse_endpoint_url(field: &'static str, text: &str) -> Result<Url, CloudConfigError> {
    let wrong = |why: &str| CloudConfigError::Address {
        field,
        given: text.to_owned(),
        why: why.to_owned(),
    };
    let url = Url::parse(text).map_err(|error| wrong(&error.to_string()))?;
    if !url.username().is_empty() || url.password().is_some() {
        // The value is omitted, because it may contain a password.
        return Err(CloudConfigError::Address {
            field,
            given: "...@...".to_owned(),
            why: "it contains a user name".to_owned(),
        });
    }
    if url.host().is_none() || url.path() != "/" || url.query().is_some() {
        return Err(wrong("it contains more than a host and a port"));
    }
    match url.scheme() {
        "https" => Ok(url),
        "http" if is_local_url(&url) => Ok(url),
        _ => Err(CloudConfigError::Clear {
            field,
            given: text.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<CloudEndpoints, CloudConfigError> {
        let settings: CloudSettings = serde_json::from_str(text).expect("settings");
        settings.resolve()
    }

    #[test]
    fn three_clouds_are_known_by_name_and_public_is_the_default() {
        let public = read("{}").expect("a cloud");
        assert_eq!(public.manager.as_str(), "https://management.azure.com/");
        assert_eq!(public.manager_audience, "https://management.azure.com");
        assert_eq!(public, read(r#"{"name": "public"}"#).expect("the same"));
        let china = read(r#"{"name": "china"}"#).expect("a cloud");
        assert_eq!(china.storage_suffix, "core.chinacloudapi.cn");
        let government = read(r#"{"name": "us-government"}"#).expect("a cloud");
        assert_eq!(
            government.authority.as_str(),
            "https://login.microsoftonline.us/"
        );
        assert!(matches!(
            read(r#"{"name": "mars"}"#),
            Err(CloudConfigError::Unknown { .. })
        ));
    }

    #[test]
    fn a_custom_resource_manager_url_is_also_the_token_audience() {
        let stack = read(r#"{"manager": "https://management.stack.example/"}"#).expect("a cloud");
        assert_eq!(stack.manager_audience, "https://management.stack.example");
        let link = |text: &str| stack.is_manager(&Url::parse(text).expect("a link"));
        assert!(link("https://management.stack.example/subscriptions/s?x=1"));
        assert!(!link("https://management.stack.example.evil.example/"));
        assert!(!link("https://management.stack.example:8443/"));
        assert!(!link("http://management.stack.example/"));
    }

    #[test]
    fn plain_http_endpoints_are_allowed_only_on_loopback() {
        assert!(read(r#"{"manager": "http://127.0.0.1:8801"}"#).is_ok());
        assert!(read(r#"{"metadata": "http://localhost:1"}"#).is_ok());
        for given in ["http://management.azure.com", "http://10.0.0.1", "ftp://h"] {
            let text = format!(r#"{{"manager": "{given}"}}"#);
            assert!(
                matches!(read(&text), Err(CloudConfigError::Clear { .. })),
                "{given}"
            );
        }
        for given in ["https://h/prefix", "https://h?a=b", "h", "https://u:pw@h"] {
            let text = format!(r#"{{"authority": "{given}"}}"#);
            let refused = read(&text).expect_err(given);
            assert!(
                matches!(refused, CloudConfigError::Address { .. }),
                "{refused}"
            );
            assert!(!refused.to_string().contains("pw"), "{refused}");
        }
    }
}

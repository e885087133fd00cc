//! Read-only access to Key Vault secrets.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Method;
use oast_daemon::secret::Secret;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use url::Url;

use crate::blob::BlobAccess;
use crate::call::ArmName;
use crate::client::AzureClient;
use crate::cloud::{CloudConfigError, parse_endpoint_url};
use crate::problem::{AzureError, ErrorClass, ours};
use crate::service;
use crate::transport::HttpRequest;

const VERSION: &str = "api-version=7.4";
/// Maximum number of list pages. A vault with more secrets cannot be listed completely.
const PAGES_MAX: usize = 1_000;
/// Timeout for one request, including retries.
const WITHIN: Duration = Duration::from_secs(60);

/// A vault.
#[derive(Clone, Debug)]
pub struct VaultClient {
    azure: AzureClient,
    storage: BlobAccess,
    address: Url,
}

/// An enabled secret. The vault serves its value even outside its period of validity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedSecret {
    /// Its name: letters, digits and dashes. Azure ignores case.
    pub name: String,
    /// When its newest version was created or changed, in Unix seconds.
    pub updated: u64,
    /// The start of its validity (`nbf`), in Unix seconds.
    pub not_before: Option<u64>,
    /// The end of its validity (`exp`), in Unix seconds.
    pub expires: Option<u64>,
    /// The tags of its newest version.
    pub tags: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SecretPage {
    #[serde(default)]
    value: Vec<SecretItem>,
    next_link: Option<String>,
}

#[derive(Deserialize)]
struct SecretItem {
    id: String,
    #[serde(default)]
    attributes: SecretAttributes,
    tags: Option<BTreeMap<String, Option<String>>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SecretAttributes {
    enabled: Option<bool>,
    updated: u64,
    // Signed, so that one date before 1970 does not make the whole page unreadable.
    nbf: Option<i64>,
    exp: Option<i64>,
}

#[derive(Deserialize)]
struct SecretBundle {
    #[serde(default)]
    id: String,
    value: String,
}

impl VaultClient {
    /// Creates a client for a vault URL, such as `https://acme.vault.azure.net`.
    ///
    /// # Errors
    /// The URL is not safe to send a token to.
    pub fn new(
        azure: AzureClient,
        storage: BlobAccess,
        url: &str,
    ) -> Result<VaultClient, CloudConfigError> {
        Ok(VaultClient {
            azure,
            storage,
            address: parse_endpoint_url("url", url.trim_end_matches('/'))?,
        })
    }

    /// Every secret that is enabled.
    ///
    /// # Errors
    /// The request was rejected or timed out.
    pub async fn list(&self) -> Result<Vec<ListedSecret>, AzureError> {
        let mut url = self.url_for(&format!("secrets?{VERSION}&maxresults=25"))?;
        let mut secrets = Vec::new();
        for _ in 0..PAGES_MAX {
            let page: SecretPage = self.get_json(url).await?;
            let enabled = page.value.into_iter();
            let enabled = enabled.filter(|item| item.attributes.enabled != Some(false));
            secrets.extend(enabled.filter_map(|item| {
                let tags = item.tags.into_iter().flatten();
                Some(ListedSecret {
                    tags: tags
                        .filter_map(|(key, value)| Some((key, value?)))
                        .collect(),
                    name: item.id.rsplit('/').next()?.to_owned(),
                    updated: item.attributes.updated,
                    not_before: item.attributes.nbf.map(seconds_or_zero),
                    expires: item.attributes.exp.map(seconds_or_zero),
                })
            }));
            let Some(next) = page.next_link.filter(|next| !next.is_empty()) else {
                return Ok(secrets);
            };
            url = Url::parse(&next)
                .map_err(|_| unreadable_error("the link to the next page is invalid"))?;
            if url.origin() != self.address.origin() {
                // The token must be sent only to this vault.
                return Err(unreadable_error("the next page is on a different host"));
            }
        }
        Err(unreadable_error("the list has too many pages"))
    }

    /// The newest value of a secret, and the URL of that version.
    ///
    /// # Errors
    /// The secret does not exist, or the request was rejected or timed out.
    pub async fn value(&self, name: &str) -> Result<(Secret<String>, String), AzureError> {
        let name = ArmName::new(name)?;
        let url = self.url_for(&format!("secrets/{name}?{VERSION}"))?;
        let bundle: SecretBundle = self.get_json(url).await?;
        Ok((Secret::new(bundle.value), bundle.id))
    }

    fn url_for(&self, path: &str) -> Result<Url, AzureError> {
        let url = self.address.join(path);
        url.map_err(|error| {
            AzureError::ours(ErrorClass::Permanent, ours::BAD_REQUEST, error.to_string())
        })
    }

    async fn get_json<T: DeserializeOwned>(&self, url: Url) -> Result<T, AzureError> {
        let audience = &self.azure.cloud().vault_audience;
        let request = HttpRequest::new(Method::GET, url);
        let reply =
            service::send_authorized(&self.azure, &self.storage, audience, request, WITHIN).await?;
        // The body is not included in the error.
        serde_json::from_slice(&reply.body)
            .map_err(|_| unreadable_error("the response has an unexpected format"))
    }
}

fn seconds_or_zero(time: i64) -> u64 {
    u64::try_from(time).unwrap_or(0)
}

fn unreadable_error(why: &str) -> AzureError {
    AzureError::ours(ErrorClass::Permanent, ours::UNREADABLE, why)
}
